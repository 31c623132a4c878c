//! Accepts the tables that a user has added to the publication. The stream lacks the rows that were inserted before
//! such an entry, so the table gets a gap unless it cannot have any. A table that the settings do not select always
//! gets one: see `store::strangers`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::catalog::{self, InspectedTable, TableFacts, columns, members, row_filter, slot};
use crate::config::{Outbox, TableState};
use crate::postgres::{Client, QueryError, query};
use crate::store::definition::{self, DefinitionWriter};
use crate::store::gaps::{self, MissedRows};
use crate::store::table_list::{self, ExistingRows, Watches, some_of};
use crate::store::{interval, leader, strangers};

/// The relay's control connection must not wait for a migration.
const QUICK: &str = "SET LOCAL row_security = off; SET LOCAL lock_timeout = '100ms'";

/// A running relay compares the publication with its checkpoint several times within this period.
const RELAY_NOTICES_WITHIN: Duration = Duration::from_secs(8);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// The process that accepts the tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acceptor {
    Relay,
    /// A command accepts no strangers, because it may have been given other settings than the relay by mistake.
    Command,
}

/// Does what [`accept`] does in a process that does not hold the slot. It leaves the tables to a relay that does,
/// because that relay would not notice them any more, and its settings may not select them.
pub(crate) async fn accept_unless_streaming(
    client: &Client,
    version: u32,
    config: &Outbox,
    acceptor: Acceptor,
) -> Result<(), QueryError> {
    let name = &config.postgres.slot;
    let is_in_use = async || -> Result<bool, QueryError> {
        Ok(slot::facts(client, name).await?.is_some_and(|slot| slot.active)
            || leader::is_slot_reserved(client, name).await.unwrap_or(false))
    };
    let (deadline, mut was_in_use) = (Instant::now() + RELAY_NOTICES_WITHIN, false);
    while added(client, version, config).await?.is_some() {
        let (is_in_use, is_late) = (is_in_use().await?, Instant::now() >= deadline);
        was_in_use |= is_in_use;
        // A relay releases the slot to accept a table. Only another relay can continue in its place.
        if !is_in_use && (!was_in_use || is_late || acceptor == Acceptor::Relay) {
            return accept(client, version, config, acceptor).await.map(drop);
        }
        if is_late {
            break;
        }
        sleep(POLL_EVERY).await;
    }
    Ok(())
}

/// Returns the first table and the change of the publication, if it has gained tables and gaps can be opened.
async fn added(
    client: &Client,
    version: u32,
    config: &Outbox,
) -> Result<Option<(TableFacts, members::MemberChange)>, QueryError> {
    if config.is_development || config.postgres.sharded_slot.is_some() || !gaps::are_available(client).await? {
        return Ok(None);
    }
    let first = catalog::recorded_table(client, config).await?;
    let change = members::compare(client, version, config, &first).await?;
    Ok(change.filter(|change| !change.added().is_empty()).map(|change| (first, change)))
}

