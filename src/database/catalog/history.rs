//! Detects that the history of the WAL has changed, and decides whether and from where a relay may stream.
//!
//! # Positions
//!
//! Positions are comparable only within one history. There, they have this order:
//!
//! ```text
//!  slot <= confirmed <= checkpoint <= confirmable <= watermark <= read_to <= received <= the server's flush_lsn
//! ```
//!
//! - `received` is the furthest position that a frame has named, and `read_to` the end of the last whole transaction.
//! - `watermark` is the position up to which all rows are settled.
//! - `confirmable` is the watermark, but is held back until `received` has passed `flushed`, the commit of the parking
//!   transactions.
//! - `checkpoint` is the last confirmable position that was committed to `walpost.checkpoint`.
//! - `confirmed` is the last position that was reported to Postgres, which then moves the `slot`. It passes the
//!   checkpoint only if that cannot be written.
//!
//! A session can start ahead of the slot, and `received` then stays behind until the server has caught up.
//!
//! # Signs of another history
//!
//! - At the start of a session, [`judge`] compares the server with the checkpoint and with the [`HistoryMemory`].
//! - In the stream, [`HistoryCheck`] notices a new transaction at a position that was already read.
//! - When an SQL connection reconnects, [`is_streamed_wal`] checks that it has reached the server of the stream.
//!
//! A new process cannot see a restore that moved the slot and the checkpoint back together. `state::epoch` therefore
//! begins a new epoch after every restart of Postgres.
//!
//! # The decision
//!
//! [`judge`] is a pure function, whose rules apply in this order:
//!
//! 1. Ownership. A slot of another kind or database is refused, as is a checkpoint of another relay or Kafka cluster.
//! 2. Integrity. Rows may be missing, and a manual decision is required, if the slot is lost or ahead of the
//!    checkpoint, a recovery is in progress, the server is a different one, or the publication has changed.
//! 3. History. If the WAL history is unchanged, the relay requests its own confirmed LSN, because up to PostgreSQL 16 a
//!    slot can move back in a clean restart. Otherwise, it starts a new epoch: at the checkpoint on a new timeline, and
//!    else at the slot's position. It never starts ahead of the confirmed LSN.

use super::DatabaseIdentity;
use super::checkpoint::{Checkpoint, HoldingCommand, LastHolderState};
use super::fingerprint::{ObjectNewerThanSlot, PublicationChange, difference};
use super::slot::{SlotFacts, invalidation_advice};
use crate::diagnosis::Diagnosis;
use crate::units::Lsn;

mod memory;
mod stream_check;
pub(crate) mod timelines;

pub use memory::HistoryMemory;
pub use stream_check::HistoryCheck;

/// The cluster id of the mock broker that `--to-stdout` uses instead of Kafka.
pub const MOCK_CLUSTER_ID: &str = "stand-in";

/// Everything that is known about a slot and its past when a relay connects.
#[derive(Clone, Copy, Debug)]
pub struct ResumeFacts<'a> {
    /// The setting `name` of this relay.
    pub relay: &'a str,
    pub slot_name: &'a str,
    pub slot: Option<&'a SlotFacts>,
    pub checkpoint: Option<&'a Checkpoint>,
    pub identity: &'a DatabaseIdentity,
    /// The progress of this process in earlier sessions, whether or not it was saved in the checkpoint.
    pub memory: Option<&'a StreamProgress>,
    /// The current fingerprint. If it is `None`, it is not compared.
    pub fingerprint: Option<&'a str>,
    /// The id of the connected Kafka cluster. If it is not yet known, it is not compared.
    pub kafka_cluster_id: Option<&'a str>,
    /// Whether the checkpoint's table has become a partition of the current one.
    pub was_partitioned: bool,
}

/// How far this process has streamed, and in which WAL history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamProgress {
    pub confirmed: Lsn,
    /// The furthest position that was read. Rows up to this position may have been published with their commit LSNs.
    pub received: Lsn,
    /// The furthest position that is known to be recorded in the checkpoint, which never moves back within an epoch.
    pub recorded: Lsn,
    /// The rows that one session has parked and a later one has skipped were stored before this position. The later
    /// session may have confirmed such a row before its stream reached that write.
    pub skipped_until: Lsn,
    pub identity: DatabaseIdentity,
}

impl StreamProgress {
    /// Returns whether the server's WAL has diverged from the WAL that was read, or ends before it. The confirmed
    /// position is then meaningless on this server. Comparing positions is not sufficient, because a WAL that has lost
    /// its end grows past that point again.
    fn forked(&self, now: &DatabaseIdentity, checkpoint: Option<&Checkpoint>) -> bool {
        self.identity.timeline != now.timeline
            || now.flush_lsn < self.received.max(self.confirmed)
            || self.regressed(checkpoint).is_some()
    }

