//! Adds a table to the publication of an existing slot, together with the rows that it already holds.
//!
//! [`joiner`] does this beside a session, for the control connection.
//!
//! One transaction copies those rows into `walpost.joining_rows`, which is in the publication only during that
//! transaction, and then adds the table. The copies therefore reach the relay through the slot, before any later row of
//! the table, and a crash leaves nothing half done. Writers are blocked only while the last rows are copied.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::config::{ListedTable, Settings, TABLES_MAX, Table, TableOrigin, TableState};
use crate::database::catalog::setup_plan::{WAIT_FOR_VACUUM, filter_clause, lock_briefly, table_entry};
use crate::database::catalog::{self, InspectedTable, PublicationFacts, TableFacts, columns, update_trigger};
use crate::database::rows::creation_time::created_at;
use crate::database::rows::{order, selection};
use crate::database::state::definition::{self, DefinitionWriter, JoinRecord};
use crate::database::state::table_list::{self, RowRange, Watches};
use crate::database::state::{checkpoint, interval};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::{Failure, FailureKind};
use crate::message::outbox::{MARK, Mapping};
use crate::names::{quote_ident, quote_literal};
use crate::parking;
use crate::postgres::query::{self, QueryError};
use crate::postgres::{Client, ErrorKind, grants_command};
use crate::sql::fill;

pub(crate) mod added_entries;
pub(crate) mod joiner;

/// A row that is older than its table by more than this was loaded from elsewhere. A day covers every time zone.
pub(super) const LOADED_AFTER_SECONDS: i64 = 86_400;
const WRITERS_END_WITHIN: Duration = Duration::from_millis(500);
const WRITERS_LISTED_EVERY: Duration = Duration::from_millis(200);

fn as_owner() -> String {
    format!(
        "run `{}` as the owner of the table, the publication and the schema walpost. The relay can keep running, and no \
         row is lost in the meantime",
        grants_command()
    )
}

impl RowRange {
    /// Returns `None` if an operator must decide.
    pub(crate) fn of(origin: TableOrigin, settings: &Settings) -> Option<RowRange> {
        match origin {
            _ if settings.is_development => Some(RowRange::Unmarked),
            TableOrigin::New { absent_at } => Some(RowRange::Since(absent_at)),
            TableOrigin::Named { since } => Some(RowRange::WrittenSince(since)),
            TableOrigin::Older | TableOrigin::Detached => Some(RowRange::None),
            TableOrigin::Replaces(_) => None,
        }
    }

    /// Includes the earlier rows of a table that was evidently created for this relay: it is younger than the publication,
    /// belongs to no other, and has no history.
    pub(crate) async fn widened(
        self,
        client: &Client,
        table: &Table,
        facts: &TableFacts,
        mapping: &Mapping,
    ) -> Result<RowRange, QueryError> {
        let params: query::Params<'_> = &[&table.postgres.publication, &facts.oid];
        let has_schemas = catalog::server_version(client).await? >= catalog::COLUMN_LISTS;
        let in_schema = if has_schemas { statement!(joining, in_schema) } else { "false" };
        let is_unclaimed = statement!(joining, is_unclaimed).replace("{in_schema}", in_schema);
        let is_own = matches!(self, RowRange::WrittenSince(_))
            && created_at(facts, mapping).is_some()
            && query::read(client, "the table").one(&is_unclaimed, params).await?
            && !has_history(client, facts, mapping).await?;
        Ok(if is_own { RowRange::Unmarked } else { self })
    }

    pub(crate) fn conditions(self, table: &Table, facts: &TableFacts, mapping: &Mapping) -> RowConditions {
        // A column that every new row has set is no mark.
        let mark = mapping.mark().filter(|mark| mark.column != MARK || !catalog::row_moves::new_rows_are_marked(facts));
        let skips_marked_rows = self != RowRange::All || table.skip_marked_rows;
        let mark = if skips_marked_rows { mark } else { None };
        let filter = Some(table.own.row_filter.as_str()).filter(|filter| !filter.is_empty()).unwrap_or("true");
        RowConditions {
            is_unpublished: format!("{} IS NULL AND ({filter})", mark.map_or("NULL", |mark| &mark.value)),
            is_wanted: match (self, created_at(facts, mapping)) {
                (RowRange::Since(time), Some(created_at)) => {
                    format!("(({created_at} < to_timestamp({})) IS NOT TRUE)", time - LOADED_AFTER_SECONDS)
                }
                (RowRange::WrittenSince(transaction), _) => {
                    format!("({})", selection::written_since(transaction.unsigned_abs()))
                }
                _ => (self != RowRange::None).to_string(),
            },
        }
    }
}

