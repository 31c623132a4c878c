//! Holds back a new relay's first record for each topic until that topic is checked. The topics are read together, and
//! judged in the order of their first records.

use std::collections::VecDeque;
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
/// The connections of a check stay open this long for the next one.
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
    checking: VecDeque<(Arc<str>, oneshot::Receiver<Option<Diagnosis>>)>,
    /// Receives a message if the latest check passes, and is closed if it does not.
    latest_passed: Option<oneshot::Receiver<()>>,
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
            checking: VecDeque::new(),
            latest_passed: None,
            refusal: None,
            sampler: Weak::new(),
        };
        Arc::new(TopicGate(Mutex::new(state)))
    }
}

impl RecordGate for TopicGate {
    fn admit(&self, record: &Record, now: Instant) -> GateDecision {
        let state = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.collect_results(now);
        let is_admitted = state.admitted.contains(&record.topic);
        if let Some(refusal) = &state.refusal {
            return if is_admitted { GateDecision::Admitted } else { GateDecision::Refused(refusal.clone()) };
        }
        if state.checking.iter().any(|(topic, _)| *topic == record.topic) {
            return GateDecision::Wait;
        }
        let has_enough_topics = state.admitted.len() + state.checking.len() >= TOPICS_MAX;
        let is_over = has_enough_topics || state.first_admitted_at.is_some_and(|at| now >= at + FIRST_RECORDS);
        if is_over && state.checking.is_empty() {
            return GateDecision::Open;
        }
        if is_admitted {
            return GateDecision::Admitted;
        }
        // A topic beyond the limit is not checked, but waits for the others, because one of them may stop the relay.
        if !is_over {
            let result = state.start_check(record.clone());
            state.checking.push_back((record.topic.clone(), result));
        }
        GateDecision::Wait
    }
}

impl TopicChecks {
    fn collect_results(&mut self, now: Instant) {
        while self.refusal.is_none()
            && let Some((topic, result)) = self.checking.front_mut()
        {
            match result.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Some(refusal)) => self.refusal = Some(refusal),
                Ok(None) | Err(TryRecvError::Closed) => {
                    self.admitted.push(topic.clone());
                    self.first_admitted_at.get_or_insert(now);
                }
            }
            self.checking.pop_front();
        }
    }

    fn start_check(&mut self, record: Record) -> oneshot::Receiver<Option<Diagnosis>> {
        let settings = self.settings.clone();
        let database = self.database.clone();
        let was_refused = std::mem::take(&mut self.was_refused);
        let (passed, latest_passed) = oneshot::channel();
        let previous_passed = self.latest_passed.replace(latest_passed);
        let sampler = self.sampler.upgrade().unwrap_or_default();
        self.sampler = Arc::downgrade(&sampler);
        let (sender, receiver) = oneshot::channel();
        tokio::spawn(async move {
            let findings = check_topic(&sampler, &settings, record).await;
            let (when, is_needed) = match previous_passed {
                None => (ProgressWhenCheckFailed::BeforeAnyRecord, true),
                Some(previous_passed) => (ProgressWhenCheckFailed::AfterOtherTopics, previous_passed.await.is_ok()),
            };
            if is_needed {
                let refusal = decide(&settings, findings, |difference| tracing::warn!("{difference}"));
                let has_changed = refusal.is_some() != was_refused;
                if has_changed && let Some(database) = database {
                    store(&database, &settings, refusal.is_some().then_some(when)).await;
                }
                if refusal.is_none() {
                    let _ = passed.send(());
                }
                let _ = sender.send(refusal);
            }
            sleep(KEEP_CONNECTIONS).await;
            tokio::task::spawn_blocking(move || drop(sampler));
        });
        receiver
    }
}

/// Stores that a check has failed, or that it now passes.
async fn store(database: &Connector, settings: &Settings, failed: Option<ProgressWhenCheckFailed>) {
    let write = async {
        let session = database.sql(APPLICATION_NAME).await.ok()?;
        definition::set_topic_refusal(&session, settings, failed).await.ok()
    };
    let is_stored = matches!(timeout(STORE_TIMEOUT, write).await, Ok(Some(())));
    if !is_stored && failed.is_some() {
        tracing::warn!("the result of the topic check could not be stored, so a restart will publish without a check");
    }
}
