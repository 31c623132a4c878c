//! `walpost.table_lists` stores what a relay must remember to tell a new table from an older one, and a dropped table
//! from a change that has cost rows.

use std::collections::BTreeMap;

use futures_util::future::join;
use serde::{Deserialize, Serialize};

use super::checkpoint;
use super::pre_slot_rows::{self, SlotCreationSnapshot};
use crate::config::{Outbox, Settings, TableEntry, TableState};
use crate::database::catalog::{TableFacts, members};
use crate::database::encoding;
use crate::database::encoding::tables::{ANNOUNCED, NO_TABLES};
use crate::diagnosis::Diagnosis;
use crate::postgres::query::{self, Params};
use crate::postgres::{Client, QueryError};
use crate::units::counted;

const WHAT: &str = "walpost.table_lists";
/// After this time, an entry that no leader has adopted counts as abandoned.
const ANNOUNCEMENT_SECONDS: i64 = 7 * 86_400;
/// The catalog's 32-bit transaction ids are trusted up to this age.
const RECENT: i64 = 1_000_000_000;

/// A moment at which walpost knew all tables of a name or a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moment {
    /// A table that this or a later transaction has created is new.
    pub transaction: i64,
    /// The latest Unix time at which no table was waiting to join.
    pub time: i64,
}

/// The rows that are published from a table instead of its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RowRange {
    None,
    /// The unmarked rows, except those that are much older than this Unix time, at which the table did not exist.
    Since(i64),
    /// The unmarked rows that this or a later transaction has written.
    WrittenSince(i64),
    Unmarked,
    All,
    /// The rows that a lost slot may have missed, because this or a later transaction has written them.
    AtRisk(u64),
}

/// The moments after which the tables of each entry are new.
#[derive(Debug)]
pub(crate) struct Watches {
    stored: BTreeMap<String, Moment>,
    /// The keys that were read, including those of abandoned announcements.
    keys: Vec<String>,
    /// The moment for an entry that has been added to the settings, or `None` if the slot has no checkpoint.
    pub last_run: Option<Moment>,
    pub now: Moment,
    next_transaction: i64,
}

impl Watches {
    pub(crate) async fn read(client: &Client, settings: &Settings) -> Result<Watches, QueryError> {
        let table = query::read(client, WHAT);
        let params: query::Params<'_> = &[&settings.postgres.publication];
        let (now, is_set_up) = join(table.one(statement!(table_list, now), params), encoding::is_set_up(client)).await;
        let (transaction, next_transaction, time, publication): (_, _, _, Option<u32>) = now?;
        let mut watches = Watches {
            stored: BTreeMap::new(),
            keys: Vec::new(),
            last_run: None,
            now: Moment { transaction, time },
            next_transaction,
        };
        if is_set_up? {
            let stored: Option<_> =
                table.json(statement!(table_list, read_watches), &[&settings.postgres.outbox_name()]).await?;
            watches.stored = stored.unwrap_or_default();
            watches.keys = watches.stored.keys().cloned().collect();
            let is_current =
                |it: &Moment| time - it.time < ANNOUNCEMENT_SECONDS && transaction - it.transaction < RECENT;
            watches.stored.retain(|key, moment| !key.starts_with(ANNOUNCED) || is_current(moment));
        }
        let checkpoint = match checkpoint::read(client, &settings.postgres.slot).await {
            Err(error) if error.is_absent() || matches!(error, QueryError::Unversioned | QueryError::TooNew { .. }) => {
                None
            }
            checkpoint => checkpoint?,
        };
        // The first horizon comes from the oldest slot of the server, and can precede walpost's own setup.
        let earliest = publication.and_then(|id| watches.widened(id)).unwrap_or(0);
        watches.last_run = checkpoint.map(|checkpoint| Moment {
            transaction: checkpoint.horizon.map_or(transaction, u64::cast_signed).max(earliest),
            time: time - checkpoint.age_seconds as i64,
        });
        Ok(watches)
    }

    /// Returns the 64-bit form of a recent transaction that had committed when the watches were read.
    fn widened(&self, id: u32) -> Option<i64> {
        let age = (self.next_transaction - i64::from(id)).rem_euclid(1 << 32);
        (age < RECENT).then_some(self.next_transaction - age)
    }

    pub(crate) fn is_after(&self, created_by: Option<u32>, moment: Moment) -> bool {
        created_by.and_then(|id| self.widened(id)).is_some_and(|id| id >= moment.transaction)
    }

    /// Returns whether a table that was found before the watches were read did not exist at `moment`.
    pub(crate) async fn is_new(&self, client: &Client, table: &TableFacts, moment: Moment) -> Result<bool, QueryError> {
        let created_by =
            query::read(client, "the table").first(statement!(table_list, created_by), &[&table.oid]).await?;
        Ok(self.is_after(created_by, moment))
    }