/// What happens if a table has unpublished rows outside its [`RowRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OlderRows {
    /// The table does not join, because its later rows would overtake them.
    NeedDecision,
    /// They are left, because an operator has accepted that, or because they were published from another table.
    Leave,
}

impl OlderRows {
    pub(crate) fn of(origin: TableOrigin) -> OlderRows {
        if origin == TableOrigin::Detached { OlderRows::Leave } else { OlderRows::NeedDecision }
    }
}

/// Returns whether a waiting table has unpublished rows that it would not bring. This reads the whole table.
pub(crate) async fn has_undecided_rows(client: &Client, table: &Table, facts: &TableFacts) -> Result<bool, QueryError> {
    let TableState::Waiting(origin) = table.listed.state else { return Ok(false) };
    let (Some(rows), Ok(mapping)) = (RowRange::of(origin, table), columns::mapping(table, facts)) else {
        return Ok(false);
    };
    if OlderRows::of(origin) == OlderRows::Leave {
        return Ok(false);
    }
    let rows = rows.widened(client, table, facts, &mapping).await?;
    let (_, has_left) = rows.conditions(table, facts, &mapping).has_rows(client, facts).await?;
    Ok(has_left)
}

/// The SQL form of [`RowRange`]. An unpublished row that is not wanted needs a decision.
#[derive(Clone, Debug)]
pub(crate) struct RowConditions {
    pub is_unpublished: String,
    pub is_wanted: String,
}

impl RowConditions {
    fn fill(&self, statement: &str, table: &TableFacts, words: &[(&str, &str)]) -> String {
        let own = [
            ("outbox_messages", &*table.sql()),
            ("is_unpublished", &self.is_unpublished),
            ("is_wanted", &self.is_wanted),
        ];
        fill(statement, &[&own, words].concat())
    }

    /// Returns whether the table has rows to publish, and whether it has rows that need a decision.
    pub(crate) async fn has_rows(&self, client: &Client, table: &TableFacts) -> Result<(bool, bool), QueryError> {
        query::read(client, &table.sql()).one(&self.fill(statement!(joining, has_rows), table, &[]), &[]).await
    }
}

/// Returns an SQL condition for the rows that a table did not bring when it joined.
pub(crate) fn was_left(joined: &JoinRecord, table: &Table, facts: &TableFacts, mapping: &Mapping) -> String {
    let RowConditions { is_unpublished, is_wanted } = joined.rows.conditions(table, facts, mapping);
    let recent = joined.recent.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let is_recent = selection::written_since(joined.oldest_open);
    format!(
        "(NOT ({is_recent}) OR xmin = ANY ('{{{recent}}}'::xid[])) AND ({is_unpublished} AND {is_wanted}) IS NOT TRUE"
    )
}

/// Returns whether a table has rows that are marked or old, as after a restore.
pub(crate) async fn has_history(client: &Client, table: &TableFacts, mapping: &Mapping) -> Result<bool, QueryError> {
    let (name, mark) = (table.sql(), mapping.mark().map_or("NULL", |mark| &mark.value));
    let time = created_at(table, mapping).unwrap_or_else(|| "now()".to_owned());
    let is_history = format!("{mark} IS NOT NULL OR {time} < now() - interval '{LOADED_AFTER_SECONDS} s'");
    query::read(client, &name).one(&format!("SELECT EXISTS (SELECT FROM {name} WHERE {is_history})"), &[]).await
}

/// The reason why a table has not joined. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    #[error("{0}")]
    NotPermitted(Diagnosis),
    #[error("{0}")]
    Unsuitable(Diagnosis),
    #[error("{0}")]
    Temporary(Diagnosis),
    #[error("{0}")]
    Undecided(Diagnosis),
}

impl JoinError {
    pub fn temporary(reason: impl Into<String>) -> JoinError {
        JoinError::Temporary(Diagnosis::new(
            reason,
            "run this command again when that has passed; no row is lost in the meantime",
        ))
    }

    pub fn undecided() -> JoinError {
        JoinError::Undecided(Diagnosis::new(
            "walpost cannot tell whether another relay has published the older rows",
            "to publish them, run `walpost backfill --where-unpublished`; to leave them, run `walpost setup \
             --accept-gap`. Run either as the owner of the table, while the relay keeps running",
        ))
    }

    pub fn diagnosis(&self) -> &Diagnosis {
        let (JoinError::NotPermitted(why)
        | JoinError::Unsuitable(why)
        | JoinError::Temporary(why)
        | JoinError::Undecided(why)) = self;
        why
    }
}

