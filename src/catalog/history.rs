//! May this relay stream from this slot, and from where? One pure judgement over what was seen at a connect: the slot,
//! the checkpoint, the server's identity, and what this process remembers. The rules, in their order:
//!
//! 1. Whose is it: a slot of another kind or database, or a checkpoint of another relay or Kafka cluster, is refused.
//! 2. Is it intact: a lost slot, a recovery under way, a slot that is *ahead* of what was recorded (it was moved or
//!    recreated), another server altogether, and a changed publication each require a manual decision. Rows may be missing.
//! 3. Is it the same history: then our own confirmed LSN is asked for, because up to PostgreSQL 16 a slot moves back
//!    over a clean restart; else the slot decides, and a new epoch begins. A start ahead of what was confirmed never
//!    happens.

use super::DatabaseIdentity;
use super::checkpoint::{Checkpoint, CheckpointState};
use super::fingerprint::{NewerThanSlot, PublicationChange, difference, younger};
use super::slot::{SlotFacts, invalidation_advice};
use crate::diagnosis::Diagnosis;
use crate::units::Lsn;

/// The id of the cluster that stands in for a Kafka in tests.
pub const STAND_IN: &str = "stand-in";

/// The slot, and all that is known of its past, at a connect.
#[derive(Clone, Copy, Debug)]
pub struct SlotHistory<'a> {
    /// Our `name`.
    pub relay: &'a str,
    pub slot_name: &'a str,
    pub slot: Option<&'a SlotFacts>,
    pub record: Option<&'a Checkpoint>,
    pub identity: &'a DatabaseIdentity,
    /// What this process confirmed before, whether or not it could be recorded.
    pub memory: Option<&'a StreamProgress>,
    /// The publication's fingerprint now; None: not compared.
    pub fingerprint: Option<&'a str>,
    /// The cluster that we are connected to; None: not known (yet), not compared.
    pub kafka_cluster_id: Option<&'a str>,
}

/// The last LSN that this process confirmed, and in which history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamProgress {
    pub confirmed: Lsn,
    /// The furthest position that was read: rows up to there were published with their commit LSNs.
    pub received: Lsn,
    /// Surely committed to the checkpoint of this epoch, which never goes back within one.
    pub recorded: Lsn,
    pub identity: DatabaseIdentity,
}

impl StreamProgress {
    /// Whether the server's log is another one than was read, or ends before: then what was confirmed there says nothing of
    /// what a slot here has passed. Positions alone do not tell it: a log that has lost its end grows past it again.
    fn forked(&self, now: &DatabaseIdentity, record: Option<&Checkpoint>) -> bool {
        self.identity.timeline != now.timeline
            || now.flush_lsn < self.received.max(self.confirmed)
            || self.regressed(record).is_some()
    }

    /// Where the checkpoint stands, if that is before what was committed to it.
    fn regressed(&self, record: Option<&Checkpoint>) -> Option<Lsn> {
        record.map(|record| record.confirmed_lsn).filter(|confirmed| *confirmed < self.recorded)
    }
}

/// What may be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ResumeVerdict {
    /// Stream from here, in the checkpoint's epoch.
    Resume { start_lsn: Lsn },
    /// Stream from 0/0, which is where the slot stands, in a new epoch.
    NewEpoch { why: String },
    /// There is no checkpoint: take the slot over as it is.
    FirstUse { streams_from: Lsn },
    /// There is neither slot nor record.
    NotSetUp(Diagnosis),
    /// The slot can never be read again, or is gone.
    Lost(Diagnosis),
    /// The slot is not where we left it.
    Gap { recorded: Lsn, slot_at: Lsn, diagnosis: Diagnosis },
    /// What is published is not what was published when the epoch began.
    PublicationChanged(Diagnosis),
    /// A recovery is running or was interrupted.
    Recovering(Diagnosis),
    /// It is not ours to stream from.
    Refused(Diagnosis),
}

/// If a checkpoint identifies the rows at risk.
const RECOVER: &str = "`walpost recover` publishes again from the table what may be missing, and continues without a gap (--dry-run shows \
                    it first); `walpost setup --accept-gap` prints what may be missing and continues without it";
