//! Accepts the configured tables that a user has added to the publication. The stream lacks the rows that were inserted
//! before such an entry, or that a relay has skipped while the settings did not select the table. The table therefore
//! gets a gap, unless it cannot have such rows.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::config::{Outbox, Settings};
use crate::database::catalog::members::{self, MemberChange};
use crate::database::catalog::{self, InspectedTable, TableFacts, columns, row_filter, slot};
use crate::database::encoding;
use crate::database::state::definition::{self, DefinitionWriter};
use crate::database::state::table_list::{self, RowRange, Watches, some_of};
use crate::database::state::{checkpoint, interval, leader};
use crate::parking::gaps;
use crate::postgres::{Client, QueryError, query};

/// The relay's control connection must not wait for a migration.
const QUICK: &str = "SET LOCAL row_security = off; SET LOCAL lock_timeout = '100ms'";

/// A running relay compares the publication with its checkpoint several times within this period.
const RELAY_NOTICES_WITHIN: Duration = Duration::from_secs(8);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// The process that accepts the tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acceptor {
    Relay,
    Command,
}

/// Does what [`accept`] does in a process that does not hold the slot. It leaves the tables to a relay that does,
/// because that relay would not notice them any more, and its settings may not select them.
pub(crate) async fn accept_unless_streaming(
    client: &Client,
    version: u32,
    outbox: &Outbox,
    acceptor: Acceptor,
) -> Result<(), QueryError> {
    if !encoding::is_set_up(client).await? {
        return Ok(());
    }
    let name = &outbox.postgres.slot;
    let is_in_use = async || -> Result<bool, QueryError> {
        Ok(slot::facts(client, name).await?.is_some_and(|slot| slot.active)
            || leader::is_slot_reserved(client, name).await.unwrap_or(false))
    };
    let (deadline, mut was_in_use) = (Instant::now() + RELAY_NOTICES_WITHIN, false);
    while let Some((first, change)) = compare(client, version, outbox).await?.filter(|it| !it.1.added().is_empty()) {
        let (is_in_use, is_late) = (is_in_use().await?, Instant::now() >= deadline);
        was_in_use |= is_in_use;
        // A relay releases the slot to accept a table. Only another relay can continue in its place.
        if !is_in_use && (!was_in_use || is_late || acceptor == Acceptor::Relay) {
            return accept_change(client, version, outbox, &first, &change, &[]).await.map(drop);
        }
        if is_late {
            break;
        }
        sleep(POLL_EVERY).await;
    }
    Ok(())
}

/// Returns the first table and the change of the publication, if the outbox can gain tables.
async fn compare(
    client: &Client,
    version: u32,
    outbox: &Outbox,
) -> Result<Option<(TableFacts, MemberChange)>, QueryError> {
    if outbox.is_development || !outbox.kind().tables_can_change() {
        return Ok(None);
    }
    let first = catalog::recorded_table(client, outbox).await?;
    Ok(members::compare(client, version, outbox, &first).await?.map(|change| (first, change)))
}

/// Updates the checkpoint for the added tables, and for those that the settings have named late. Returns false if there
/// are none, or if the publication has also changed in a way that can have cost rows. The caller must hold the slot.
pub(crate) async fn accept(client: &Client, version: u32, outbox: &Outbox) -> Result<bool, QueryError> {
    let Some((first, change)) = compare(client, version, outbox).await? else { return Ok(false) };
    accept_change(client, version, outbox, &first, &change, &change.named_late()).await
}

