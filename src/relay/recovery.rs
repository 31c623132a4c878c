//! Lets a relay recover from the table when it finds its slot unusable, and close the gaps of its tables.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Relay, STANDBY_EVERY, alive};
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::failure::{FailureKind, Fallible};
use crate::features::recovery::automatic::{self, RecoveryOutcome};
use crate::status::{State, Telemetry};

/// The pause after a failure to close a gap doubles from the first value to the second.
const GAP_RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// Works on the gaps beside a session, until none is left.
pub(super) async fn close_gaps(outbox: &Outbox, telemetry: &Telemetry) -> Infallible {
    let mut pause = GAP_RETRY_AFTER.0;
    loop {
        let began = Instant::now();
        match automatic::close_gaps(outbox, telemetry).await {
            Ok(false) => break,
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
    pending().await
}

impl Relay {
    /// Returns whether a run that has caught up must continue, because a gap has been closed.
    pub(super) async fn close_gaps_once(&mut self) -> Fallible<bool> {
        if self.recovery.is_none() || !self.starter.has_gaps {
            return Ok(false);
        }
        self.starter.extend_goal();
        let outbox = self.starter.outbox();
        tokio::select! {
            biased;
            () = self.shutdown.asked() => Ok(true),
            closed = alive(&self.telemetry, automatic::close_gaps(&outbox, &self.telemetry)) => closed.map(|_| true),
        }
    }

    /// Handles a slot that may have missed rows, and returns the pause before the next start.
    pub(super) async fn recover(&mut self, state: State, why: Diagnosis) -> Fallible<Duration> {
        let outbox = self.starter.outbox();
        let outcome = match self.recovery.as_mut().filter(|_| state != State::PublicationChanged) {
            Some(recovery) => tokio::select! {
                biased;
                () = self.shutdown.asked() => return Ok(Duration::ZERO),
                outcome = alive(&self.telemetry, recovery.recover(&outbox, &self.telemetry)) => outcome,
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