    /// Returns the transaction that has added a table to the publication, or the oldest comparable one.
    pub(crate) async fn entry_of(&self, client: &Client, settings: &Settings, oid: u32) -> Result<i64, QueryError> {
        let params: Params<'_> = &[&settings.postgres.publication, &oid];
        let id = query::read(client, "the publication").first(statement!(table_list, entered_by), params).await?;
        Ok(id.and_then(|id| self.widened(id)).unwrap_or((self.next_transaction - RECENT).max(0)))
    }

    fn stored_for(&self, entry: &str) -> Option<Moment> {
        let stored = self.stored.get(entry).or_else(|| self.stored.get(&format!("{ANNOUNCED}{entry}")));
        // Transaction ids go back if a dump is restored on another server.
        stored.filter(|it| it.transaction <= self.next_transaction).copied()
    }

    pub(crate) fn of(&self, entry: &str) -> Moment {
        self.stored_for(entry).or(self.last_run).unwrap_or(self.now)
    }

    /// Stores the moment of each entry that the leader does not know. It would otherwise advance with the leader's
    /// horizon, past the rows that are written during a rolling update.
    pub(crate) async fn announce(&self, client: &Client, outbox: &Outbox) -> Result<(), QueryError> {
        let names = watched_entries(outbox).map(|entry| &entry.settings.name);
        let unknown = names.filter(|name| self.stored_for(name).is_none());
        let watches = BTreeMap::from_iter(unknown.map(|name| (format!("{ANNOUNCED}{name}"), self.of(name))));
        if watches.is_empty() { Ok(()) } else { write_watches(client, outbox, &watches, &[]).await }
    }

    /// Returns whether the relay that holds the slot, if there is one, expects the tables of these settings.
    pub(crate) fn expect(&self, outbox: &Outbox) -> bool {
        watched_entries(outbox).all(|entry| self.stored.contains_key(&entry.settings.name))
    }

    /// Returns the moment at which a relay that has not streamed yet found none of its tables.
    pub(crate) fn without_tables(&self) -> Option<Moment> {
        self.stored.get(NO_TABLES).copied()
    }

    pub(crate) async fn store_without_tables(
        &self,
        client: &Client,
        settings: &Settings,
        moment: Moment,
    ) -> Result<(), QueryError> {
        self.write(client, settings, BTreeMap::from([(NO_TABLES.to_owned(), moment)])).await
    }

    /// Stores a watch for each entry of the settings, and removes the others unless they are only announced.
    pub(crate) async fn store(&self, client: &Client, outbox: &Outbox, is_streaming: bool) -> Result<(), QueryError> {
        let has_waiting = outbox.list.tables().iter().any(|table| matches!(table.state, TableState::Waiting(_)));
        let watches = watched_entries(outbox).map(|entry| {
            let moment = self.of(&entry.settings.name);
            (entry.settings.name.clone(), if has_waiting { moment } else { Moment { time: self.now.time, ..moment } })
        });
        let kept = self.without_tables().filter(|_| !is_streaming).map(|moment| (NO_TABLES.to_owned(), moment));
        let mut watches = BTreeMap::from_iter(watches.chain(kept));
        for (key, moment) in &self.stored {
            if key.strip_prefix(ANNOUNCED).is_some_and(|entry| !watches.contains_key(entry)) {
                watches.insert(key.clone(), *moment);
            }
        }
        self.write(client, outbox, watches).await
    }

    async fn write(
        &self,
        client: &Client,
        settings: &Settings,
        watches: BTreeMap<String, Moment>,
    ) -> Result<(), QueryError> {
        if watches == self.stored { Ok(()) } else { write_watches(client, settings, &watches, &self.keys).await }
    }
}

/// No release stores a watch for a single table.
fn watched_entries(outbox: &Outbox) -> impl Iterator<Item = &TableEntry> {
    outbox.list.entries().iter().filter(|_| outbox.kind().tables_can_change())
}

async fn write_watches(
    client: &Client,
    settings: &Settings,
    watches: &BTreeMap<String, Moment>,
    replaced: &[String],
) -> Result<(), QueryError> {
    // `setup` reads the watches before it creates the schema.
    if encoding::is_set_up(client).await? {
        let params: Params<'_> =
            &[&settings.postgres.outbox_name(), &serde_json::json!(watches).to_string(), &replaced];
        query::write(client, WHAT).execute(statement!(table_list, write_watches), params).await?;
    }
    Ok(())
}

