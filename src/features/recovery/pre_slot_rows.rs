//! Searches the tables of an outbox that has yet to start for unmarked rows that its slots will never send.

use crate::database::catalog::{self, InspectedTable, TableFacts, columns};
use crate::database::rows::creation_time::created_at;
use crate::database::state::first_start::UnstartedSlot;
use crate::database::state::interval;
use crate::database::state::pre_slot_rows::{self, SlotCreationSnapshot};
use crate::database::state::table_list::RowRange;
use crate::diagnosis::ErrorChainText as _;
use crate::features::joining::LOADED_AFTER_SECONDS;
use crate::features::recovery::new_tables::{NewTable, RowsBeforeSlot};
use crate::message::outbox::Mapping;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;
use crate::units::Lsn;

/// No search counts more rows than this.
pub(crate) const COUNTED_MAX: u64 = 10_000;
/// A row that a policy hides must not be overlooked.
const BOUNDED: &str = "SET LOCAL statement_timeout = '5s'; SET LOCAL row_security = off";
const QUERY_CANCELED: &str = "57014";
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// A table that has unmarked rows from before one slot, or may have them.
pub(crate) struct PreSlotRows {
    pub inspected: InspectedTable,
    /// The number of these rows, or the reason why the table could not be searched.
    pub count: Result<u64, String>,
    /// The position at which the slot begins, with all rows that the table had then.
    pub at_creation: Option<(Lsn, RowsBeforeSlot)>,
    mapping: Mapping,
}

/// Counts the rows that `snapshot` sees. Returns `None` if they are too many, or cannot be read.
pub(crate) async fn count_all(client: &Client, facts: &TableFacts, snapshot: &SlotCreationSnapshot) -> Option<u64> {
    count(client, facts, &snapshot.condition(), COUNTED_MAX).await.ok().filter(|rows| *rows < COUNTED_MAX)
}

/// Searches the tables of `slots`, except for the `new` ones, whose rows a relay publishes in any case.
pub(crate) async fn find(
    client: &Client,
    slots: &[UnstartedSlot],
    new: &[NewTable],
) -> Result<Vec<PreSlotRows>, QueryError> {
    let version = catalog::server_version(client).await?;
    let mut found = Vec::new();
    for slot in slots {
        let mut tables = catalog::inspect_tables(client, version, slot.outbox.tables()).await?;
        tables.retain(|inspected| new.iter().all(|new| new.oid != inspected.facts.oid));
        let snapshots = query::pipelined(&tables, |inspected| snapshot(client, slot, &inspected.facts)).await;
        for (inspected, snapshot) in tables.into_iter().zip(snapshots) {
            let Some(snapshot) = snapshot? else { continue };
            let Some(rows) = of_table(client, slot, inspected, snapshot).await? else { continue };
            let is_unreadable = rows.count.is_err();
            found.push(rows);
            // An operator must decide anyway, so the other tables are spared their scans.
            if is_unreadable {
                return Ok(found);
            }
        }
    }
    Ok(found)
}

/// Returns the snapshot that sees a table's rows from before the slot.
async fn snapshot(
    client: &Client,
    slot: &UnstartedSlot,
    facts: &TableFacts,
) -> Result<Option<SlotCreationSnapshot>, QueryError> {
    let postgres = &slot.outbox.postgres;
    match (&slot.checkpoint, &postgres.sharded_slot) {
        (None, _) => SlotCreationSnapshot::of_existing_slot(client, postgres).await,
        (Some(_), None) => pre_slot_rows::read(client, &postgres.slot, facts.oid).await,
        (Some(_), Some(_)) => Ok(slot.note.snapshot.clone().map(SlotCreationSnapshot::of)),
    }
}

