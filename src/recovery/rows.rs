//! Selects the rows of one table with the same columns and row filter as the stream.

use std::sync::Arc;

use super::earlier_rows::{self, EarlierRows};
use super::{FilteredRowsPolicy, Recovery, RecoveryKind, SlotHandling, log_lock_wait, replication_failed, try_again};
use crate::catalog::row_filter::RowFilter;
use crate::catalog::{InspectedTable, Inspection, TableFacts, columns, row_moves};
use crate::config::{AfterPublish, Table, TableState};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::outbox::Mapping;
use crate::names::quote_ident;
use crate::operations::outbox;
use crate::operations::slot_admin::{refuse, refuse_if};
use crate::pgoutput::Relation;
use crate::postgres::{Client, ConnectError, ErrorKind, grants_command, query};
use crate::relay::table_publisher::{TablePublisher, ValidatedTable};
use crate::store::definition::JoinRecord;
use crate::store::gaps::{GapDetails, MissedRows};
use crate::store::parked::recognition::ParkedRows;
use crate::store::table_list::ExistingRows;
use crate::store::{interval, shards};
use crate::table::evidence::InspectedOutbox;
use crate::table::inserted_by::{self, InsertedBy};
use crate::table::last_row::LastRowWatch;
use crate::table::reader::TableReader;
use crate::table::recovery::{self, RowSelection, RowsAtRisk, StreamedColumn};
use crate::table::unsent::UnsentKind;
use crate::table::{joining, order};
use crate::units::counted;

/// The ids in a [`JoinRecord`] are comparable while the horizon is, if they are at most this far from it.
const RECENT_JOIN: u64 = 100_000_000;

/// The rows of one table that are to be published.
pub(crate) struct TableRowSelection {
    pub config: Table,
    pub table: TableFacts,
    pub mapping: Mapping,
    pub relation: Arc<Relation>,
    pub select: String,
    pub row_filter: Option<String>,
    /// The number of rows that are omitted because their messages were discarded. In a late backfill, it also includes
    /// skipped and dead-lettered messages.
    pub given_up: u64,
    /// See [`order::RecentOrder::warning`].
    pub order_warning: Option<Diagnosis>,
    /// The selected rows that are older than the interval, if there can be any.
    pub(super) earlier: Option<EarlierRows>,
    /// The horizon, if the selection trusts an [`InsertedBy`] column, and whether that column has an index.
    shortcut_from: Option<u64>,
    pub(super) is_indexed: bool,
}

/// Says which rows of a table are wanted.
#[derive(Clone, Copy)]
pub(super) struct WantedRows<'a> {
    pub at_risk: RowsAtRisk,
    pub slot: SlotHandling,
    pub is_late_backfill: bool,
    /// This is set if the rows are those that a new table had before it was streamed.
    pub existing: Option<ExistingRows>,
    pub joined: Option<&'a JoinRecord>,
    pub gap: Option<&'a GapDetails>,
}

impl WantedRows<'_> {
    pub(super) fn new(at_risk: RowsAtRisk, slot: SlotHandling) -> Self {
        WantedRows { at_risk, slot, is_late_backfill: false, existing: None, joined: None, gap: None }
    }
}