/// Updates the checkpoint for a [`members::harmless_change`]. Returns false if rows may be missing.
pub(crate) async fn follow(
    client: &Client,
    version: u32,
    outbox: &Outbox,
    first: &TableFacts,
    joining: &[u32],
) -> Result<bool, QueryError> {
    while let Some(change) = members::harmless_change(client, version, outbox, first, joining).await? {
        // A single table has no stored members until its publication has others.
        let needs_members = outbox.kind().tables_can_change() || change.members.iter().any(|it| it.is_skipped);
        let stores_members = change.stored.is_some() || needs_members;
        if change.is_up_to_date() || change.recorded == change.current && !stores_members {
            return Ok(true);
        }
        let members = serde_json::json!(change.members).to_string();
        let params: Params<'_> =
            &[&outbox.postgres.slot, &&*change.recorded, &change.current, &first.oid, &members, &change.dropped];
        let statement = if stores_members { statement!(table_list, follow_with_members) } else { "{follow}" };
        if checkpoint::execute(client, &statement.replace("{follow}", statement!(table_list, follow)), params).await? {
            // A table may have joined with a row filter.
            super::owner::remember(client, outbox).await?;
            for table in change.dropped.iter().filter_map(|oid| outbox.list.with_oid(*oid)) {
                tracing::info!("table {} was dropped, and the others continue", table.name);
            }
            return Ok(true);
        }
    }
    Ok(false)
}

/// Records that a table is served without some of its existing rows, which a backfill can still publish.
pub(crate) async fn leave_rows(client: &Client, settings: &Settings, table: &TableFacts) -> Result<(), QueryError> {
    pre_slot_rows::note(client, &settings.postgres.slot, table.oid, &SlotCreationSnapshot::now(client).await?).await?;
    add_undecided(client, settings, table.oid).await
}

/// Records that the older rows of a table need an operator's decision.
pub(crate) async fn add_undecided(client: &Client, settings: &Settings, oid: u32) -> Result<(), QueryError> {
    let params: Params<'_> = &[&settings.postgres.outbox_name(), &oid];
    query::write(client, WHAT).execute(statement!(table_list, add_undecided), params).await.map(drop)
}

/// Returns the OIDs and the names of the tables of [`leave_rows`] about which nobody has decided yet.
pub(crate) async fn undecided(client: &Client, settings: &Settings) -> Result<Vec<(u32, String)>, QueryError> {
    if !encoding::is_set_up(client).await? {
        return Ok(Vec::new());
    }
    query::read(client, WHAT).all(statement!(table_list, undecided), &[&settings.postgres.outbox_name()]).await
}

pub(crate) async fn undecided_warning(client: &Client, settings: &Settings) -> Result<Option<Diagnosis>, QueryError> {
    let names = Vec::from_iter(undecided(client, settings).await?.into_iter().map(|(_, name)| name));
    Ok((!names.is_empty()).then(|| left_rows(&some_of(&names))))
}

/// Ends the warning about the tables of [`undecided`], and returns their names.
pub(crate) async fn decide(client: &Client, settings: &Settings) -> Result<Vec<String>, QueryError> {
    let tables = undecided(client, settings).await?;
    if !tables.is_empty() {
        query::write(client, WHAT).execute(statement!(table_list, decide), &[&settings.postgres.outbox_name()]).await?;
    }
    Ok(tables.into_iter().map(|(_, name)| name).collect())
}

fn left_rows(tables: &str) -> Diagnosis {
    Diagnosis::new(
        format!("walpost does not publish the older rows of {tables}, because they may have been published elsewhere"),
        "to publish them, stop the relay and run `walpost backfill --where-unpublished`; to leave them, run \
         `walpost setup --accept-gap`",
    )
}

/// Lists the first few of some tables for a message, without control characters.
pub(crate) fn some_of(names: &[String]) -> String {
    let (shown, rest) = names.split_at(names.len().min(5));
    let shown = shown.join(", ").replace(char::is_control, "?");
    if rest.is_empty() { shown } else { format!("{shown} and {}", counted(rest.len() as u64, "more table")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::released;

    #[test]
    fn released_watches_are_read_and_written_unchanged() {
        let stored = released::assert_round_trip::<BTreeMap<String, Moment>>("watches").into_iter().flatten().collect();
        let now = Moment { transaction: 2_000, time: 0 };
        let watches = Watches { stored, keys: Vec::new(), last_run: None, now, next_transaction: now.transaction };
        assert_eq!(watches.without_tables().map(|moment| moment.transaction), Some(740));
        assert_eq!(watches.of("tenant_*.outbox").transaction, 750);
        assert_eq!(watches.of("billing.outbox").transaction, 812, "this entry is only announced");
    }
}
