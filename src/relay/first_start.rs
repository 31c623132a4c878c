//! Decides what becomes of the rows from before the slot, when an outbox is about to stream for the first time. The relay
//! publishes them if evidently nothing else has. Otherwise, it publishes nothing until an operator has decided.

use tokio::time::Instant;

use crate::config::Outbox;
use crate::database::state::first_start::{self, UnstartedSlot};
use crate::database::state::other_outboxes::OtherOutboxes;
use crate::database::state::{pre_slot_rows, table_list};
use crate::diagnosis::Diagnosis;
use crate::features::predecessor::continuity::{self, TopicContents};
use crate::features::predecessor::poller::{MarkProbe, TAKE_OVER};
use crate::features::recovery::pre_slot_rows::{COUNTED_MAX, PreSlotRows};
use crate::features::recovery::{new_tables, pre_slot_rows as search};
use crate::postgres::{Client, QueryError, query};

/// A refusal is repeated without another search for this multiple of the time that the search took.
const SEARCH_PAUSE_FACTOR: u32 = 10;

/// What the first relay does about the unmarked rows from before the slot.
pub(crate) enum Verdict {
    NoRows,
    Publish(Vec<PreSlotRows>),
    /// The rows are published if their topics are empty, but Kafka did not answer for this reason.
    TopicsUnknown(Vec<PreSlotRows>, String),
    Undecided(Vec<PreSlotRows>, Diagnosis),
}

/// Examines the tables and the topics of `slots`, which belong to `outbox`. This changes nothing.
pub(crate) async fn judge(client: &Client, outbox: &Outbox, slots: &[UnstartedSlot]) -> Result<Verdict, QueryError> {
    let found = search::find(client, slots, &new_tables::of_outbox(client, outbox).await?).await?;
    if found.is_empty() {
        return Ok(Verdict::NoRows);
    }
    let reason = match doubt(client, &found).await? {
        Some(reason) => reason,
        None => {
            let tables = Vec::from_iter(found.iter().map(|rows| &rows.inspected.table));
            match continuity::topic_contents(client, outbox, &tables).await {
                TopicContents::Empty => return Ok(Verdict::Publish(found)),
                TopicContents::Unknown(why) => return Ok(Verdict::TopicsUnknown(found, why)),
                TopicContents::HasRecords(topic) => doubted(&found, &format!("topic {topic} has records")),
            }
        }
    };
    let others = OtherOutboxes::read(client, outbox).await?;
    let has_checkpoint = slots.iter().all(|slot| slot.checkpoint.is_some());
    let mut remedy = TAKE_OVER.to_owned();
    if !has_polling_relay(client, outbox, &found).await {
        remedy = choices(&found, has_checkpoint);
    }
    let why = undecided(reason, remedy, &others.sharing_a_table());
    Ok(Verdict::Undecided(found, why))
}

/// Returns why the tables alone forbid publishing the rows unasked.
async fn doubt(client: &Client, found: &[PreSlotRows]) -> Result<Option<String>, QueryError> {
    for rows in found {
        if let Err(why) = &rows.count {
            let table = rows.inspected.facts.sql();
            return Ok(Some(format!("{table} may have unpublished rows that are older than the slot, but {why}")));
        }
    }
    for rows in found {
        if let Some(why) = rows.history(client).await? {
            return Ok(Some(doubted(found, why)));
        }
    }
    Ok(None)
}

fn doubted(found: &[PreSlotRows], why: &str) -> String {
    format!("{}, and another relay may have published them, because {why}", describe(found))
}

/// Says how many rows were found, and where.
pub(crate) fn describe(found: &[PreSlotRows]) -> String {
    let mut names = Vec::from_iter(found.iter().map(|rows| rows.inspected.facts.sql()));
    names.dedup();
    let counts = Vec::from_iter(found.iter().map(|rows| *rows.count.as_ref().unwrap_or(&COUNTED_MAX)));
    let count = match counts.iter().sum::<u64>() {
        _ if found.iter().any(|rows| rows.count.is_err()) => "any unmarked rows".to_owned(),
        1 => "1 unmarked row".to_owned(),
        sum if counts.contains(&COUNTED_MAX) => format!("at least {sum} unmarked rows"),
        sum => format!("{sum} unmarked rows"),
    };
    format!("the slot does not send {count} of {} from before its creation", table_list::some_of(&names))
}

/// Returns whether the marks show a polling relay that `walpost take-over` can replace.
async fn has_polling_relay(client: &Client, outbox: &Outbox, found: &[PreSlotRows]) -> bool {
    if outbox.messages.prefix.is_some() || !found.iter().all(PreSlotRows::has_mark) {
        return false;
    }
    for rows in found {
        if let Some(mut probe) = MarkProbe::of(&rows.inspected.table, &rows.inspected.facts)
            && probe.look(client).await == Some(true)
        {
            return true;
        }
    }
    false
}