    /// Returns the checkpoint's position if it is behind a position that was committed to it.
    fn regressed(&self, checkpoint: Option<&Checkpoint>) -> Option<Lsn> {
        checkpoint.map(|checkpoint| checkpoint.confirmed_lsn).filter(|confirmed| *confirmed < self.recorded)
    }
}

/// The decision whether and from where a relay may stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResumeVerdict {
    /// The relay streams from this position, in the checkpoint's epoch.
    Resume { start_lsn: Lsn },
    /// The relay streams in a new epoch, from the slot's own position or from `start_lsn`, whichever is later.
    NewEpoch { why: String, start_lsn: Lsn },
    /// There is no checkpoint, so the relay adopts the slot at its current position.
    FirstUse { streams_from: Lsn },
    /// There is neither a slot nor a checkpoint.
    NotSetUp(Diagnosis),
    /// The slot was invalidated or dropped.
    Lost(Diagnosis),
    /// The slot may have skipped rows since the last confirmed position.
    Gap { recorded: Lsn, slot_at: Lsn, diagnosis: Diagnosis },
    /// The publication or the table has changed since the epoch began.
    PublicationChanged(Diagnosis),
    /// A recovery is running or was interrupted.
    Recovering(Diagnosis),
    /// The slot is unsuitable, or it belongs to another relay.
    Refused(Diagnosis),
}

/// The remedy if a checkpoint identifies the rows at risk.
const RECOVER: &str = "run `walpost recover`, which publishes the missing rows from the table";
/// The remedy for a new table, about which the checkpoint has no information.
pub const RECOVER_ALL: &str = "run `walpost recover --all-rows`, which publishes every row of the table. Only if Kafka \
                               already has those rows, run `walpost setup --accept-gap` instead";
/// The remedy if two outboxes were configured with the same slot.
const OWN_SLOT: &str =
    "if it is a second outbox, give it its own slot and publication (postgres.slot, postgres.publication)";
/// The remedy if there is no checkpoint.
const ACCEPT: &str =
    "if consumers are missing rows, republish them from the table; `walpost setup --accept-gap` then continues";

/// Returns the remedy for a recovery that has not finished.
fn finish_recovery(checkpoint: &Checkpoint) -> String {
    let command = match checkpoint.holder.as_ref().and_then(|holder| holder.command) {
        Some(HoldingCommand::Run) => {
            return "a running relay completes the recovery unless its status says otherwise; `walpost recover` also \
                    completes it"
                .to_owned();
        }
        Some(HoldingCommand::Backfill) => "walpost backfill --where-unpublished",
        Some(HoldingCommand::HandBack) => "walpost hand-back",
        _ => "walpost recover",
    };
    format!("unless that command is still running, run `{command}` again")
}

/// Applies the rules in the module's documentation.
pub fn judge(resume_facts: &ResumeFacts<'_>) -> ResumeVerdict {
    let name = resume_facts.slot_name;
    if let Some(diagnosis) = foreign_slot(resume_facts).or_else(|| foreign_checkpoint(resume_facts)) {
        return ResumeVerdict::Refused(diagnosis);
    }
    if let Some(checkpoint) =
        resume_facts.checkpoint.filter(|checkpoint| checkpoint.state == LastHolderState::Recovering)
    {
        let by = checkpoint.holder.as_ref().map_or(String::new(), |holder| format!(" by {holder}"));
        let at_risk = at_risk(Some(checkpoint.confirmed_lsn));
        let reason = format!("slot {name} is being recovered{by}, or its recovery was interrupted; {at_risk}");
        return ResumeVerdict::Recovering(Diagnosis::new(reason, finish_recovery(checkpoint)));
    }
    let confirmed = resume_facts.confirmed(resume_facts.memory);
    let lost =
        |reason: String| ResumeVerdict::Lost(resume_facts.missing_rows(format!("{reason}; {}", at_risk(confirmed))));
    let Some(slot) = resume_facts.slot else {
        if confirmed.is_some() {
            return lost(format!(
                "slot {name} no longer exists: it was dropped, or did not survive a failover or an upgrade"
            ));
        }
        let reason = format!("there is no slot {name}, and no checkpoint for it");
        return ResumeVerdict::NotSetUp(Diagnosis::new(reason, "run `walpost setup`"));
    };
    if let Some(reason) = slot.lost() {
        return lost(format!("Postgres has invalidated slot {name} ({reason}): {}", invalidation_advice(reason)));
    }
    let Some(slot_at) = slot.confirmed_flush_lsn else {
        let by = slot.describe_holder().map_or(String::new(), |holder| format!(" by {holder}"));
        let remedy = "wait until all transactions that were open when its creation began have ended";
        return ResumeVerdict::Refused(Diagnosis::new(format!("slot {name} is still being created{by}"), remedy));
    };
    positions(resume_facts, slot_at)
}

