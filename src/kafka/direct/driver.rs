//! The thread of a direct producer. It performs the engine's actions, tells the engine their results, and puts outcomes
//! and connection errors into the mailbox. It makes no decision about a record.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::{AbortHandle, LocalBoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, sleep_until};

use super::connection::{Connection, ConnectionError, Connector};
use super::engine::{Action, Link, Outcome};
use super::protocol::Response;
use super::{FailedAddresses, Shared};
use crate::config::Settings;
use crate::config::kafka::without_secrets;
use crate::diagnosis::Diagnosis;
use crate::kafka::credentials::Credentials;
use crate::kafka::login::ConnectionDiagnoser;
use crate::kafka::mailbox::Mailbox;
use crate::kafka::repeats::RepeatFilter;

/// Everything that the thread owns.
pub(super) struct Driver {
    settings: Arc<Settings>,
    shared: Arc<Shared>,
    credentials: Arc<Credentials>,
    mailbox: Arc<Mailbox>,
    generation: u32,
    /// The address of each connection, for error messages.
    addresses: BTreeMap<Link, String>,
    /// Cancels the latest action of each connection.
    cancellations: BTreeMap<Link, AbortHandle>,
    warnings: RepeatFilter,
}

/// A finished action. The response is `None` if the action has opened the connection.
type Completion<'a> = (Link, ActionResult<'a>);
type ActionResult<'a> = Result<(Connection<'a>, Option<Response>), ConnectionError>;

impl Driver {
    pub(super) fn new(
        settings: &Arc<Settings>,
        shared: &Arc<Shared>,
        credentials: &Arc<Credentials>,
        mailbox: &Arc<Mailbox>,
        generation: u32,
    ) -> Driver {
        Driver {
            settings: settings.clone(),
            shared: shared.clone(),
            credentials: credentials.clone(),
            mailbox: mailbox.clone(),
            generation,
            addresses: BTreeMap::new(),
            cancellations: BTreeMap::new(),
            warnings: RepeatFilter::default(),
        }
    }