async fn accept_change(
    client: &Client,
    version: u32,
    outbox: &Outbox,
    first: &TableFacts,
    change: &MemberChange,
    named_late: &[u32],
) -> Result<bool, QueryError> {
    let added = [&change.added(), named_late].concat();
    if added.is_empty() {
        return Ok(false);
    }
    let outbox = &definition::refresh(client, outbox).await?.unwrap_or_else(|| outbox.clone());
    let tables = catalog::inspect_tables(client, version, outbox.tables_where(|it| added.contains(&it.oid))).await?;
    let mut suits = tables.len() == added.len();
    let mut missed = Vec::new();
    for inspected in &tables {
        let was_skipped = named_late.contains(&inspected.facts.oid);
        suits &= was_skipped || is_suitable(client, inspected).await?;
        missed.push(missed_rows(client, inspected, was_skipped).await?);
    }
    let slot = &outbox.postgres.slot;
    // A stranger already has a gap.
    let open_gaps = gaps::list(client, slot).await?;

    let checkpoint = query::checkpoint(client, "write");
    let transaction = checkpoint.begin("").await?;
    let Some(confirmed) = checkpoint.first(statement!(joining, lock_checkpoint), &[slot, &&*change.recorded]).await?
    else {
        // Another process may have accepted the tables.
        return Ok(members::harmless_change(client, version, outbox, first, &[]).await?.is_some());
    };
    if !suits {
        return Ok(false);
    }
    if !table_list::follow(client, version, outbox, first, &added).await? {
        drop(transaction);
        let now = members::compare(client, version, outbox, first).await?;
        let Some(now) = now.filter(|now| now.current != change.current) else { return Ok(false) };
        return Box::pin(accept_change(client, version, outbox, first, &now, named_late)).await;
    }
    let mut may_have_had_writers = false;
    for (InspectedTable { table, facts, .. }, rows) in tables.iter().zip(missed) {
        may_have_had_writers |= !was_created_with_entry(client, table, facts).await?;
        definition::store(client, table, facts, DefinitionWriter::Join).await?;
        if open_gaps.iter().any(|gap| gap.details.table_oid == facts.oid) {
            continue;
        }
        if let Some(rows) = rows {
            // If the table was served earlier, its interval says nothing about the rows since then.
            interval::end(client, outbox.postgres.outbox_name(), Some(facts.oid)).await?;
            gaps::open(client, table, facts, rows, confirmed).await?;
        } else if let Ok(mapping) = columns::mapping(table, facts) {
            interval::begin_with_all_rows(client, table, facts, &mapping).await?;
        }
    }
    let names = some_of(&Vec::from_iter(tables.iter().map(|inspected| inspected.facts.sql())));
    if may_have_had_writers && catalog::keeps_outdated_publications(version) {
        let reason =
            format!("this version of Postgres can omit the rows of {names} after it was added to the publication");
        checkpoint::request_recovery(client, outbox, &reason).await?;
    }
    checkpoint.commit(transaction).await?;
    tracing::info!("walpost now serves {names}, which another session has added to the publication");
    Ok(true)
}

async fn was_created_with_entry(client: &Client, settings: &Settings, table: &TableFacts) -> Result<bool, QueryError> {
    let params: query::Params<'_> = &[&settings.postgres.publication, &table.oid];
    query::read(client, "the publication").one(statement!(joining, was_created_with_entry), params).await
}

/// A table that was served before may hold a restored history, so it needs an operator.
async fn is_suitable(client: &Client, inspected: &InspectedTable) -> Result<bool, QueryError> {
    let Some(publication) = inspected.publication.as_ref().filter(|_| inspected.problem().is_none()) else {
        return Ok(false);
    };
    Ok(!definition::was_served(client, &inspected.table).await?
        && row_filter::mismatch(client, &inspected.table, &inspected.facts, publication).await?.is_none())
}

/// Returns `None` if the stream has every row that the table will ever hold.
async fn missed_rows(
    client: &Client,
    inspected: &InspectedTable,
    was_skipped: bool,
) -> Result<Option<RowRange>, QueryError> {
    let InspectedTable { table, facts, .. } = inspected;
    let watches = Watches::read(client, table).await?;
    let since = watches.of(table.entry_name());
    if was_skipped {
        let entered = watches.entry_of(client, table, facts.oid).await?;
        return Ok(Some(RowRange::WrittenSince(entered.min(since.transaction))));
    }
    let name = facts.sql();
    let is_empty = format!("SELECT NOT EXISTS (SELECT FROM {name})");
    if was_created_with_entry(client, table, facts).await?
        && query::read(client, &name).one_with(QUICK, &is_empty, &[]).await.unwrap_or(false)
    {
        return Ok(None);
    }
    let is_new = watches.is_new(client, facts, since).await?;
    Ok(Some(match is_new {
        true => RowRange::Since(since.time),
        false if table.is_pattern_match() => RowRange::None,
        false => RowRange::WrittenSince(since.transaction),
    }))
}