impl From<QueryError> for JoinError {
    fn from(error: QueryError) -> JoinError {
        match error.kind() {
            Some(ErrorKind::NotPermitted) => JoinError::NotPermitted(Diagnosis::new(error.text(), as_owner())),
            _ => JoinError::temporary(error.text()),
        }
    }
}

/// Lets a table join, and returns the number of rows that it has brought. Returns `None` if it has already joined or
/// was dropped. The client must not be in a transaction.
pub(crate) async fn join(
    client: &Client,
    table: &Table,
    rows: RowRange,
    older_rows: OlderRows,
) -> Result<Option<u64>, JoinError> {
    let version = catalog::server_version(client).await?;
    let Some(inspected) = still_waiting(client, version, table).await? else { return Ok(None) };
    check(client, version, &inspected).await?;
    wait_for_writers(client, &inspected.facts).await?;
    let first = catalog::recorded_table(client, table).await?;
    table_list::follow(client, version, &table.outbox, &first, &[]).await?;
    let (session, name) = (query::to(client, "change", "the publication"), inspected.facts.sql());
    let lock = format!("LOCK TABLE {name} IN SHARE UPDATE EXCLUSIVE MODE");
    let transaction = session.begin(&format!("SET LOCAL row_security = off; {WAIT_FOR_VACUUM}; {lock}")).await?;
    // The lock keeps migrations and other relays away from here on.
    let Some(inspected) = still_waiting(client, version, table).await? else { return Ok(None) };
    if inspected.facts.sql() != name {
        return Err(JoinError::temporary("it was renamed"));
    }
    let mapping = check(client, version, &inspected).await?;
    let rows = rows.widened(client, table, &inspected.facts, &mapping).await?;
    let joining = Joining { client, version, table, facts: &inspected.facts, mapping, older_rows, copied: None };
    let copied = joining.run(rows, &first).await?;
    session.commit(transaction).await?;
    if copied > 0 {
        // If this fails, the next table deletes the copies.
        let _ = session.batch("DELETE FROM walpost.joining_rows").await;
    }
    Ok(Some(copied))
}

async fn still_waiting(client: &Client, version: u32, table: &Table) -> Result<Option<InspectedTable>, QueryError> {
    let inspected = catalog::inspect_tables(client, version, vec![table.clone()]).await?.pop();
    Ok(inspected.filter(|inspected| inspected.publication.as_ref().is_some_and(|publication| !publication.in_itself)))
}

/// Checks that a table is suitable and that this role can add it, without changing anything.
pub(crate) async fn check(client: &Client, version: u32, inspected: &InspectedTable) -> Result<Mapping, JoinError> {
    let InspectedTable { table, facts, publication } = inspected;
    let unsuitable =
        |reason: String| JoinError::Unsuitable(Diagnosis::new(reason, "correct the table or the settings"));
    let is_ahead = |other: &&Arc<ListedTable>| {
        let joins_earlier = matches!(other.state, TableState::Waiting(_)) && other.oid < facts.oid;
        other.state == TableState::Served || joins_earlier
    };
    if table.outbox.list.tables().iter().filter(is_ahead).count() >= TABLES_MAX {
        return Err(unsuitable(QueryError::TooManyTables.to_string()));
    }
    let mapped = columns::mapped_columns(table, facts).map_err(|error| unsuitable(error.text()))?;
    if let Some(column) = columns::not_sent(facts, &mapped, version).first() {
        return Err(unsuitable(format!("Postgres does not replicate the generated column {column}")));
    }
    let joined = InspectedTable {
        publication: publication.clone().map(|current| PublicationFacts { in_itself: true, ..current }),
        ..inspected.clone()
    };
    columns::without_own_ids(table, facts)
        .or(joined.problem())
        .map_or(Ok(()), |why| Err(JoinError::Unsuitable(why)))?;
    let owns_table: bool = query::read(client, "the table").one(statement!(joining, is_owner), &[&facts.oid]).await?;
    if !owns_table || publication.as_ref().is_some_and(|publication| !publication.owned) {
        return Err(JoinError::NotPermitted(Diagnosis::new(
            "only an owner can add a table to the publication",
            as_owner(),
        )));
    }
    columns::mapping(table, facts).map_err(|error| unsuitable(error.text()))
}

/// Waits without a lock for the current writers, so that the application does not queue behind a futile attempt.
pub(crate) async fn wait_for_writers(client: &Client, table: &TableFacts) -> Result<(), JoinError> {
    wait_for_writers_within(client, table, WRITERS_END_WITHIN).await
}

