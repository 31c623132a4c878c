//! Decides whether a relay may replace its slot without an operator. This module performs no I/O.
//!
//! [`cause`] applies the rules that need only the checkpoint and the slot. If it finds a cause, the caller examines the
//! tables and the servers, and [`Surroundings::check`] applies the remaining rules.

use crate::config::AutoRecover;
use crate::database::catalog::checkpoint::HoldingCommand;
use crate::database::catalog::history::{ResumeFacts, ResumeVerdict, judge, other_database};
use crate::database::state::recovery_note::{RecoveryCause, RecoveryNote};
use crate::postgres::HostList;

/// The number of recoveries in a row that may end in a crash or a permanent error, before the relay waits for an operator.
pub const ATTEMPTS_MAX: u32 = 5;

/// The reason why a relay does not recover by itself. Its text follows the word "because".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefusal {
    #[error("auto_recover is \"never\"")]
    Disabled,
    #[error("somebody may have dropped or advanced the slot on purpose, and auto_recover is not \"always\"")]
    Deliberate,
    #[error("the database, the tables or the publication differ from those in the checkpoint")]
    OtherOutbox,
    #[error("no relay has streamed from the slot since `walpost setup` last created or upgraded the schema walpost")]
    NeverStreamed,
    #[error("the last relay was configured with other hosts, so this server may be a copy")]
    OtherAddress,
    #[error("this server was restored to a point in time")]
    Restored,
    #[error("{0}")]
    RowsMayBeGone(String),
    #[error("Kafka is unreachable, and a new slot would only retain WAL; the recovery begins when Kafka responds")]
    NoKafka,
    #[error("{ATTEMPTS_MAX} recoveries in a row have failed, for the reasons in the log")]
    NoProgress,
}

/// Returns why the relay should recover, or `None` if the slot needs no recovery or an operator's command has begun one.
pub fn cause(
    resume_facts: &ResumeFacts<'_>,
    mode: AutoRecover,
    note: Option<&RecoveryNote>,
    hosts: &HostList,
) -> Result<Option<RecoveryCause>, RecoveryRefusal> {
    let Some(checkpoint) = resume_facts.checkpoint else { return Ok(None) };
    let is_own = checkpoint.was_set_by(HoldingCommand::Run) && !injected_bug!(AbandonsItsRecovery);
    match judge(resume_facts) {
        ResumeVerdict::Lost(_) | ResumeVerdict::Gap { .. } => {}
        ResumeVerdict::Recovering(_) if is_own => {}
        _ => return Ok(None),
    }
    let attempts = note.and_then(|note| note.attempts);
    let is_promoted = resume_facts.identity.timeline > Some(checkpoint.timeline) && !injected_bug!(WaitsAfterAFailover);
    let cause = match attempts {
        // The earlier attempt has replaced the slot that showed the cause.
        Some((cause, _)) => cause,
        None if is_promoted => RecoveryCause::Failover,
        None if resume_facts.slot.is_some_and(|slot| slot.lost().is_some()) => RecoveryCause::Invalidated,
        None => RecoveryCause::Dropped,
    };
    let is_other_outbox = other_database(checkpoint, resume_facts.identity).is_some()
        || resume_facts.fingerprint.is_some_and(|now| now != &*checkpoint.fingerprint);
    let is_deliberate = cause == RecoveryCause::Dropped && mode != AutoRecover::Always;
    let is_futile = attempts.is_some_and(|(_, count)| count >= ATTEMPTS_MAX);
    Err(match note {
        _ if mode == AutoRecover::Never => RecoveryRefusal::Disabled,
        _ if is_other_outbox && !injected_bug!(RecoversAnotherOutbox) => RecoveryRefusal::OtherOutbox,
        None => RecoveryRefusal::NeverStreamed,
        Some(note) if !note.accepts(hosts) && !injected_bug!(RecoversACopy) => RecoveryRefusal::OtherAddress,
        _ if is_deliberate && !injected_bug!(RecoversADroppedSlot) => RecoveryRefusal::Deliberate,
        _ if is_futile && !injected_bug!(RecoversForever) => RecoveryRefusal::NoProgress,
        _ => return Ok(Some(cause)),
    })
}

/// The facts about the tables and the servers on which a recovery depends.
#[derive(Clone, Debug)]
pub struct Surroundings {
    /// Whether a point-in-time recovery has ended the checkpoint's timeline or a later one.
    pub is_restored: bool,
    /// The reason to doubt that the tables still have all unpublished rows.
    pub missing_rows: Option<String>,
    pub has_kafka: bool,
}

impl Surroundings {
    pub fn check(self) -> Result<(), RecoveryRefusal> {
        match self.missing_rows {
            _ if self.is_restored && !injected_bug!(RecoversACopy) => Err(RecoveryRefusal::Restored),
            Some(why) if !injected_bug!(RecoversWithoutTheRows) => Err(RecoveryRefusal::RowsMayBeGone(why)),
            _ if !self.has_kafka && !injected_bug!(RecoversWithoutKafka) => Err(RecoveryRefusal::NoKafka),
            _ => Ok(()),
        }
    }
}