/// The checkpoint says nothing about a new table.
const RECOVER_ALL: &str = "`walpost recover --all-rows` publishes every row of the new table, and continues without a gap (--dry-run shows it first); \
                        `walpost setup --accept-gap` continues without its existing rows";
/// Where two outboxes were given the same slot.
const OWN_SLOT: &str =
    "if it is a second outbox, give it a slot and a publication of its own (postgres.slot, postgres.publication)";
/// Without a checkpoint.
const ACCEPT: &str =
    "publish again from the table what consumers miss, if they miss any; `walpost setup --accept-gap` continues";
const RECOVERING: &str = "if no `walpost recover` (or `walpost backfill`) is running, run it again: it starts over, and what it \
                          published already repeats; `walpost setup --accept-gap` abandons it";

/// Judges by the rules above.
pub fn judge(seen: &SlotHistory<'_>) -> ResumeVerdict {
    let name = seen.slot_name;
    if let Some(diagnosis) = foreign_slot(seen).or_else(|| foreign_checkpoint(seen)) {
        return ResumeVerdict::Refused(diagnosis);
    }
    if let Some(checkpoint) = seen.record.filter(|checkpoint| checkpoint.state == CheckpointState::Recovering) {
        let by = checkpoint.holder.as_ref().map_or(String::new(), |holder| format!(" by {holder}"));
        let at_risk = at_risk(Some(checkpoint.confirmed_lsn));
        let reason = format!("slot {name} is being recovered{by}, or that was interrupted; {at_risk}");
        return ResumeVerdict::Recovering(Diagnosis::new(reason, RECOVERING));
    }
    let confirmed = seen.confirmed(seen.memory);
    let lost = |reason: String| ResumeVerdict::Lost(seen.missing_rows(format!("{reason}; {}", at_risk(confirmed))));
    let Some(slot) = seen.slot else {
        if confirmed.is_some() {
            return lost(format!("slot {name} is gone: it was dropped, or did not survive a failover or an upgrade"));
        }
        let reason = format!("there is no slot {name}, and none was ever recorded");
        return ResumeVerdict::NotSetUp(Diagnosis::new(reason, "run `walpost setup`"));
    };
    if let Some(reason) = slot.lost() {
        return lost(format!("Postgres has invalidated slot {name} ({reason}): {}", invalidation_advice(reason)));
    }
    let Some(slot_at) = slot.confirmed_flush_lsn else {
        let by = slot.held_by().map_or(String::new(), |holder| format!(" by {holder}"));
        let remedy = "wait: it is ready when every transaction that was open has ended";
        return ResumeVerdict::Refused(Diagnosis::new(format!("slot {name} is still being created{by}"), remedy));
    };
    positions(seen, slot_at)
}

impl SlotHistory<'_> {
    /// The furthest position that the checkpoint or `memory` has.
    fn confirmed(&self, memory: Option<&StreamProgress>) -> Option<Lsn> {
        self.record.map(|checkpoint| checkpoint.confirmed_lsn).max(memory.map(|memory| memory.confirmed))
    }

    fn missing_rows(&self, reason: String) -> Diagnosis {
        Diagnosis::new(reason, if self.record.is_some() { RECOVER } else { ACCEPT })
    }
}

/// Rule 1, for the slot.
fn foreign_slot(seen: &SlotHistory<'_>) -> Option<Diagnosis> {
    let (slot, name, database) = (seen.slot?, seen.slot_name, &seen.identity.database);
    let what = match (slot.plugin.as_deref(), slot.database.as_deref()) {
        (None, _) | (_, None) => "is a physical slot, for a standby",
        (Some(plugin), _) if plugin != "pgoutput" => &format!("decodes with {plugin}, not with pgoutput"),
        (_, Some(owner)) if owner != database => {
            return Some(Diagnosis::new(
                format!(
                    "slot {name} belongs to database {owner}, and this is {database}; slot names are unique in the whole cluster"
                ),
                format!("connect to database {owner}, or name another slot with postgres.slot"),
            ));
        }
        _ if slot.flags.two_phase => "decodes prepared transactions (two_phase), which may still be rolled back",
        _ if slot.flags.temporary => "is temporary: it ends with the session that created it",
        _ => return None,
    };
    let remedy = "name another slot with postgres.slot, or drop this one if nobody needs it";
    Some(Diagnosis::new(format!("slot {name} {what}"), remedy))
}