pub(crate) async fn wait_for_writers_within(
    client: &Client,
    table: &TableFacts,
    limit: Duration,
) -> Result<(), JoinError> {
    let (locks, params): (_, query::Params<'_>) = (query::read(client, "pg_locks"), &[&table.oid]);
    let writers = || locks.all::<(String, Option<i32>)>(statement!(joining, writers), params);
    let deadline = Instant::now() + limit;
    let mut open = writers().await?;
    while let Some((_, pid)) = open.first() {
        if Instant::now() >= deadline {
            let writer =
                pid.map_or("a prepared transaction".to_owned(), |pid| format!("the transaction of process {pid}"));
            return Err(JoinError::temporary(format!("{writer} has written to the table and is still open")));
        }
        sleep(WRITERS_LISTED_EVERY.min(limit / 10)).await;
        let now = writers().await?;
        open.retain(|writer| now.contains(writer));
    }
    Ok(())
}

/// The open transaction of [`join`].
struct Joining<'a> {
    client: &'a Client,
    version: u32,
    table: &'a Table,
    facts: &'a TableFacts,
    mapping: Mapping,
    older_rows: OlderRows,
    /// The number of copied rows, once [`CARRIER`](crate::database::encoding::tables::CARRIER) is in the publication.
    copied: Option<u64>,
}