impl ResumeFacts<'_> {
    /// Returns the furthest confirmed position in the checkpoint or in `memory`.
    fn confirmed(&self, memory: Option<&StreamProgress>) -> Option<Lsn> {
        self.checkpoint.map(|checkpoint| checkpoint.confirmed_lsn).max(memory.map(|memory| memory.confirmed))
    }

    fn missing_rows(&self, reason: String) -> Diagnosis {
        let remedy = match self.checkpoint {
            None => ACCEPT,
            Some(checkpoint) if checkpoint.system_identifier != self.identity.system_identifier => {
                &format!("after pg_upgrade, run `walpost recover --after-pg-upgrade`. Otherwise, {RECOVER_ALL}")
            }
            Some(checkpoint) if checkpoint.database_oid != self.identity.database_oid => RECOVER_ALL,
            Some(_) => RECOVER,
        };
        Diagnosis::new(reason, remedy)
    }
}

/// Applies rule 1 to the slot.
fn foreign_slot(resume_facts: &ResumeFacts<'_>) -> Option<Diagnosis> {
    let slot = resume_facts.slot?;
    let name = resume_facts.slot_name;
    let database = &resume_facts.identity.database;
    let what = match (slot.plugin.as_deref(), slot.database.as_deref()) {
        (None, _) | (_, None) => "is a physical slot, which is meant for a standby server",
        (Some(plugin), _) if plugin != "pgoutput" => &format!("uses the plugin {plugin} instead of pgoutput"),
        (_, Some(owner)) if owner != database => {
            return Some(Diagnosis::new(
                format!(
                    "slot {name} belongs to database {owner}, but walpost is connected to {database}; slot names are \
                     unique across the cluster"
                ),
                format!("connect to database {owner}, or choose another slot with postgres.slot"),
            ));
        }
        _ if slot.flags.two_phase => "decodes prepared transactions (two_phase), which may still be rolled back",
        _ if slot.flags.temporary => "is temporary, so it is dropped when the session that created it ends",
        _ => return None,
    };
    let remedy = "choose another slot with postgres.slot, or drop this slot if it is no longer needed";
    Some(Diagnosis::new(format!("slot {name} {what}"), remedy))
}

/// Applies rule 1 to the checkpoint.
fn foreign_checkpoint(resume_facts: &ResumeFacts<'_>) -> Option<Diagnosis> {
    let Checkpoint { relay_name, kafka_cluster_id, .. } = resume_facts.checkpoint?;
    let refused =
        |what: String, remedy| Some(Diagnosis::new(format!("slot {} {what}", resume_facts.slot_name), remedy));
    let adopt = "if the previous relay or cluster is retired, run `walpost setup --adopt`; otherwise use a separate \
                 slot (postgres.slot)";
    if relay_name != resume_facts.relay {
        return refused(
            format!("belongs to relay {relay_name:?}, but this relay is named {:?}", resume_facts.relay),
            adopt,
        );
    }
    let theirs = kafka_cluster_id.as_deref()?;
    let publishes = format!("publishes to Kafka cluster {theirs}");
    match resume_facts.kafka_cluster_id.filter(|ours| *ours != theirs)? {
        MOCK_CLUSTER_ID => refused(
            format!("{publishes}, which would never receive the rows that are printed instead"),
            "use --to-stdout only with a separate database, such as a test database",
        ),
        ours => refused(format!("{publishes}, but the configured brokers belong to cluster {ours}"), adopt),
    }
}