impl TableRowSelection {
    pub(super) fn validate(&self) -> Fallible<ValidatedTable<'_>> {
        Ok(ValidatedTable::new(&self.config, &self.table, &self.relation)?)
    }

    /// Locks the table until the reader's transaction ends. If `is_impatient`, a long wait is a temporary failure.
    pub(super) async fn lock(&self, reader: &mut TableReader, is_impatient: bool) -> Fallible {
        if is_impatient {
            reader.limit_lock_waits().await.map_err(replication_failed)?;
        }
        let name = self.table.sql();
        let is_same = log_lock_wait(&name, reader.lock(&self.table)).await.map_err(|error| self.unreadable(error))?;
        if is_same { Ok(()) } else { try_again(format!("table {name} was replaced")) }
    }

    /// Begins a transaction for this table alone.
    pub(super) async fn begin(&self, reader: &mut TableReader, is_impatient: bool) -> Fallible {
        reader.begin().await.map_err(replication_failed)?;
        self.lock(reader, is_impatient).await
    }

    /// Fails if the settings or the privileges do not allow these rows to be published. This reads no row.
    pub(super) async fn check(&self, reader: &mut TableReader, is_impatient: bool) -> Fallible {
        self.validate()?;
        self.begin(reader, is_impatient).await?;
        reader.open(&self.select, self.relation.clone()).await.map_err(|error| self.unreadable(error))?;
        reader.end().await.map_err(replication_failed)
    }

    /// Opens the reader's cursor on these rows, after [`TableRowSelection::lock`]. If they are a gap, `streamed` are the
    /// rows behind it.
    pub(super) async fn open(
        &self,
        publisher: &mut TablePublisher<'_>,
        reader: &mut TableReader,
        streamed: Option<ParkedRows>,
    ) -> Fallible<ValidatedTable<'_>> {
        let mut source = self.validate()?;
        reader.prefer_index(self.is_indexed).await.map_err(replication_failed)?;
        let relation = self.relation.clone();
        let opened = match streamed {
            Some(streamed) => publisher.open_gap(&mut source, reader, &self.select, relation, streamed).await,
            None => publisher.open(&mut source, reader, &self.select, relation).await,
        };
        opened.map_err(|error| self.unreadable(error))?;
        Ok(source)
    }

    /// Calls [`inserted_by::note_shortcut`] if necessary. This must follow the snapshot.
    pub(super) async fn note_shortcut(&self, client: &Client) -> Fallible {
        let Some(horizon) = self.shortcut_from else { return Ok(()) };
        Ok(inserted_by::note_shortcut(client, &self.config, &self.table, horizon).await?)
    }

    fn unreadable(&self, error: ConnectError) -> Failure {
        let table = self.table.sql();
        match (error.kind(), error.sqlstate(), error.failure()) {
            (ErrorKind::NotPermitted, _, Some(failure)) => {
                let reason = format!("the role may not read all rows of {table}: {failure}");
                let remedy = format!(
                    "run `{}` as the owner, which does GRANT SELECT ON {table} and grants the use of its schema. If \
                     the table has row security, the role also needs the attribute BYPASSRLS",
                    grants_command()
                );
                Failure::new(FailureKind::NotPermitted, reason, remedy)
            }
            (_, Some("55P03"), _) => {
                Failure::new(FailureKind::Temporary, format!("another session has locked {table}"), "")
            }
            // The table, its schema or a column no longer has the name that the plan found.
            (_, Some("42P01" | "3F000" | "42703"), Some(failure)) => {
                let reason = format!("table {table} was changed during the recovery: {failure}");
                Failure::new(FailureKind::Temporary, reason, "run this command again")
            }
            _ => replication_failed(error),
        }
    }
}