/// Updates the checkpoint for the added tables. Returns false if there are none, or if the publication has also changed
/// in a way that can have cost rows. The caller must hold the slot, unless nobody does.
pub(crate) async fn accept(
    client: &Client,
    version: u32,
    config: &Outbox,
    acceptor: Acceptor,
) -> Result<bool, QueryError> {
    let Some((first, change)) = added(client, version, config).await? else { return Ok(false) };
    let added = change.added();
    let mut config = config.clone();
    if config.kind().tables_can_change() {
        config = definition::refresh(client, &config).await?.unwrap_or(config);
    }
    let held = match acceptor {
        Acceptor::Relay => tables_to_hold(client, version, &config, &first, &added).await?,
        Acceptor::Command => Vec::new(),
    };
    let mut list = config.list.clone();
    Arc::make_mut(&mut list.held).extend(held.iter().map(|(table, _)| (table.oid, table.table_name())));
    let config = &config.with_list(list);
    let tables = config.tables_where(|table| table.state == TableState::Served && added.contains(&table.oid));
    let tables = catalog::inspect_tables(client, version, tables).await?;
    let mut missed = Vec::new();
    for table in &tables {
        missed.push(missed_rows(client, table).await?);
    }
    let suits = tables.len() + held.len() == added.len() && are_suitable(client, &tables).await?;

    let checkpoint = query::checkpoint(client, "write");
    let transaction = checkpoint.begin("").await?;
    let params: query::Params<'_> = &[&config.postgres.slot, &&*change.recorded];
    let Some(confirmed) = checkpoint.first(statement!(joining, lock_checkpoint), params).await? else {
        // Another process may have accepted the tables.
        return Ok(members::harmless_change(client, version, config, &first, &[]).await?.is_some());
    };
    if !suits {
        return Ok(false);
    }
    if !table_list::follow(client, version, config, &first, &added).await? {
        drop(transaction);
        let has_more =
            members::compare(client, version, config, &first).await?.is_some_and(|now| now.current != change.current);
        return Ok(has_more && Box::pin(accept(client, version, config, acceptor)).await?);
    }
    for (InspectedTable { config, facts, .. }, rows) in tables.iter().zip(missed) {
        definition::store(client, config, facts, DefinitionWriter::Join).await?;
        if let Some(rows) = rows {
            gaps::open(client, config, facts, MissedRows::Existing(rows), confirmed, None).await?;
        } else if let Ok(mapping) = columns::mapping(config, facts) {
            interval::begin_with_all_rows(client, config, facts, &mapping).await?;
        }
    }
    for (table, rows) in &held {
        gaps::open_for_stranger(client, config, table, *rows, confirmed).await?;
    }
    checkpoint.commit(transaction).await?;
    let names = Vec::from_iter(tables.iter().map(|table| table.facts.sql()));
    if !names.is_empty() {
        tracing::info!("walpost now serves {}, which another session has added to the publication", some_of(&names));
    }
    Ok(true)
}

/// Returns the added tables that the settings do not select and whose rows can be held, each with those of its existing
/// rows that are new.
async fn tables_to_hold(
    client: &Client,
    version: u32,
    config: &Outbox,
    first: &TableFacts,
    added: &[u32],
) -> Result<Vec<(TableFacts, ExistingRows)>, QueryError> {
    let others = Vec::from_iter(added.iter().copied().filter(|oid| config.list.with_oid(*oid).is_none()));
    if others.is_empty() {
        return Ok(Vec::new());
    }
    if !config.kind().tables_can_change() {
        let publication = catalog::publication_of(client, version, config, Some(first)).await?;
        if publication.is_none_or(|publication| publication.sharing_problem(first).is_some()) {
            return Ok(Vec::new());
        }
    }
    let watches = Watches::read(client, config).await?;
    let since = watches.last_run.unwrap_or(watches.now);
    let mut held = Vec::new();
    for table in catalog::tables_with_oids(client, &others).await? {
        if strangers::can_be_held(client, config, table.oid).await? {
            let rows = match watches.is_new(client, &table, since).await? {
                true => ExistingRows::Since(since.time),
                false => ExistingRows::WrittenSince(since.transaction),
            };
            held.push((table, rows));
        }
    }
    Ok(held)
}

/// A table that was served before may hold a restored history, so it needs an operator.
async fn are_suitable(client: &Client, tables: &[InspectedTable]) -> Result<bool, QueryError> {
    for table in tables {
        let Some(publication) = table.publication.as_ref().filter(|_| table.problem().is_none()) else {
            return Ok(false);
        };
        if definition::was_served(client, &table.config).await?
            || row_filter::mismatch(client, &table.config, &table.facts, publication).await?.is_some()
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns `None` if the stream has every row that the table will ever hold.
async fn missed_rows(client: &Client, table: &InspectedTable) -> Result<Option<ExistingRows>, QueryError> {
    let InspectedTable { config, facts, .. } = table;
    let name = facts.sql();
    let reader = query::read(client, &name);
    let is_empty = format!("SELECT NOT EXISTS (SELECT FROM {name})");
    if reader.one(statement!(joining, was_created_with_entry), &[&config.postgres.publication, &facts.oid]).await?
        && reader.one_with(QUICK, &is_empty, &[]).await.unwrap_or(false)
    {
        return Ok(None);
    }
    let watches = Watches::read(client, config).await?;
    let since = watches.of(config.entry_name());
    let is_new = watches.is_new(client, facts, since).await?;
    Ok(Some(match is_new {
        true => ExistingRows::Since(since.time),
        false if config.is_pattern_match() => ExistingRows::None,
        false => ExistingRows::WrittenSince(since.transaction),
    }))
}
