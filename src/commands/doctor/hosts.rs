//! Inspects every host of the connection string, and checks that the relay can follow a failover to it. It reads only
//! what every role may see.

use std::time::Duration;

use futures_util::future::join_all;

use super::CheckResult;
use crate::database::catalog::server::{self, MemberFacts, ServerFacts};
use crate::database::catalog::slot::{self, SlotFacts};
use crate::database::catalog::{self, DatabaseIdentity};
use crate::diagnosis::ErrorChainText as _;
use crate::postgres::address::SessionAttrs;
use crate::postgres::{Connector, QueryError, SqlSession};

const NAME: &str = "connection.hosts";
/// The time allowed for one host, which may freeze after the login.
const HOST_TIMEOUT: Duration = Duration::from_secs(20);

/// One server of the connection string, as it describes itself.
#[derive(Debug)]
pub(crate) struct Host {
    pub name: String,
    pub identity: DatabaseIdentity,
    pub server: ServerFacts,
    pub member: MemberFacts,
    /// The slot on this server that has the name of the relay's slot.
    pub slot: Option<SlotFacts>,
}

/// The hosts other than the primary.
#[derive(Debug, Default)]
pub(crate) struct OtherHosts {
    pub standbys: Vec<Host>,
    /// Whether a host could not be inspected.
    pub is_incomplete: bool,
    pub checks: Vec<CheckResult>,
}

/// Inspects all hosts concurrently. `session` is connected to the primary.
pub(crate) async fn inspect(session: &SqlSession, connector: &Connector, slot: &str) -> Result<OtherHosts, QueryError> {
    let mut others = OtherHosts::default();
    let connectors = connector.each_host();
    if connectors.len() < 2 {
        return Ok(others);
    }
    let primary = read(session, slot).await?;
    for host in join_all(connectors.iter().map(|connector| visit(connector, slot))).await {
        match host {
            Err(check) => {
                others.is_incomplete = true;
                others.checks.push(check);
            }
            Ok(host) if !host.identity.same_database(&primary.identity) => others.checks.push(CheckResult::warn(
                NAME,
                format!("{} is not a physical replica of {}", host.name, primary.name),
                "the relay's checkpoint is not valid there, so the relay cannot continue on that host",
                "remove the host from the connection string",
            )),
            Ok(host) if host.server.in_recovery => others.standbys.push(host),
            Ok(host) if host.member.instance == primary.member.instance => {}
            Ok(host) => others.checks.push(second_primary(&primary, &host)),
        }
    }
    let wants_primary = |attrs| matches!(attrs, SessionAttrs::ReadWrite | SessionAttrs::Primary);
    if !others.standbys.is_empty() && !connector.address().is_ok_and(|address| wants_primary(address.session_attrs)) {
        others.checks.push(CheckResult::warn(
            NAME,
            "the connection string lists standbys, but does not ask for the primary",
            "after a switchover, the relay can connect to a standby and wait there",
            "add target_session_attrs=read-write to the connection string",
        ));
    }
    if others.checks.is_empty() {
        let saw = format!("all {} hosts accept the login, and only {} is writable", connectors.len(), primary.name);
        others.checks.push(CheckResult::ok(NAME, saw));
    }
    Ok(others)
}

async fn visit(connector: &Connector, slot: &str) -> Result<Host, CheckResult> {
    const REMEDY: &str = "check the server's state and its log";
    let failed = |problem: &str, remedy: &str| {
        let why = "doctor cannot predict a failover to this host, and the relay may be unable to follow one";
        CheckResult::warn(NAME, format!("{}: {problem}", connector.describe()), why, remedy)
    };
    let visit = async {
        let session = connector.sql("walpost doctor").await.map_err(|error| failed(&error.text(), &error.remedy()))?;
        read(&session, slot).await.map_err(|error| failed(&error.text(), REMEDY))
    };
    let silent = |_| failed(&format!("no response within {} s", HOST_TIMEOUT.as_secs()), REMEDY);
    tokio::time::timeout(HOST_TIMEOUT, visit).await.map_err(silent)?
}

async fn read(session: &SqlSession, slot: &str) -> Result<Host, QueryError> {
    Ok(Host {
        name: session.target().to_owned(),
        identity: catalog::identity(session).await?,
        server: server::server(session).await?,
        member: server::member(session).await?,
        slot: slot::facts(session, slot).await?,
    })
}

fn second_primary(primary: &Host, other: &Host) -> CheckResult {
    let [primary, other] =
        [primary, other].map(|host| format!("{} (timeline {})", host.name, host.identity.timeline.unwrap_or(0)));
    CheckResult::fail(
        NAME,
        format!("both {primary} and {other} are writable"),
        "the relay reads only one server, so rows that applications commit on the other are never published",
        "stop the former primary, which normally has the lower timeline, and let it rejoin as a standby",
    )
}