/// Returns the remedy if it is unknown whether another relay exists.
fn choices(found: &[PreSlotRows], has_checkpoint: bool) -> String {
    let setup = if has_checkpoint { "" } else { "`walpost setup` and " };
    let mut remedy = format!(
        "if another relay publishes the table, replace it with `walpost take-over`. If none does, publish the rows with \
         {setup}`walpost backfill --where-unpublished`"
    );
    if found.iter().any(needs_permission) {
        remedy += " after `walpost run` has asked for this decision";
    }
    if found.iter().any(|rows| !rows.has_mark()) {
        remedy += " (without a column that marks the published rows, it sends all of them)";
    }
    remedy + ", or start without them after `walpost setup --accept-gap`"
}

fn undecided(mut reason: String, mut remedy: String, other_slots: &[&str]) -> Diagnosis {
    for slot in other_slots {
        reason += &format!(". The table is also served by slot {slot} of this database");
    }
    if let [slot] = other_slots {
        remedy = format!("if this relay was renamed, set postgres.slot to {slot} again. Otherwise, {remedy}");
    }
    Diagnosis::new(reason, remedy)
}

/// The next step of a relay.
pub(crate) enum FirstStart {
    Stream,
    /// The rows of the [`new_tables`] must be published first.
    PublishFirstRows,
    Retry(Diagnosis),
    /// An operator must decide.
    Refuse(Diagnosis),
}

/// Keeps a relay from its first stream until the rows from before the slot are settled.
#[derive(Default)]
pub(crate) struct FirstStartGate {
    /// The last refusal, and the time until which it holds. A waiting relay must not scan a large table continually.
    refusal: Option<(Instant, Diagnosis)>,
}

impl FirstStartGate {
    /// Decides for all slots of `outbox`, which must not be a shard, and stores the decision.
    pub(crate) async fn check(
        &mut self,
        client: &Client,
        outbox: &Outbox,
        kafka_cluster: Option<&str>,
    ) -> Result<FirstStart, QueryError> {
        let slots = first_start::unstarted_slots(client, outbox).await?;
        if slots.is_empty() {
            return Ok(FirstStart::Stream);
        }
        if let Some(why) = OtherOutboxes::read(client, outbox).await?.renamed_slot(client, kafka_cluster).await? {
            return Ok(FirstStart::Refuse(why));
        }
        let began = Instant::now();
        if let Some((until, why)) = &self.refusal
            && began < *until
        {
            return Ok(FirstStart::Refuse(why.clone()));
        }
        match judge(client, outbox, &slots).await? {
            Verdict::NoRows => {}
            Verdict::Publish(found) => note_as_new(client, outbox, &found).await?,
            Verdict::TopicsUnknown(found, why) => {
                let reason = format!("{}, and walpost could not check their topics: {why}", describe(&found));
                let remedy = "walpost retries automatically; `walpost doctor` checks the brokers";
                return Ok(FirstStart::Retry(Diagnosis::new(reason, remedy)));
            }
            Verdict::Undecided(found, why) => {
                allow_backfill(client, &found).await?;
                self.refusal = Some((Instant::now() + began.elapsed() * SEARCH_PAUSE_FACTOR, why.clone()));
                return Ok(FirstStart::Refuse(why));
            }
        }
        table_list::decide(client, outbox).await?;
        let has_new_tables = !new_tables::of_outbox(client, outbox).await?.is_empty();
        Ok(if has_new_tables { FirstStart::PublishFirstRows } else { FirstStart::Stream })
    }
}

/// The notes outlast an interruption, after which the topics are no longer empty.
async fn note_as_new(client: &Client, outbox: &Outbox, found: &[PreSlotRows]) -> Result<(), QueryError> {
    let notes = query::write(client, "walpost.table_lists");
    let transaction = notes.begin("").await?;
    for rows in found {
        new_tables::note(client, outbox, &rows.inspected.facts).await?;
    }
    for rows in found {
        if let Some((lsn, before_slot)) = &rows.at_creation {
            new_tables::add_slot(client, rows.inspected.facts.oid, *lsn, before_slot).await?;
        }
    }
    notes.commit(transaction).await
}

/// A backfill reads a table without a mark only after a relay has asked for a decision about it. Until then, the
/// settings more probably lack the mark of a polling relay, whose whole history would be published again.
fn needs_permission(rows: &PreSlotRows) -> bool {
    !rows.has_mark() && !pre_slot_rows::has_no_history(&rows.inspected.table, &rows.inspected.facts)
}

async fn allow_backfill(client: &Client, found: &[PreSlotRows]) -> Result<(), QueryError> {
    for rows in found.iter().filter(|rows| needs_permission(rows)) {
        table_list::add_undecided(client, &rows.inspected.table, rows.inspected.facts.oid).await?;
    }
    Ok(())
}