impl Recovery<'_> {
    pub(super) async fn table_rows(
        &self,
        InspectedTable { config, facts: table, publication }: &InspectedTable,
        version: u32,
        wanted: WantedRows<'_>,
    ) -> Fallible<TableRowSelection> {
        let WantedRows { at_risk, slot, is_late_backfill: is_late, .. } = wanted;
        let publication = &publication.clone().unwrap_or_default();
        let mapping = columns::mapping(config, table)?;
        let columns = recovery::columns(&self.control, table.oid).await?;
        let mut relation = recovery::streamed_relation(table, &columns, publication, version);
        // As in the stream, a table that was renamed out of its pattern keeps its former name.
        let listed = &config.listed;
        if listed.state == TableState::Gone {
            relation.schema = listed.name.schema.clone().unwrap_or(relation.schema);
            relation.name.clone_from(&listed.name.name);
        }
        let relation = Arc::new(relation);
        let row_filter = publication.row_filter().map(|filter| shards::reopened(filter).to_owned());
        let outbox = outbox::inspect(&self.control, config, table.clone()).await?;
        let mut is_at_risk = "true".to_owned();
        let mut shortcut = None;
        if let RowsAtRisk::Since(horizon) = at_risk {
            is_at_risk = recovery::at_risk_condition(table, publication, horizon);
            if let Some((is_new, is_indexed)) = self.shortcut(config, table, &columns, horizon, wanted.gap).await? {
                is_at_risk = format!("({is_new}) AND {is_at_risk}");
                shortcut = Some((horizon, is_indexed));
            }
            if let Some(joined) = wanted.joined.filter(|joined| joined.oldest_open.abs_diff(horizon) < RECENT_JOIN) {
                is_at_risk = format!("({is_at_risk}) AND NOT ({})", joining::was_left(joined, config, table, &mapping));
            }
        }
        let mut conditions = Vec::from_iter(Some(is_at_risk.clone()).filter(|_| at_risk != RowsAtRisk::All));
        conditions.extend(self.filter_condition(config, &outbox, row_filter.as_deref(), &is_at_risk).await?);
        if let Some(rows) = wanted.existing {
            let rows = rows.conditions(config, table, &mapping);
            conditions.extend([rows.is_unpublished, rows.is_wanted]);
        }
        if slot == SlotHandling::Keep
            && let Some(interval) = interval::read(&self.control, config, table, &mapping).await?
        {
            // The slot has the rows of the interval. It may repeat others, but an UPDATE makes xmin unfit to tell which.
            conditions.push(format!("({}) IS NOT TRUE", interval.contains));
        }
        if is_late {
            // The rows in the horizon's scope belong to the slot, whether or not it has sent them yet.
            conditions.extend(outbox.scope.condition.as_ref().map(|scope| format!("({scope}) IS NOT TRUE")));
            conditions.push(outbox.has_no_receipt(&self.control).await?);
        }
        let recent = order::of_new_rows(&self.control, config, table, &mapping, &columns).await?;
        if at_risk != RowsAtRisk::All
            && config.own.after_publish == AfterPublish::Mark
            && let (Some(mark), Some(column)) = (mapping.mark(), &recent.column)
        {
            // Marking has renewed the xmin of such a row. Its duplicate would follow successors that are not repeated.
            let last_settled = format!("SELECT max({column}) FROM {} WHERE NOT ({is_at_risk})", table.sql());
            conditions.push(format!("({} IS NOT NULL AND {column} < ({last_settled})) IS NOT TRUE", mark.value));
        }
        let mut condition = conditions.iter().map(|part| format!("({part})")).collect::<Vec<_>>().join(" AND ");
        if condition.is_empty() {
            condition.push_str("true");
        }
        let order_by = match mapping.mark().filter(|_| self.kind.is_backfill()) {
            Some(mark) => {
                let unmarked = format!("{} IS NULL", mark.value);
                order::of_old_rows(&self.control, table, &mapping, &columns, &unmarked).await?
            }
            None => recent.order_by,
        };
        let mut given_up = 0;
        let kinds: &[UnsentKind] =
            if is_late { &[UnsentKind::Discarded, UnsentKind::Withheld] } else { &[UnsentKind::Discarded] };
        if query::read(&self.control, "walpost.unsent_messages").one(&outbox.has_unsent(kinds), &[]).await? {
            let name = table.sql();
            let was_given_up = match config.own.after_publish {
                AfterPublish::Mark if !is_late => outbox.is_discarded(),
                _ => outbox.is_unsent(kinds),
            };
            let count = format!("SELECT count(*) FROM {name} WHERE {condition} AND {was_given_up}");
            given_up = query::read(&self.control, &name).one::<i64>(&count, &[]).await?.unsigned_abs();
            condition = format!("{condition} AND NOT {was_given_up}");
        }
        let unmarked_only =
            self.kind.skips_marked_rows() || config.skip_marked_rows && !row_moves::new_rows_are_marked(table);
        let mut earlier = None;
        if at_risk != RowsAtRisk::All
            && let Some(is_earlier) = earlier_rows::condition(&outbox, &columns, wanted.gap)
        {
            if matches!(self.kind, RecoveryKind::Operator(choices) if choices.skip_earlier) {
                condition = format!("{condition} AND ({is_earlier}) IS NOT TRUE");
            } else {
                let mark = mapping.mark().filter(|_| unmarked_only).map_or("NULL", |mark| &mark.value);
                let no_receipt = outbox.has_no_receipt(&self.control).await?;
                earlier =
                    Some(EarlierRows(format!("{condition} AND {is_earlier} AND {mark} IS NULL AND {no_receipt}")));
            }
        }
        let select = RowSelection {
            table,
            columns: &relation.columns,
            condition: Some(&*condition).filter(|condition| *condition != "true"),
            order_by: order_by.as_deref(),
            mark: mapping.mark().map(|mark| mark.value.as_str()),
            unmarked_only,
        }
        .sql();
        Ok(TableRowSelection {
            config: config.clone(),
            table: table.clone(),
            mapping,
            relation,
            select,
            row_filter,
            given_up,
            order_warning: recent.warning,
            earlier,
            shortcut_from: shortcut.map(|(horizon, _)| horizon),
            is_indexed: shortcut.is_some_and(|(_, is_indexed)| is_indexed),
        })
    }

    /// Returns the condition of a trustworthy [`InsertedBy`] column, and whether an index supports it.
    async fn shortcut(
        &self,
        config: &Table,
        table: &TableFacts,
        columns: &[StreamedColumn],
        horizon: u64,
        gap: Option<&GapDetails>,
    ) -> Fallible<Option<(String, bool)>> {
        let Some(column) = InsertedBy::since(&self.control, config, table, horizon).await? else { return Ok(None) };
        let watch = LastRowWatch::new(config, table);
        let last_row = match gap.map(|gap| &gap.rows) {
            Some(MissedRows::Since { last_row, .. }) => last_row.clone(),
            _ => watch.read(&self.control).await?,
        };
        match watch.meets(&self.control, &last_row, &column.is_false(horizon)).await {
            Ok(false) => {}
            Err(error) if error.is_lock_timeout() && self.kind.relay().is_some() => return Err(error.into()),
            // A later step waits for the lock, or reports why the table cannot be read.
            Ok(true) | Err(_) => return Ok(None),
        }
        let ascends = |name: &str| columns.iter().any(|column| column.sequence && quote_ident(&column.name) == name);
        let last_id = watch.integer_key(&last_row).filter(|(name, _)| ascends(name));
        Ok(Some((column.condition(horizon, last_id), column.is_indexed)))
    }

    /// Returns the condition that corresponds to the publication's row filter.
    ///
    /// The stream evaluates the filter on each row as it was inserted, but the table has only the current values. The
    /// columns of an event never change. If the filter uses any other column and excludes a row at risk, the operator
    /// must decide.
    async fn filter_condition(
        &self,
        config: &Table,
        outbox: &InspectedOutbox,
        filter: Option<&str>,
        is_at_risk: &str,
    ) -> Fallible<Option<String>> {
        let RowFilter { own: Some(own), shard } = RowFilter::parse(filter) else {
            return Ok(filter.map(str::to_owned));
        };
        let table = &outbox.table;
        let changing = changing_columns(&own, config, table, &outbox.mapping);
        if changing.is_empty() || self.kind.filtered_rows() == Some(FilteredRowsPolicy::Skip) {
            return Ok(filter.map(str::to_owned));
        }
        if self.kind.filtered_rows() == Some(FilteredRowsPolicy::Publish) {
            return Ok(shard);
        }
        let is_unmarked = outbox.mapping.mark().map_or("true".to_owned(), |mark| format!("{} IS NULL", mark.value));
        let name = table.sql();
        let shard = shard.as_deref().unwrap_or("true");
        let no_receipt = outbox.has_no_receipt(&self.control).await?;
        let doubtful = format!("({is_at_risk}) AND {shard} AND ({own}) IS NOT TRUE AND {is_unmarked} AND {no_receipt}");
        let count = format!("SELECT count(*) FROM {name} WHERE {doubtful}");
        let rows @ 1.. = query::read(&self.control, &name).one::<i64>(&count, &[]).await? else {
            return Ok(filter.map(str::to_owned));
        };
        let rows = counted(rows.unsigned_abs(), "row");
        let changing = changing.join(", ");
        Err(Failure::new(
            FailureKind::Decision,
            format!(
                "the row filter {own} excludes {rows} at risk in {name}, but they may have matched it before an UPDATE \
                 of {changing}"
            ),
            format!(
                "if {changing} is never updated, run `walpost recover --filtered-rows skip`; to \
                 publish these rows too, use `--filtered-rows publish`"
            ),
        ))
    }
}

