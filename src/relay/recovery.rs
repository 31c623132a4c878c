//! Lets a relay recover from the table when it finds its slot unusable. The module `recovery` uses the relay's publisher,
//! so the relay knows it only as a [`RecoveryHook`].

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, sleep};

use super::{Relay, STANDBY_EVERY, alive};
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::failure::{FailureKind, Fallible};
use crate::status::{State, Telemetry};

/// Recovers the slot of `outbox`, if `auto_recover` allows that. The future may be dropped at any time.
pub trait RecoveryHook: Send {
    fn recover<'a>(&'a mut self, outbox: &'a Outbox, telemetry: &'a Telemetry) -> LocalBoxFuture<'a, RecoveryOutcome>;
    /// Tries once to close the gap of each table. Returns whether one was closed, and otherwise fails if one is open.
    fn close_gaps<'a>(&self, outbox: &'a Outbox, telemetry: &'a Telemetry) -> LocalBoxFuture<'a, Fallible<bool>>;
}

/// The pause after a failure to close a gap doubles from the first value to the second.
const GAP_RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// Works on the gaps beside a session, until none is left.
pub(super) async fn close_gaps(hook: Option<&dyn RecoveryHook>, outbox: &Outbox, telemetry: &Telemetry) -> Infallible {
    let Some(hook) = hook else { return pending().await };
    let mut pause = GAP_RETRY_AFTER.0;
    loop {
        let began = Instant::now();
        match hook.close_gaps(outbox, telemetry).await {
            Ok(false) => return pending().await,
            Ok(true) => {}
            Err(error) => {
                tracing::debug!("a table still has a gap: {error}");
                // A refusal may have read a whole table.
                let is_refusal = error.kind() == FailureKind::Decision;
                sleep(if is_refusal { pause.max(began.elapsed() * 20) } else { pause }).await;
                pause = (pause * 2).min(GAP_RETRY_AFTER.1);
            }
        }
    }
}

/// The result of a [`RecoveryHook`].
#[derive(Clone, Debug)]
pub enum RecoveryOutcome {
    Recovered,
    /// Another process is at work or the attempt has failed, for this reason, and the relay should look again soon.
    Pending(String),
    /// The recovery needs no command, but cannot continue while this problem lasts.
    Waiting(Diagnosis),
    /// An operator must decide, for this reason. Without a remedy of its own, that of the state applies.
    Refused(Diagnosis),
    /// The problem is not one from which a relay recovers.
    NotApplicable,
}

impl Relay {
    /// Returns whether a run that has caught up must continue, because a gap has been closed.
    pub(super) async fn close_gaps_once(&mut self) -> Fallible<bool> {
        let Some(hook) = self.recovery.as_ref().filter(|_| self.starter.has_gaps) else { return Ok(false) };
        self.starter.extend_goal();
        let outbox = self.starter.outbox();
        tokio::select! {
            biased;
            () = self.shutdown.asked() => Ok(true),
            closed = alive(&self.telemetry, hook.close_gaps(&outbox, &self.telemetry)) => closed.map(|_| true),
        }
    }

    /// Handles a slot that may have missed rows, and returns the pause before the next start.
    pub(super) async fn recover(&mut self, state: State, why: Diagnosis) -> Fallible<Duration> {
        let outbox = self.starter.outbox();
        let outcome = match self.recovery.as_mut().filter(|_| state != State::PublicationChanged) {
            Some(hook) => tokio::select! {
                biased;
                () = self.shutdown.asked() => return Ok(Duration::ZERO),
                outcome = alive(&self.telemetry, hook.recover(&outbox, &self.telemetry)) => outcome,
            },
            None => RecoveryOutcome::NotApplicable,
        };
        match outcome {
            RecoveryOutcome::Recovered => Ok(Duration::ZERO),
            RecoveryOutcome::Pending(reason) => {
                self.check_patience(Diagnosis::new(&reason, "run this command again"))?;
                let remedy = "no action is needed unless this lasts, because walpost continues automatically";
                self.report(State::Recovering, Diagnosis::new(reason, remedy));
                Ok(STANDBY_EVERY)
            }
            RecoveryOutcome::Waiting(problem) => {
                let reason = format!("{}; the recovery is waiting, because {}", why.reason, problem.reason);
                let state = if state == State::Recovering { State::Lost } else { state };
                self.blocked(state, Diagnosis::new(reason, problem.remedy), FailureKind::Decision)
            }
            RecoveryOutcome::Refused(because) => {
                let reason = format!("{}. walpost does not recover by itself, because {}", why.reason, because.reason);
                let remedy = if because.remedy.is_empty() { why.remedy } else { because.remedy };
                let state = if state == State::Recovering { State::Lost } else { state };
                self.blocked(state, Diagnosis::new(reason, remedy), FailureKind::Decision)
            }
            RecoveryOutcome::NotApplicable => self.blocked(state, why, FailureKind::Decision),
        }
    }
}