/// Rule 1, for the checkpoint.
fn foreign_checkpoint(seen: &SlotHistory<'_>) -> Option<Diagnosis> {
    let Checkpoint { relay_name, kafka_cluster_id, .. } = seen.record?;
    let refused = |what: String, remedy| Some(Diagnosis::new(format!("slot {} {what}", seen.slot_name), remedy));
    let adopt = "`walpost setup --adopt`, if that one is retired; otherwise use a slot of your own (postgres.slot)";
    if relay_name != seen.relay {
        return refused(format!("belongs to relay {relay_name:?}, and this one is called {:?}", seen.relay), adopt);
    }
    let theirs = kafka_cluster_id.as_deref()?;
    let publishes = format!("publishes to Kafka cluster {theirs}");
    match seen.kafka_cluster_id.filter(|ours| *ours != theirs)? {
        STAND_IN => refused(
            format!("{publishes}: what is printed instead would never get there"),
            "use --to-stdout with a database of its own, as in tests",
        ),
        ours => refused(format!("{publishes}, and these brokers belong to cluster {ours}"), adopt),
    }
}

/// Rules 2 and 3, for a slot that works.
fn positions(seen: &SlotHistory<'_>, slot_at: Lsn) -> ResumeVerdict {
    let (now, name) = (seen.identity, seen.slot_name);
    let gap = |recorded, diagnosis| ResumeVerdict::Gap { recorded, slot_at, diagnosis };
    if let Some(checkpoint) = seen.record
        && let Some(what) = other_database(checkpoint, now)
    {
        let recorded = checkpoint.confirmed_lsn;
        let reason = format!(
            "{what}: its WAL positions cannot be compared with the recorded {recorded}, so slot {name}, at {slot_at}, may have skipped rows"
        );
        return gap(recorded, seen.missing_rows(reason));
    }
    // Another cluster's position means nothing here; the checkpoint, if there is one, decides alone.
    let memory = seen.memory.filter(|memory| memory.identity.same_database(now));
    // Nor does a position of a lost history, if the checkpoint describes the surviving one. But a slot that was copied from the old
    // primary is only ever where this process confirmed it, though the checkpoint may be a little behind.
    let synced = seen.slot.is_some_and(|slot| slot.flags.synced);
    let comparable = memory.filter(|memory| {
        let promoted = memory.identity.timeline != now.timeline && synced;
        seen.record.is_none() || promoted || !memory.forked(now, seen.record)
    });
    let Some(confirmed) = seen.confirmed(comparable) else {
        let Some(memory) = seen.memory else { return ResumeVerdict::FirstUse { streams_from: slot_at } };
        let reason = format!(
            "the address now leads to another database cluster or database, where slot {name} is at {slot_at} and has no checkpoint"
        );
        let remedy = "restart the relay if this is the intended server; check what it missed";
        return gap(memory.confirmed, Diagnosis::new(reason, remedy));
    };

    let timelines = [seen.record.map(|stored| Some(stored.timeline)), memory.map(|memory| memory.identity.timeline)];
    let old_timeline = timelines.into_iter().flatten().find(|timeline| *timeline != now.timeline);
    let text = |timeline: Option<u32>| timeline.map_or("unknown".to_owned(), |number| number.to_string());
    let switch = old_timeline.map(|old| format!("the timeline went from {} to {}", text(old), text(now.timeline)));
    if slot_at > confirmed {
        let failover = switch.map_or(String::new(), |switch| format!(", and {switch} (a failover)"));
        let reason = format!(
            "slot {name} starts at {slot_at}, after {confirmed}, which was confirmed last{failover}: it was moved or recreated, and rows \
             that committed in between may be missing"
        );
        return gap(confirmed, seen.missing_rows(reason));
    }
    if let Some(diagnosis) = publication_change(seen) {
        return ResumeVerdict::PublicationChanged(diagnosis);
    }
    let (end, reuses) = (now.flush_lsn, "and gives the same positions to other rows");
    let why = if let Some(switch) = switch {
        format!("{switch}: a failover or a restore")
    } else if end < confirmed {
        format!("the server's WAL ends at {end}, before {confirmed}, which was confirmed: it has lost WAL")
    } else if let Some(read) = memory.map(|memory| memory.received).filter(|read| end < *read) {
        format!("the server's WAL ends at {end}, before {read}, up to which it was read: it has lost WAL, {reuses}")
    } else if let Some((at, was)) = memory.and_then(|memory| Some((memory.regressed(seen.record)?, memory.recorded))) {
        format!("the checkpoint went back from {was} to {at}: the server is on an older copy of its disk, {reuses}")
    } else {
        return ResumeVerdict::Resume { start_lsn: confirmed };
    };
    ResumeVerdict::NewEpoch { why }
}

