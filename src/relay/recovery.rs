//! Lets a relay recover from the table when it finds its slot unusable. The module `recovery` uses the relay's publisher,
//! so the relay knows it only as a [`RecoveryHook`].

use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::{Relay, STANDBY_EVERY, alive};
use crate::config::Outbox;
use crate::diagnosis::Diagnosis;
use crate::failure::{FailureKind, Fallible};
use crate::status::{State, Telemetry};

/// Recovers the slot of `config`, if `auto_recover` allows that. The future may be dropped at any time.
pub trait RecoveryHook: Send {
    fn recover<'a>(&'a mut self, config: &'a Outbox, telemetry: &'a Telemetry) -> LocalBoxFuture<'a, RecoveryOutcome>;
}

/// The result of a [`RecoveryHook`].
#[derive(Clone, Debug)]
pub enum RecoveryOutcome {
    Recovered,
    /// Another process is at work or the attempt has failed, for this reason, and the relay should look again soon.
    Pending(String),
    /// An operator must decide, for this reason.
    Refused(String),
    /// The problem is not one from which a relay recovers.
    NotApplicable,
}

impl Relay {
    /// Handles a slot that may have missed rows, and returns the pause before the next start.
    pub(super) async fn recover(&mut self, state: State, why: Diagnosis) -> Fallible<Duration> {
        let config = self.starter.config();
        let outcome = match self.recovery.as_mut().filter(|_| state != State::PublicationChanged) {
            Some(hook) => tokio::select! {
                biased;
                () = self.shutdown.asked() => return Ok(Duration::ZERO),
                outcome = alive(&self.telemetry, hook.recover(&config, &self.telemetry)) => outcome,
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
            RecoveryOutcome::Refused(because) => {
                let reason = format!("{}; walpost does not recover by itself, because {because}", why.reason);
                let state = if state == State::Recovering { State::Lost } else { state };
                self.blocked(state, Diagnosis::new(reason, why.remedy), FailureKind::Decision)
            }
            RecoveryOutcome::NotApplicable => self.blocked(state, why, FailureKind::Decision),
        }
    }
}