    /// Runs until the producer is closed. Then it returns the remaining records, and reports the generation as dropped.
    pub(super) fn run(mut self, failed_addresses: Arc<FailedAddresses>) {
        let connector = Connector::new(&self.settings, &self.credentials, failed_addresses);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        match (runtime.map_err(|error| error.to_string()), connector) {
            (Ok(runtime), Ok(connector)) => {
                runtime.block_on(self.serve(&connector));
                // A name that is still being resolved must not delay the reports.
                runtime.shutdown_background();
            }
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(error, "could not create a Kafka producer; retrying");
                self.mailbox.put(|inbox| inbox.error = Some(Diagnosis::new(error, "")));
            }
        }
        let outcomes = {
            let mut engine = self.shared.engine();
            engine.close(Instant::now());
            engine.take_outcomes()
        };
        self.report(outcomes);
        self.mailbox.put(|inbox| inbox.dropped.push(self.generation));
    }

    async fn serve(&mut self, connector: &Connector) {
        let shared = self.shared.clone();
        let mut idle = BTreeMap::<Link, Connection<'_>>::new();
        let mut running = FuturesUnordered::<LocalBoxFuture<'_, Completion<'_>>>::new();
        let mut actions = Vec::new();
        while !shared.is_closed.load(Ordering::Acquire) {
            let now = Instant::now();
            let closed = close_unusable(&mut idle, now);
            let (next_poll, outcomes) = {
                let mut engine = shared.engine();
                closed.into_iter().for_each(|link| engine.on_closed(link));
                (engine.poll(now, &mut actions), engine.take_outcomes())
            };
            self.report(outcomes);
            running.extend(actions.drain(..).filter_map(|action| self.start(action, connector, &mut idle)));
            let wake_at = idle.values().filter_map(Connection::usable_until).chain(next_poll).min();
            let mut completion = tokio::select! {
                biased;
                Some(completion) = running.next() => Some(completion),
                () = shared.wake.notified() => None,
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => None,
            };
            // All responses that have arrived are applied first, so that their partitions share the next request.
            while let Some(finished) = completion {
                self.complete(finished, &mut idle);
                completion = running.next().now_or_never().flatten();
            }
        }
        idle.values().for_each(Connection::close_gracefully);
    }

    fn start<'a>(
        &mut self,
        action: Action,
        connector: &'a Connector,
        idle: &mut BTreeMap<Link, Connection<'a>>,
    ) -> Option<LocalBoxFuture<'a, Completion<'a>>> {
        match action {
            Action::Connect { link, address } => {
                self.addresses.insert(link, address.clone());
                Some(self.cancelable(link, async move { connector.open(&address).await.map(|opened| (opened, None)) }))
            }
            Action::Send { link, request } => {
                let mut connection = idle.remove(&link).expect("the engine sends only on an idle connection");
                let limit = self.shared.engine().response_timeout();
                let exchange = async move {
                    let response = connection.send(request, limit).await;
                    if response.is_err() {
                        connector.avoid_address_of(&connection);
                    }
                    response.map(|response| (connection, Some(response)))
                };
                Some(self.cancelable(link, exchange))
            }
            Action::Close(link) => {
                idle.remove(&link)?.close_gracefully();
                None
            }
            Action::Discard(link) => {
                let connection = idle.remove(&link)?;
                connector.avoid_address_of(&connection);
                connection.close_gracefully();
                None
            }
            Action::Abandon(link) => {
                self.cancellations.remove(&link)?.abort();
                None
            }
        }
    }

    fn cancelable<'a>(
        &mut self,
        link: Link,
        action: impl Future<Output = ActionResult<'a>> + 'a,
    ) -> LocalBoxFuture<'a, Completion<'a>> {
        const ABANDONED: &str = "no response has arrived, and the cluster now names another leader or address";
        let (action, cancellation) = abortable(action);
        self.cancellations.insert(link, cancellation);
        let abandoned = |_| Err(ConnectionError::Transport(ABANDONED.to_owned()));
        async move { (link, action.await.unwrap_or_else(abandoned)) }.boxed_local()
    }

    fn complete<'a>(&mut self, (link, result): Completion<'a>, idle: &mut BTreeMap<Link, Connection<'a>>) {
        let (connection, response) = match result {
            Ok(success) => success,
            Err(error) => return self.on_error(link, error),
        };
        if let Some(response) = response {
            self.shared.engine().on_response(link, response, Instant::now());
        } else {
            self.shared.engine().on_connected(link, &connection.cluster_id, connection.round_trip);
            if self.shared.cluster_id.set(connection.cluster_id.clone()).is_ok() {
                // The sink waits for this before it passes on its first record.
                self.mailbox.put(|_| {});
            }
        }
        idle.insert(link, connection);
    }

    fn on_error(&mut self, link: Link, error: ConnectionError) {
        let (is_harmless, is_cut_off) = {
            let mut engine = self.shared.engine();
            let is_harmless = engine.can_spare(link);
            engine.on_lost(link, Instant::now());
            (is_harmless, engine.is_cut_off())
        };
        let address = self.addresses.get(&link).map_or("", String::as_str);
        let id = if link.broker < 0 { "bootstrap".to_owned() } else { link.broker.to_string() };
        let (code, why) = error.into_parts();
        let text = without_secrets(&format!("{address}/{id}: {why}"));
        if is_harmless || !self.warnings.admit(&text, Instant::now()) {
            tracing::debug!("{text}");
        } else if code.is_none() {
            // A broker closes its connections in every rolling restart.
            tracing::info!("{text}");
        } else {
            // This is never logged as an error, because the relay's state shows whether the user must act.
            tracing::warn!("{text}");
        }
        if is_harmless {
            return;
        }
        let advice = ConnectionDiagnoser::new(&self.settings);
        let diagnosis = code.map(|code| self.credentials.diagnose(&advice, code, text.clone()));
        if diagnosis.as_ref().is_some_and(|diagnosis| !diagnosis.remedy.is_empty()) {
            self.credentials.on_refusal();
        }
        self.mailbox.put(|inbox| {
            inbox.all_brokers_down |= is_cut_off;
            inbox.broker_errors.insert(link.broker, diagnosis.clone().unwrap_or_else(|| Diagnosis::new(&text, "")));
            match diagnosis {
                Some(diagnosis) => inbox.error = Some(diagnosis),
                None => inbox.disconnect = Some(text),
            }
        });
    }

    fn report(&self, outcomes: Vec<Outcome>) {
        if !outcomes.is_empty() {
            let at = Instant::now();
            self.mailbox
                .put(|inbox| outcomes.into_iter().for_each(|outcome| outcome.report(self.generation, at, inbox)));
        }
    }
}

/// Closes the idle connections that have expired or that their broker has closed, and returns their links.
fn close_unusable(idle: &mut BTreeMap<Link, Connection<'_>>, now: Instant) -> Vec<Link> {
    let unusable = idle.iter().filter(|(_, connection)| !connection.is_usable(now));
    let links: Vec<_> = unusable.map(|(link, _)| *link).collect();
    links.iter().filter_map(|link| idle.remove(link)).for_each(|connection| connection.close_gracefully());
    links
}