/// Applies rules 2 and 3 to a usable slot.
fn positions(resume_facts: &ResumeFacts<'_>, slot_at: Lsn) -> ResumeVerdict {
    let now = resume_facts.identity;
    let name = resume_facts.slot_name;
    let gap = |recorded, diagnosis| ResumeVerdict::Gap { recorded, slot_at, diagnosis };
    if let Some(checkpoint) = resume_facts.checkpoint
        && let Some(what) = other_database(checkpoint, now)
    {
        let recorded = checkpoint.confirmed_lsn;
        let reason = format!(
            "{what}: its WAL positions cannot be compared with the recorded {recorded}, so slot {name}, at {slot_at}, \
             may have skipped rows"
        );
        return gap(recorded, resume_facts.missing_rows(reason));
    }
    // A position from another cluster is meaningless here, so only the checkpoint applies.
    let memory = resume_facts.memory.filter(|memory| memory.identity.same_database(now));
    // The same holds for a position from a lost history, if the checkpoint describes the surviving history. The
    // exception is a slot that was synchronized from the old primary: it is at a position that this process confirmed,
    // although the checkpoint may be slightly behind. That does not help if the server may lack a parked row that was
    // confirmed.
    let synced = resume_facts.slot.is_some_and(|slot| slot.flags.synced);
    let comparable = memory.filter(|memory| {
        let has_parked_rows = slot_at >= memory.skipped_until;
        let promoted = memory.identity.timeline != now.timeline && synced && has_parked_rows;
        resume_facts.checkpoint.is_none() || promoted || !memory.forked(now, resume_facts.checkpoint)
    });
    let Some(confirmed) = resume_facts.confirmed(comparable) else {
        let Some(memory) = resume_facts.memory else { return ResumeVerdict::FirstUse { streams_from: slot_at } };
        let reason = format!(
            "the connection string now leads to another cluster or database, in which slot {name} is at {slot_at} and \
             has no checkpoint"
        );
        let remedy = "if this is the intended server, restart the relay and check whether rows are missing";
        return gap(memory.confirmed, Diagnosis::new(reason, remedy));
    };

    let timelines =
        [resume_facts.checkpoint.map(|stored| Some(stored.timeline)), memory.map(|memory| memory.identity.timeline)];
    let old_timeline = timelines.into_iter().flatten().find(|timeline| *timeline != now.timeline);
    let text = |timeline: Option<u32>| timeline.map_or("unknown".to_owned(), |number| number.to_string());
    let switch = old_timeline.map(|old| format!("the timeline changed from {} to {}", text(old), text(now.timeline)));
    if slot_at > confirmed {
        let failover = switch.map_or(String::new(), |switch| format!(", and {switch} (a failover)"));
        let reason = format!(
            "slot {name} starts at {slot_at}, after the last confirmed position {confirmed}{failover}: it was advanced \
             or recreated, and rows that were committed in between may be missing"
        );
        return gap(confirmed, resume_facts.missing_rows(reason));
    }
    if let Some(diagnosis) = publication_change(resume_facts, Repair::Pending) {
        return ResumeVerdict::PublicationChanged(diagnosis);
    }
    let end = now.flush_lsn;
    // The checkpoint travels in the WAL, so its position is in the history of a promoted server, however old the slot is.
    let resumes_at_checkpoint = switch.is_some() && !injected_bug!(ResumesAtAStaleSlot);
    let start_lsn = match resume_facts.checkpoint {
        Some(checkpoint) if resumes_at_checkpoint && checkpoint.confirmed_lsn <= end => checkpoint.confirmed_lsn,
        _ => Lsn::INVALID,
    };
    let reuses = "and will reuse the same positions for other rows";
    let why = if let Some(switch) = switch {
        format!("{switch}, which indicates a failover or a restore")
    } else if end < confirmed {
        format!("the server's WAL ends at {end}, before the confirmed position {confirmed}: the server has lost WAL")
    } else if let Some(read) = memory.map(|memory| memory.received).filter(|read| end < *read) {
        format!("the server's WAL ends at {end}, but was already read up to {read}: the server has lost WAL, {reuses}")
    } else if let Some((at, was)) =
        memory.and_then(|memory| Some((memory.regressed(resume_facts.checkpoint)?, memory.recorded)))
    {
        format!(
            "the checkpoint went back from {was} to {at}: the server is running on an older copy of its disk, {reuses}"
        )
    } else if slot_at < confirmed
        && resume_facts.checkpoint.is_some_and(|checkpoint| checkpoint.confirmed_lsn < confirmed)
    {
        format!(
            "neither the slot nor the checkpoint has reached the confirmed position {confirmed}, so the server may be \
             running on an older copy of its disk"
        )
    } else {
        return ResumeVerdict::Resume { start_lsn: confirmed };
    };
    ResumeVerdict::NewEpoch { why, start_lsn }
}

pub(crate) fn other_database(checkpoint: &Checkpoint, now: &DatabaseIdentity) -> Option<String> {
    let system = &now.system_identifier;
    let recorded = &checkpoint.system_identifier;
    if system != recorded {
        return Some(format!("this is another database cluster (system identifier {system}, recorded {recorded})"));
    }
    let oid = now.database_oid;
    let recorded = checkpoint.database_oid;
    (oid != recorded).then(|| format!("database {} was recreated (oid {oid}, recorded {recorded})", now.database))
}