/// Returns the columns of a row filter that are not part of the event, and may therefore be updated.
pub(super) fn changing_columns<'a>(
    filter: &str,
    config: &Table,
    table: &'a TableFacts,
    mapping: &Mapping,
) -> Vec<&'a str> {
    let constant = row_moves::used_columns(config, mapping);
    RowFilter::columns_in(filter, table).into_iter().filter(|column| !constant.contains(column)).collect()
}

/// Fails unless the publication will include the rows that commit after the new slot is created.
pub(super) fn require_publication(config: &Table, database: &Inspection) -> Fallible {
    columns::mapped_columns(config, database.usable_table()?)?;
    let publication = database.publication.as_ref();
    if let Some(publication) = publication.filter(|publication| publication.covers() && publication.inserts) {
        return refuse_if(publication.unusable());
    }
    let name = &config.postgres.publication;
    let table = database.usable_table()?.sql();
    let mut remedy = format!("run this SQL as the owner of the table: {}", database.publication_script(config));
    if let Some(other) = publication.and_then(|publication| publication.other_tables.first()) {
        let own = "its own slot and publication (postgres.slot, postgres.publication)";
        let other = other.sql();
        let name = quote_ident(name);
        remedy = format!(
            "if {other} is another outbox, give {table} {own}; otherwise, {remedy}\n\
             ALTER PUBLICATION {name} DROP TABLE {other};"
        );
    }
    refuse(
        format!("the publication {name} does not include the inserts into {table}, so no rows would be streamed"),
        remedy,
    )
}