async fn of_table(
    client: &Client,
    slot: &UnstartedSlot,
    inspected: InspectedTable,
    snapshot: SlotCreationSnapshot,
) -> Result<Option<PreSlotRows>, QueryError> {
    let InspectedTable { table, facts, .. } = &inspected;
    let Ok(mapping) = columns::mapping(table, facts) else { return Ok(None) };
    let of_creation = slot.note.snapshot.clone().map(SlotCreationSnapshot::of);
    let mut is_earlier = snapshot.condition();
    let mut at_creation = None;
    if of_creation.as_ref() == Some(&snapshot) {
        let Some(&counted) = slot.note.rows.get(&facts.oid) else { return Ok(None) };
        // An UPDATE hides a row from the snapshot. Its id still shows its age, or else the number of the others does.
        let interval = interval::read(client, table, facts, &mapping).await?;
        if let Some(interval) = interval {
            is_earlier = format!("({is_earlier}) OR NOT ({})", interval.contains);
        } else if let Some(rows) = counted {
            is_earlier = format!("({is_earlier}) OR ({}) < {rows}", count_statement(facts, &is_earlier, rows));
        }
        if let (Some(count), Some(checkpoint)) = (counted, &slot.checkpoint) {
            at_creation = Some((checkpoint.confirmed_lsn, RowsBeforeSlot { snapshot: snapshot.into_text(), count }));
        }
    }
    let is_unmarked = RowRange::Unmarked.conditions(table, facts, &mapping).is_unpublished;
    let is_left = format!("({is_unmarked}) AND ({}) AND ({is_earlier})", inspected.row_filter().unwrap_or("true"));
    let count = match count(client, facts, &is_left, COUNTED_MAX).await {
        Ok(0) => return Ok(None),
        Ok(rows) => Ok(rows),
        Err(error) => Err(obstacle(error)?),
    };
    Ok(Some(PreSlotRows { inspected, count, at_creation, mapping }))
}

impl PreSlotRows {
    pub(crate) fn has_mark(&self) -> bool {
        self.mapping.mark().is_some()
    }

    /// Returns why the table does not look like a new one, whose rows are all unmarked and recent.
    pub(crate) async fn history(&self, client: &Client) -> Result<Option<&'static str>, QueryError> {
        let InspectedTable { table, facts, .. } = &self.inspected;
        let Some(created_at) = created_at(facts, &self.mapping) else {
            return Ok(Some("no column shows their age"));
        };
        let is_unmarked = RowRange::Unmarked.conditions(table, facts, &self.mapping).is_unpublished;
        let is_old = format!("{created_at} < now() - interval '{LOADED_AFTER_SECONDS} s'");
        let filter = self.inspected.row_filter().unwrap_or("true");
        let is_history = format!("({filter}) AND (({is_unmarked}) IS NOT TRUE OR {is_old})");
        Ok(match count(client, facts, &is_history, 1).await {
            Ok(0) => None,
            Ok(_) => Some("the table has rows that are marked or more than a day old"),
            Err(error) => obstacle(error).map(|_| Some("the table is too large to be a new one"))?,
        })
    }
}

/// Describes a failure that another attempt would repeat, and returns any other.
fn obstacle(error: QueryError) -> Result<String, QueryError> {
    match error.sqlstate() {
        Some(QUERY_CANCELED) => Ok("the search took too long".to_owned()),
        Some(INSUFFICIENT_PRIVILEGE) => Ok(error.text()),
        _ => Err(error),
    }
}

fn count_statement(facts: &TableFacts, condition: &str, limit: u64) -> String {
    let words = [("outbox_messages", &*facts.sql()), ("is_counted", condition), ("row_limit", &limit.to_string())];
    fill(statement!(pre_slot_rows, count), &words)
}

async fn count(client: &Client, facts: &TableFacts, condition: &str, limit: u64) -> Result<u64, QueryError> {
    let name = facts.sql();
    let table = query::read(client, &name);
    if !table.one_with::<bool>(BOUNDED, statement!(pre_slot_rows, has_pages), &[&facts.oid]).await? {
        return Ok(0);
    }
    Ok(table.one_with::<i64>(BOUNDED, &count_statement(facts, condition, limit), &[]).await?.unsigned_abs())
}