impl Joining<'_> {
    async fn run(mut self, rows: RowRange, first: &TableFacts) -> Result<u64, JoinError> {
        let Joining { client, version, table, facts, .. } = self;
        let (name, slot) = (facts.sql(), &table.postgres.slot);
        self.remove_predecessor().await?;
        if let Some(refusal) = definition::store(client, table, facts, DefinitionWriter::Join).await? {
            return Err(JoinError::Unsuitable(refusal));
        }
        let watches = Watches::read(client, table).await?;
        let mut conditions = rows.conditions(table, facts, &self.mapping);
        let oldest_open = watches.now.transaction.unsigned_abs();
        let is_recent = selection::written_since(oldest_open);
        let writers = conditions.fill(statement!(joining, oldest_writer), facts, &[("is_recent", &is_recent)]);
        let (oldest, recent): (Option<i64>, Vec<u32>) = query::read(client, &name).one(&writers, &[]).await?;
        if oldest.is_some() {
            let position = catalog::identity(client).await?.flush_lsn;
            JoinRecord { rows, position, oldest_open, recent }.store(client, table).await?;
        }
        let described = selection::columns(client, facts.oid).await?;
        let ordering = order::of_old_rows(client, facts, &self.mapping, &described, "true").await?;
        let mapped = columns::mapped_columns(table, facts).unwrap_or_default();
        let sent: Vec<_> = described
            .iter()
            .filter(|column| column.generated == catalog::GeneratedKind::No || mapped.contains(&column.name))
            .collect();
        let values = sent.iter().map(|column| {
            let words = [
                ("column_name", &*quote_literal(&column.name)),
                ("column_type", &column.announced_type_oid.to_string()),
                ("column_value", &quote_ident(&column.name)),
            ];
            fill(statement!(joining, value), &words)
        });
        let source = conditions.fill(statement!(joining, source), facts, &[]);
        let words = [
            ("row_values", &*values.collect::<Vec<_>>().join(", ")),
            ("row_source", &source),
            ("ordering", ordering.as_deref().unwrap_or(selection::BY_AGE)),
        ];
        let began = Instant::now();
        let mut has_left = self.copy(&conditions, &words).await?;
        // Writers must not wait for a long scan that could only spare the operator a decision.
        has_left |= rows == RowRange::None && began.elapsed() > WRITERS_END_WITHIN;
        self.require_decision(has_left)?;

        query::to(client, "lock", &name).batch(&lock_briefly(&name, "SHARE")).await?;
        conditions.is_unpublished += &format!(" AND {is_recent}");
        if self.copied.is_some() {
            conditions.is_unpublished += &format!(" AND {}", fill(statement!(joining, is_not_copied), &words));
        }
        if !has_left || rows != RowRange::None {
            has_left |= self.copy(&conditions, &words).await?;
        }
        if self.copied.is_some() {
            self.alter("DROP TABLE walpost.joining_rows").await?;
        }
        // A column list would make Postgres refuse the later steps of the table's migration.
        let listed = columns::has_generated(facts, &mapped)
            .then(|| sent.iter().map(|column| column.name.clone()).collect::<Vec<_>>());
        let filter = Some(table.own.row_filter.as_str()).filter(|filter| !filter.is_empty()).map(filter_clause);
        self.alter(&format!(
            "ADD TABLE {}{}",
            table_entry(&name, listed.as_deref(), version),
            filter.unwrap_or_default()
        ))
        .await?;
        self.install_trigger().await?;
        // The interval needs a newer transaction id than the rows that were written before the lock. Otherwise, a recovery
        // would take them for history that has been updated since.
        let first_rows = query::write(client, "walpost.first_rows");
        first_rows.batch("SAVEPOINT first_row").await?;
        interval::restart(client, table, facts, &self.mapping).await?;
        first_rows.batch("RELEASE first_row").await?;
        let horizon = self.copied.map(|_| oldest.unwrap_or(i64::MAX).min(watches.now.transaction));
        if !checkpoint::execute(client, statement!(joining, hold_horizon), &[slot, &horizon]).await?
            || !table_list::follow(client, version, &table.outbox, first, &[facts.oid]).await?
        {
            return Err(JoinError::temporary(format!("slot {slot} needs a recovery first")));
        }
        if !Watches::read(client, table).await?.expect(&table.outbox) {
            return Err(JoinError::temporary("the relay has other settings, and does not know the table"));
        }
        if has_left {
            table_list::leave_rows(client, table, facts).await?;
        }
        Ok(self.copied.unwrap_or(0))
    }

    /// The table joins even without the trigger, of which the relay then warns.
    async fn install_trigger(&self) -> Result<(), QueryError> {
        if !self.table.postgres.update_trigger {
            return Ok(());
        }
        let session = query::to(self.client, "create", "the trigger");
        let step = update_trigger::installation_by(self.client, &self.facts.table_name()).await?;
        if session.batch(&format!("SAVEPOINT update_trigger; {} RELEASE update_trigger", step.sql)).await.is_err() {
            session.batch("ROLLBACK TO update_trigger; RELEASE update_trigger").await?;
        }
        Ok(())
    }

    fn require_decision(&self, has_left: bool) -> Result<(), JoinError> {
        if has_left && self.older_rows == OlderRows::NeedDecision { Err(JoinError::undecided()) } else { Ok(()) }
    }

    async fn alter(&self, action: &str) -> Result<(), QueryError> {
        let statement = format!("ALTER PUBLICATION {} {action}", quote_ident(&self.table.postgres.publication));
        query::to(self.client, "change", "the publication").batch(&statement).await
    }

    /// Copies the wanted rows, and returns whether it has left other unpublished rows.
    async fn copy(&mut self, conditions: &RowConditions, words: &[(&str, &str)]) -> Result<bool, JoinError> {
        let (has_wanted, has_left) = conditions.has_rows(self.client, self.facts).await?;
        self.require_decision(has_left)?;
        if has_wanted {
            let carrier = query::write(self.client, "walpost.joining_rows");
            if self.copied.is_none() {
                carrier
                    .batch("LOCK walpost.joining_rows IN SHARE UPDATE EXCLUSIVE MODE; DELETE FROM walpost.joining_rows")
                    .await?;
                self.alter("ADD TABLE walpost.joining_rows").await?;
            }
            let TableFacts { oid, schema, name, .. } = self.facts;
            let rows = carrier
                .execute(&conditions.fill(statement!(joining, copy), self.facts, words), &[oid, schema, name])
                .await?;
            *self.copied.get_or_insert(0) += rows;
        }
        Ok(has_left)
    }

    /// Handles the table that had this name before, which is still published if it was renamed.
    async fn remove_predecessor(&self) -> Result<(), QueryError> {
        let Settings { postgres, is_development, .. } = &**self.table;
        let list = &self.table.outbox.list;
        let TableState::Waiting(TableOrigin::Replaces(oid)) = self.table.listed.state else {
            return Ok(());
        };
        if list.with_oid(oid).is_some_and(|earlier| earlier.state != TableState::Gone) {
            return Ok(());
        }
        if *is_development {
            parking::messages::discard_of_table(self.client, &postgres.slot, oid).await?;
        } else if self.table.is_pattern_match() {
            definition::retire(self.client, self.table, oid).await?;
        }
        let name: Option<String> = query::read(self.client, "the publication")
            .first(statement!(joining, published_name), &[&postgres.publication, &oid])
            .await?;
        if let Some(name) = name { self.alter(&format!("DROP TABLE {name}")).await } else { Ok(()) }
    }
}

impl From<JoinError> for Failure {
    fn from(error: JoinError) -> Failure {
        let kind = match error {
            JoinError::NotPermitted(_) => FailureKind::NotPermitted,
            JoinError::Unsuitable(_) => FailureKind::Configuration,
            JoinError::Temporary(_) => FailureKind::Temporary,
            JoinError::Undecided(_) => FailureKind::Decision,
        };
        Failure::caused_by(kind, error)
    }
}