/// Whether `walpost setup` has repaired the publication since its change was found.
#[derive(Clone, Copy)]
enum Repair {
    Pending,
    Done,
}

fn publication_change(resume_facts: &ResumeFacts<'_>, repair: Repair) -> Option<Diagnosis> {
    let Checkpoint { fingerprint: recorded, confirmed_lsn, .. } = resume_facts.checkpoint?;
    let what = difference(recorded, resume_facts.fingerprint.filter(|now| *now != &**recorded)?);
    let name = resume_facts.slot_name;
    let rows = format!("rows that were committed after {confirmed_lsn}");
    if let Some(younger) = recorded.newer_than_slot() {
        let entry = if younger == ObjectNewerThanSlot::Table { "the outbox's entry in " } else { "" };
        return Some(resume_facts.missing_rows(format!(
            "slot {name} is older than {entry}its publication, and Postgres does not send rows that were committed \
             before that was created; {rows} may be missing"
        )));
    }
    if resume_facts.was_partitioned {
        return Some(Diagnosis::new(
            format!("the outbox has become a partition of a new table; {rows} may not be in the stream"),
            "run `walpost recover` as the owner of the table and the publication, which continues without a gap",
        ));
    }
    let reason = format!("the publication or its table has changed: {what}; {rows} may not be in the stream");
    Some(Diagnosis::new(reason, remaining_steps(&what.0, repair)))
}

/// Returns the remedy for the state `publication_changed`. `recover` refuses a publication that does not send the
/// table's rows.
pub(crate) fn remedy_for(changes: &[PublicationChange]) -> String {
    remaining_steps(changes, Repair::Pending)
}

fn remaining_steps(changes: &[PublicationChange], repair: Repair) -> String {
    use PublicationChange::{
        Ancestor, Children, NoTables, OtherTable, Persistence, PublicationDropped, TableDropped, TableReplaced, Undone,
    };
    let unless_repaired = |step| match repair {
        Repair::Pending => step,
        Repair::Done => "",
    };
    let first = match changes {
        [OtherTable] => return format!("{OWN_SLOT}; if it replaces the previous table, {RECOVER_ALL}"),
        [.., TableDropped] => return format!("once the table exists again, {RECOVER_ALL}"),
        _ if changes.contains(&TableReplaced) => return RECOVER_ALL.to_owned(),
        [PublicationDropped | NoTables, ..] => {
            unless_repaired("first fix the publication with `walpost setup`, as its owner; then ")
        }
        [Children, ..] => "first add that table with the ALTER PUBLICATION that `walpost doctor` prints; then ",
        [Ancestor, ..] => "first remove that table from the publication; then ",
        [OtherTable | Persistence | Undone, ..] => "",
        _ => unless_repaired("if the publication omits the table's rows, first fix it with `walpost setup`; then "),
    };
    format!("{first}{RECOVER}")
}

/// Returns the remedy that remains once `setup` has repaired the publication, or `None` if the verdict on these facts is
/// not a change of the publication.
pub(crate) fn remedy_after_repair(resume_facts: &ResumeFacts<'_>) -> Option<String> {
    match judge(resume_facts) {
        ResumeVerdict::PublicationChanged(_) => Some(publication_change(resume_facts, Repair::Done)?.remedy),
        _ => None,
    }
}

fn at_risk(confirmed: Option<Lsn>) -> String {
    match confirmed {
        Some(confirmed) => format!("rows that were committed after {confirmed} may be unpublished"),
        None => "there is no record of how far it had been read".to_owned(),
    }
}

/// Returns whether a reconnected control connection leads to the WAL that is being streamed. The same address may now
/// lead to a promoted server, or to the same server with an older disk, while the stream still comes from the original.
/// Saving the stream's position there would confirm rows that nobody has read.
///
/// `told` is the furthest position that the stream has reported. `recorded` is the position that the checkpoint held
/// before, and `found` is the one that it holds now.
///
/// A standby server, whose timeline is unknown, passes this check, because it rejects writes with its own error.
pub fn is_streamed_wal(
    streamed: &DatabaseIdentity,
    now: &DatabaseIdentity,
    told: Lsn,
    recorded: Lsn,
    found: Option<Lsn>,
) -> bool {
    if !now.same_database(streamed) {
        return false;
    }
    let is_standby = now.timeline.is_none();
    let has_whole_wal = now.flush_lsn >= told && found.is_none_or(|found| found >= recorded);
    is_standby || (now.timeline == streamed.timeline && has_whole_wal)
}

#[cfg(test)]
mod tests;
