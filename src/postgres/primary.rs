//! Follows the primary among the hosts of a connection string.
//!
//! After a failover, the old primary can stay writable, or hang with its connections open. One thread therefore asks
//! every host for its timeline. New connections try the writable host with the highest timeline first, and the SQL
//! sessions on an older timeline are closed. All connections of the process share this view, so that they move together.

use std::sync::{LazyLock, Once};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::address::{ConnectionConfig, Server, SessionAttrs};
use super::dial::{self, SessionHandshake};
use super::{ConnectError, Connector, ErrorKind, SqlSession, SqlSessionHandshake, query};

const APPLICATION_NAME: &str = "walpost hosts";
const POLL_EVERY: Duration = Duration::from_secs(1);
/// The delay after a host has refused the login, which it also writes to its log.
const REFUSED_EVERY: Duration = Duration::from_secs(30);
/// The first connection of the process waits this long for hosts that do not respond.
const FIRST_ANSWERS_WITHIN: Duration = Duration::from_secs(2);

static HOSTS: LazyLock<watch::Sender<Vec<ObservedHost>>> = LazyLock::new(watch::Sender::default);

/// What is known about one host.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ObservedHost {
    server: Server,
    /// The system identifier and the timeline at the last time that the host responded as a primary.
    history: Option<(String, i64)>,
    /// Whether the host is responding as a primary, or `None` before the first result.
    is_primary: Option<bool>,
}

/// Returns whether another responding primary of the same cluster is on a later timeline than this host.
fn is_deposed(hosts: &[ObservedHost], host: &ObservedHost) -> bool {
    let Some((cluster, timeline)) = &host.history else { return false };
    let primaries = hosts.iter().filter(|other| other.is_primary == Some(true));
    primaries.filter_map(|other| other.history.as_ref()).any(|other| other.0 == *cluster && other.1 > *timeline)
}

fn newest(hosts: &[ObservedHost]) -> Option<&Server> {
    hosts.iter().find(|host| host.is_primary == Some(true) && !is_deposed(hosts, host)).map(|host| &host.server)
}

/// Returns whether the connection string asks for the primary among several hosts.
pub(super) fn is_sought(address: &ConnectionConfig) -> bool {
    address.servers.len() > 1 && matches!(address.session_attrs, SessionAttrs::ReadWrite | SessionAttrs::Primary)
}

/// Connects to the newest primary, or else to any host that has not been deposed.
pub(super) async fn connect<L: SessionHandshake>(
    connector: &Connector,
    address: &ConnectionConfig,
    login: &L,
) -> Result<L::Session, ConnectError> {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| start(connector.each_host()));
    let mut hosts = HOSTS.subscribe();
    let _ = hosts.wait_for(|hosts| hosts.iter().all(|host| host.is_primary.is_some())).await;
    loop {
        let seen = hosts.borrow().clone();
        let first = newest(&seen);
        let mut address = address.clone();
        if first.is_some_and(|first| address.servers.contains(first)) {
            address.shuffle = false;
            address.servers.retain(|it| !seen.iter().any(|host| host.server == *it && is_deposed(&seen, host)));
            address.servers.sort_by_key(|server| Some(server) != first);
        }
        let promoted = async { hosts.wait_for(|now| newest(now).is_some_and(|it| Some(it) != first)).await.is_ok() };
        tokio::select! {
            session = dial::connect(&address, login) => return session,
            // The attempt may be waiting for a host that hangs.
            true = promoted => {}
        }
    }
}

/// Waits until another host has replaced `server` as the primary.
pub(super) async fn deposed(server: &Server) {
    let is_replaced =
        |hosts: &Vec<ObservedHost>| hosts.iter().any(|host| host.server == *server && is_deposed(hosts, host));
    let _ = HOSTS.subscribe().wait_for(is_replaced).await;
}

fn start(connectors: Vec<Connector>) {
    let servers = connectors.iter().filter_map(|connector| connector.only.clone());
    HOSTS.send_replace(servers.map(|server| ObservedHost { server, history: None, is_primary: None }).collect());
    let stop_waiting =
        || HOSTS.send_modify(|hosts| hosts.iter_mut().for_each(|it| _ = it.is_primary.get_or_insert(false)));
    let observing = async move {
        let hosts = join_all(connectors.iter().enumerate().map(|(index, connector)| observe(index, connector)));
        let mut hosts = std::pin::pin!(hosts);
        let _ = timeout(FIRST_ANSWERS_WITHIN, &mut hosts).await;
        stop_waiting();
        hosts.await;
    };
    let thread = std::thread::Builder::new().name("hosts".to_owned());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    if let Err(error) = runtime.and_then(|runtime| thread.spawn(move || runtime.block_on(observing))) {
        tracing::warn!(
            "cannot start the thread that watches the hosts of Postgres, so they are tried in order: {error}"
        );
        stop_waiting();
    }
}

async fn observe(index: usize, connector: &Connector) {
    let report = |history: Option<(String, i64)>| {
        HOSTS.send_if_modified(|hosts| {
            let before = hosts[index].clone();
            hosts[index].is_primary = Some(history.is_some());
            hosts[index].history = history.or(before.history.clone());
            hosts[index] != before
        })
    };
    loop {
        let mut pause = POLL_EVERY;
        match open(connector).await {
            Ok(session) => {
                let timeline = query::read(&session, "the timeline");
                while let Ok(history) = query::within(timeline.first(statement!(catalog, timeline), &[])).await {
                    report(history);
                    sleep(POLL_EVERY).await;
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::Auth | ErrorKind::NotPermitted) => pause = REFUSED_EVERY,
            Err(_) => {}
        }
        report(None);
        sleep(pause).await;
    }
}

async fn open(connector: &Connector) -> Result<SqlSession, ConnectError> {
    let login = SqlSessionHandshake { application_name: APPLICATION_NAME, follows_primary: false };
    dial::connect(&connector.address()?, &login).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::address::Host;

    #[test]
    fn only_a_responding_primary_of_the_same_cluster_deposes_another() {
        let host = |port, cluster: &str, timeline, is_primary| ObservedHost {
            server: Server { host: Host::Default, hostaddr: None, port },
            history: Some((cluster.to_owned(), timeline)),
            is_primary: Some(is_primary),
        };
        let chosen = |second| newest(&[host(1, "a", 2, true), second]).map(|server| server.port);
        assert_eq!(chosen(host(2, "a", 3, true)), Some(2));
        assert_eq!(chosen(host(2, "a", 3, false)), Some(1));
        assert_eq!(chosen(host(2, "a", 2, true)), Some(1));
        assert_eq!(chosen(host(2, "b", 3, true)), Some(1));
    }
}
