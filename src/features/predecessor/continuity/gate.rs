//! Holds back a new relay's first record for each topic until that topic is checked.

use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep, timeout};

use super::{APPLICATION_NAME, TOPICS_MAX, check_topic, decide};
use crate::config::Settings;
use crate::database::state::definition::{self, ProgressWhenCheckFailed};
use crate::diagnosis::Diagnosis;
use crate::kafka::reading::sample::TopicSampler;
use crate::message::router::Record;
use crate::postgres::Connector;
use crate::stream::window::gate::{GateDecision, RecordGate};

/// The period after the first record during which topics are checked. After it, a check never stops the relay.
const FIRST_RECORDS: Duration = Duration::from_secs(60);
/// The connections of a check stay open this long for the next one, because all records wait during a check.
const KEEP_CONNECTIONS: Duration = Duration::from_millis(500);
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the topic checks of one run. Its sessions share it, so that a new one continues the checks.
pub(crate) struct TopicGate(Mutex<TopicChecks>);

/// The state of a [`TopicGate`].
struct TopicChecks {
    settings: Arc<Settings>,
    /// The database in which a failed check is stored, so that a restart does not bypass it.
    database: Option<Connector>,
    /// Whether an earlier run has stored a failed check.
    was_refused: bool,
    admitted: Vec<Arc<str>>,
    first_admitted_at: Option<Instant>,
    checking: Option<(Arc<str>, oneshot::Receiver<Option<Diagnosis>>)>,
    refusal: Option<Diagnosis>,
    sampler: Weak<TopicSampler>,
}

impl TopicGate {
    pub(crate) fn shared(
        settings: Arc<Settings>,
        database: Option<Connector>,
        was_refused: bool,
    ) -> Arc<dyn RecordGate> {
        let state = TopicChecks {
            settings,
            database,
            was_refused,
            admitted: Vec::new(),
            first_admitted_at: None,
            checking: None,
            refusal: None,
            sampler: Weak::new(),
        };
        Arc::new(TopicGate(Mutex::new(state)))
    }
}

impl RecordGate for TopicGate {
    fn admit(&self, record: &Record, now: Instant) -> GateDecision {
        let state = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((topic, mut result)) = state.checking.take() {
            match result.try_recv() {
                Err(TryRecvError::Empty) => {
                    state.checking = Some((topic, result));
                    return GateDecision::Wait;
                }
                Ok(Some(refusal)) => state.refusal = Some(refusal),
                Ok(None) | Err(TryRecvError::Closed) => {
                    state.admitted.push(topic);
                    state.first_admitted_at.get_or_insert(now);
                }
            }
        }
        if let Some(refusal) = &state.refusal {
            return GateDecision::Refused(refusal.clone());
        }
        if state.admitted.len() >= TOPICS_MAX || state.first_admitted_at.is_some_and(|at| now >= at + FIRST_RECORDS) {
            return GateDecision::Open;
        }
        if state.admitted.contains(&record.topic) {
            return GateDecision::Admitted;
        }
        state.checking = Some((record.topic.clone(), state.start_check(record.clone())));
        GateDecision::Wait
    }
}

impl TopicChecks {
    fn start_check(&mut self, record: Record) -> oneshot::Receiver<Option<Diagnosis>> {
        let settings = self.settings.clone();
        let database = self.database.clone();
        let was_refused = std::mem::take(&mut self.was_refused);
        let when = if self.admitted.is_empty() {
            ProgressWhenCheckFailed::BeforeAnyRecord
        } else {
            ProgressWhenCheckFailed::AfterOtherTopics
        };
        let sampler = self.sampler.upgrade().unwrap_or_default();
        self.sampler = Arc::downgrade(&sampler);
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(async move {
            let findings = check_topic(&sampler, &settings, record).await;
            let refusal = decide(&settings, findings, |difference| tracing::warn!("{difference}"));
            if let Some(database) = database.filter(|_| refusal.is_some() != was_refused) {
                let store = async {
                    let session = database.sql(APPLICATION_NAME).await.ok()?;
                    definition::set_topic_refusal(&session, &settings, refusal.as_ref().map(|_| when)).await.ok()
                };
                if !matches!(timeout(STORE_TIMEOUT, store).await, Ok(Some(()))) && refusal.is_some() {
                    tracing::warn!(
                        "the result of the topic check could not be stored, so a restart will publish without a check"
                    );
                }
            }
            let _ = sender.send(refusal);
            sleep(KEEP_CONNECTIONS).await;
            tokio::task::spawn_blocking(move || drop(sampler));
        });
        receiver
    }
}