fn other_database(checkpoint: &Checkpoint, now: &DatabaseIdentity) -> Option<String> {
    let (system, recorded) = (&now.system_identifier, &checkpoint.system_identifier);
    if system != recorded {
        return Some(format!("this is another database cluster (system identifier {system}, recorded {recorded})"));
    }
    let (oid, recorded) = (now.database_oid, checkpoint.database_oid);
    (oid != recorded).then(|| format!("database {} was recreated (oid {oid}, recorded {recorded})", now.database))
}

fn publication_change(seen: &SlotHistory<'_>) -> Option<Diagnosis> {
    let Checkpoint { fingerprint: recorded, confirmed_lsn, .. } = seen.record?;
    let what = difference(recorded, seen.fingerprint.filter(|now| now != recorded)?);
    let (name, rows) = (seen.slot_name, format!("rows that committed after {confirmed_lsn}"));
    if let Some(younger) = younger(recorded) {
        let entry = if younger == NewerThanSlot::Table { "the outbox's entry in " } else { "" };
        return Some(seen.missing_rows(format!(
            "slot {name} is older than {entry}its publication, and Postgres sends no row that committed before that was created; {rows} \
             may be missing"
        )));
    }
    let remedy = match &what.0[..] {
        [PublicationChange::OtherTable] => &format!("{OWN_SLOT}; if it replaces that one, {RECOVER_ALL}"),
        changes if changes.contains(&PublicationChange::TableReplaced) => RECOVER_ALL,
        _ => RECOVER,
    };
    // `recover` refuses a publication that does not send the table's rows.
    let first = match what.0[0] {
        PublicationChange::PublicationDropped | PublicationChange::NoTables => {
            "if not yet done, first fix the publication with `walpost setup`; then "
        }
        PublicationChange::Children => {
            "first add that table with the ALTER PUBLICATION that `walpost doctor` prints; then "
        }
        PublicationChange::OtherTable
        | PublicationChange::TableReplaced
        | PublicationChange::Persistence
        | PublicationChange::Undone => "",
        _ => "if the publication lacks the table's rows, first fix it with `walpost setup`; then ",
    };
    let remedy = format!("{first}{remedy}");
    Some(Diagnosis::new(format!("what is published was changed: {what}; {rows} may not be in the stream"), remedy))
}

fn at_risk(confirmed: Option<Lsn>) -> String {
    match confirmed {
        Some(confirmed) => format!("rows that committed after {confirmed} may be unpublished"),
        None => "nothing recorded how far it had been read".to_owned(),
    }
}

/// Whether a connection beside the stream, recreated, leads to the log that is streamed: an address may lead to a promoted
/// server while the stream is still the old one's, or to the same one with an older disk. What was read there must not be
/// recorded here: rows of this history that nobody read would count as confirmed. `told`: the furthest position that the
/// stream has led to; `recorded` and `found`: what the checkpoint held, and what it holds.
///
/// A standby, whose timeline is not told, passes: it refuses to be written to, and says so itself.
pub fn is_streamed_log(
    streamed: &DatabaseIdentity,
    now: &DatabaseIdentity,
    told: Lsn,
    recorded: Lsn,
    found: Option<Lsn>,
) -> bool {
    let same = now.same_database(streamed) && now.timeline == streamed.timeline;
    let whole = now.flush_lsn >= told && found.is_none_or(|found| found >= recorded);
    now.same_database(streamed) && now.timeline.is_none() || same && whole
}

#[cfg(test)]
mod tests;
