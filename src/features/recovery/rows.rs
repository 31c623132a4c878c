//! Collects the facts for the `selection` of one table's rows, and opens those rows with the same columns as the stream.

use std::sync::Arc;

use super::selection::{Selection, SelectionFacts, changing_columns, select};
use super::{
    Recovery, RecoveryKind, SlotHandling, log_lock_wait, replication_failed, rewritten_history, try_again,
    unknown_order,
};
use crate::config::{AfterPublish, Table};
use crate::database::catalog::row_filter::RowFilter;
use crate::database::catalog::{InspectedTable, Inspection, TableFacts, columns, fingerprint};
use crate::database::rows::order::{self, RecentOrder};
use crate::database::rows::reader::TableReader;
use crate::database::rows::selection::{self, RowSelection, StreamedColumn, Successors};
use crate::database::state::checkpoint::{self, SettledSnapshot};
use crate::database::state::definition::JoinRecord;
use crate::database::state::table_list::RowRange;
use crate::database::state::{interval, shards};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::inserted_by::{ColumnHistory, TrustedColumn};
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::evidence::outbox::SharedFacts;
use crate::features::evidence::unsent::UnsentKind;
use crate::features::evidence::{InspectedOutbox, outbox};
use crate::features::recovery::new_tables::{self, NewTable};
use crate::features::republish::table_publisher::{TablePublisher, ValidatedTable};
use crate::message::outbox::Mapping;
use crate::message::router::Router;
use crate::names::quote_ident;
use crate::parking::gaps::{Gap, GapDetails};
use crate::parking::messages::recognition::ParkedRows;
use crate::pgoutput::Relation;
use crate::postgres::replication::connection::SentQuery;
use crate::postgres::{Client, ConnectError, ErrorKind, grants_command, query};
use crate::units::counted;

/// The rows of one table that are to be published.
pub(crate) struct TableRowSelection {
    pub table: Table,
    pub facts: TableFacts,
    pub mapping: Mapping,
    pub relation: Arc<Relation>,
    pub select: String,
    /// Like `select`, but in the order of the inserts, by which deleted rows are put back among the others.
    select_for_merging: String,
    /// This also selects the rows that are omitted on purpose, and does not sort.
    pub(super) select_at_risk: String,
    pub row_filter: Option<String>,
    /// The number of rows that are omitted because their messages were discarded. In a late backfill, it also includes
    /// skipped and dead-lettered messages.
    pub given_up: u64,
    /// See [`order::RecentOrder::warning`].
    pub order_warning: Option<Diagnosis>,
    /// The quoted column by which `select_for_merging` is ordered, if a sequence fills it.
    pub(super) sequence: Option<String>,
    /// The condition for the selected rows that seem to be history, if there can be any.
    pub(super) history: Option<String>,
    /// See [`unknown_order::query`]. It is `None` unless the answer could stop the recovery.
    pub(super) has_unordered_key: Option<String>,
    pub(super) inserted_by: Option<TrustedColumn>,
}

/// Says whether a table is read for the whole slot, or for its own gap.
#[derive(Clone, Copy)]
pub(super) enum Occasion<'a> {
    Slot { slot: SlotHandling, is_late_backfill: bool },
    Gap(&'a Gap),
}

impl TableRowSelection {
    /// Returns whether an index spares the scan of the table.
    pub(super) fn is_indexed(&self) -> bool {
        self.inserted_by.as_ref().is_some_and(|column| column.uses_index)
    }

    pub(super) fn validate(&self) -> Fallible<ValidatedTable<'_>> {
        Ok(ValidatedTable::new(&self.table, &self.facts, &self.relation)?)
    }

    /// Locks the table until the reader unlocks it or ends. If `is_impatient`, a long wait is a temporary failure.
    pub(super) async fn lock(&self, reader: &mut TableReader, is_impatient: bool) -> Fallible {
        if is_impatient {
            reader.limit_lock_waits().await.map_err(replication_failed)?;
        }
        self.wait_for_lock(reader.lock(&self.facts)).await
    }

    async fn wait_for_lock(&self, lock: impl Future<Output = Result<bool, ConnectError>>) -> Fallible {
        let name = self.facts.sql();
        let is_same = log_lock_wait(&name, lock).await.map_err(|error| self.unreadable(error))?;
        if is_same { Ok(()) } else { try_again(format!("table {name} was replaced")) }
    }

    /// Begins a transaction for this table alone.
    pub(super) async fn begin(&self, reader: &mut TableReader, is_impatient: bool) -> Fallible {
        reader.begin().await.map_err(replication_failed)?;
        self.lock(reader, is_impatient).await
    }

    /// Sends the transaction whose result [`TableRowSelection::check`] reads.
    pub(super) async fn request_check(&self, reader: &mut TableReader, is_impatient: bool) -> Fallible<SentQuery> {
        reader.begin().await.map_err(replication_failed)?;
        if is_impatient {
            reader.limit_lock_waits().await.map_err(replication_failed)?;
        }
        let request = reader.request_check(&self.facts, &self.select).await.map_err(replication_failed)?;
        reader.release().await.map_err(replication_failed)?;
        Ok(request)
    }

    /// Fails if the settings or the privileges do not allow these rows to be published. This reads no row.
    pub(super) async fn check(&self, reader: &mut TableReader, request: SentQuery) -> Fallible {
        self.validate()?;
        self.wait_for_lock(reader.has_locked(request, &self.facts)).await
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
        reader.prefer_index(self.is_indexed()).await.map_err(replication_failed)?;
        let relation = self.relation.clone();
        let select = if reader.has_merged_rows(&self.facts) { &self.select_for_merging } else { &self.select };
        let opened = match streamed {
            Some(streamed) => publisher.open_gap(&mut source, reader, select, relation, streamed).await,
            None => publisher.open(&mut source, reader, select, relation).await,
        };
        opened.map_err(|error| self.unreadable(error))?;
        Ok(source)
    }

    /// Calls [`TrustedColumn::note_shortcut`] if necessary. This must follow the snapshot.
    pub(super) async fn note_shortcut(&self, client: &Client) -> Fallible {
        let Some(column) = &self.inserted_by else { return Ok(()) };
        Ok(column.note_shortcut(client, &self.table, &self.facts).await?)
    }

    pub(super) fn unreadable(&self, error: ConnectError) -> Failure {
        let table = self.facts.sql();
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

/// One table that is about to be read, with the facts that all steps of [`Recovery::table_rows`] use.
struct TableToRead<'a> {
    client: &'a Client,
    kind: RecoveryKind<'a>,
    occasion: Occasion<'a>,
    database: &'a Inspection,
    table: &'a Table,
    facts: &'a TableFacts,
    mapping: &'a Mapping,
    columns: &'a [StreamedColumn],
    row_filter: Option<&'a str>,
    outbox: &'a InspectedOutbox,
    standing: Option<String>,
}

/// The facts that narrow down the rows at risk. See the fields of [`SelectionFacts`] with the same names.
#[derive(Default)]
struct RiskFacts {
    new_children: Vec<u32>,
    inserted_by: Option<TrustedColumn>,
    snapshot: Option<SettledSnapshot>,
}

impl Recovery<'_> {
    pub(super) async fn table_rows(
        &self,
        inspected: &InspectedTable,
        database: &Inspection,
        range: RowRange,
        occasion: Occasion<'_>,
        joined: Option<&JoinRecord>,
        shared: &SharedFacts,
    ) -> Fallible<TableRowSelection> {
        let InspectedTable { table, facts, .. } = inspected;
        let (client, kind) = (&self.control, self.kind);
        let mapping = columns::mapping(table, facts)?;
        let columns = selection::columns(client, facts.oid).await?;
        let relation = Arc::new(relation(inspected, &columns, database.version));
        let row_filter = inspected.row_filter().map(shards::reopened);
        let outbox = outbox::inspect(client, table, facts.clone(), shared).await?;
        let source = TableToRead {
            client,
            kind,
            occasion,
            database,
            table,
            facts,
            mapping: &mapping,
            columns: &columns,
            row_filter,
            outbox: &outbox,
            standing: self.standing_sql(table, facts, &mapping, occasion).await?,
        };
        let recent = order::of_new_rows(client, table, facts, &mapping, &columns, horizon_of(range)).await?;
        let (selection, inserted_by) = source.selection(range, joined, &recent).await?;
        if let rows @ 1.. = count(client, facts, selection.undecided.as_deref()).await? {
            return Err(filter_needs_decision(table, &outbox, row_filter, rows));
        }
        let select_for_merging = source.statement(&relation, &selection, &recent, &recent.order_by).await?;
        let select = match source.commit_time(range, &recent, inserted_by.as_ref()).await? {
            Some(time) => {
                let order_by = format!("{time} NULLS FIRST, {}", recent.order_by);
                source.statement(&relation, &selection, &recent, &order_by).await?
            }
            None => select_for_merging.clone(),
        };
        let has_unordered_key = source.has_unordered_key(range, &selection, &recent).await?;
        let names = Vec::from_iter(relation.columns.iter().map(|column| quote_ident(&column.name))).join(", ");
        Ok(TableRowSelection {
            select_at_risk: format!("SELECT {names} FROM {} WHERE {}", facts.sql(), selection.at_risk),
            table: table.clone(),
            facts: facts.clone(),
            mapping,
            relation,
            select,
            select_for_merging,
            row_filter: row_filter.map(str::to_owned),
            given_up: count(client, facts, selection.given_up.as_deref()).await?,
            order_warning: recent.warning,
            sequence: recent.column.filter(|it| it.is_sequence && !kind.is_backfill()).map(|column| column.name),
            history: selection.history,
            has_unordered_key,
            inserted_by,
        })
    }
}

impl TableToRead<'_> {
    fn gap(&self) -> Option<&GapDetails> {
        if let Occasion::Gap(gap) = self.occasion { Some(&gap.details) } else { None }
    }

    /// Returns [`order::commit_time`] if a column would otherwise decide the order.
    async fn commit_time(
        &self,
        range: RowRange,
        recent: &RecentOrder,
        inserted_by: Option<&TrustedColumn>,
    ) -> Fallible<Option<String>> {
        let (Some(horizon), Some(_)) = (horizon_of(range), &recent.column) else { return Ok(None) };
        let column = inserted_by.map(TrustedColumn::sql);
        Ok(order::commit_time(self.client, self.table, self.facts, self.mapping, column.as_deref(), horizon).await?)
    }

    fn is_late_backfill(&self) -> bool {
        matches!(self.occasion, Occasion::Slot { is_late_backfill: true, .. })
    }

    /// Returns the conditions for the rows, and the column by which they identify the rows at risk.
    async fn selection(
        &self,
        range: RowRange,
        joined: Option<&JoinRecord>,
        recent: &RecentOrder,
    ) -> Fallible<(Selection, Option<TrustedColumn>)> {
        let TableToRead { client, kind, table, facts, mapping, outbox, .. } = *self;
        let new_table = match kind {
            RecoveryKind::FirstRows(_) => new_tables::find(client, facts.oid).await?,
            _ => None,
        };
        let is_left_to_slot = self.is_left_to_slot(new_table.as_ref()).await?;
        let is_covered = self.is_covered();
        let risk = match horizon_of(range) {
            Some(horizon) => self.risk_facts(horizon, is_covered.as_deref()).await?,
            None => RiskFacts::default(),
        };
        let is_late_backfill = self.is_late_backfill();
        let selection = select(&SelectionFacts {
            kind,
            range: new_tables::first_rows(new_table.as_ref(), range),
            table,
            facts,
            mapping,
            row_filter: self.row_filter,
            new_children: &risk.new_children,
            joined,
            inserted_by: risk.inserted_by.as_ref(),
            snapshot: risk.snapshot.as_ref(),
            order: recent.column.as_ref(),
            is_left_to_slot: is_left_to_slot.as_deref(),
            is_late_backfill,
            is_covered: is_covered.as_deref(),
            is_earlier: rewritten_history::condition(outbox, self.columns, self.gap()).as_deref(),
            is_given_up: is_given_up(client, table, outbox, is_late_backfill).await?.as_deref(),
            is_waiting: outbox.may_have_waiting_rows.then(|| outbox.is_waiting()).as_deref(),
            has_no_receipt: &outbox.has_no_receipt(client).await?,
        });
        Ok((selection, risk.inserted_by))
    }

    /// Returns [`SelectionFacts::is_left_to_slot`].
    async fn is_left_to_slot(&self, new_table: Option<&NewTable>) -> Fallible<Option<String>> {
        if self.is_late_backfill() {
            // The rows in the horizon's scope belong to the slot, whether or not it has sent them yet.
            return Ok(self.outbox.scope.condition.clone());
        }
        if !matches!(self.occasion, Occasion::Slot { slot: SlotHandling::Keep, .. }) {
            return Ok(None);
        }
        let interval = interval::read(self.client, self.table, self.facts, self.mapping).await?;
        let is_in_interval = interval.map(|interval| interval.contains);
        // The slot may also repeat rows outside the interval, which can be identified only in a new table.
        let is_in_slot = match (new_table, &self.database.checkpoint) {
            (Some(new_table), Some(checkpoint)) => new_table.is_in_slot(self.facts, checkpoint.confirmed_lsn),
            _ => None,
        };
        Ok(is_in_interval.into_iter().chain(is_in_slot).reduce(|first, second| format!("({first}) OR ({second})")))
    }

    /// Returns [`SelectionFacts::is_covered`]. The gap of a lost slot has suspended the table's interval.
    fn is_covered(&self) -> Option<String> {
        let Some(gap) = self.gap().filter(|gap| gap.lost_slot().is_some()) else {
            return self.outbox.scope.condition.clone();
        };
        let (id, first) = gap.interval.as_ref()?.first_id(self.facts)?;
        Some(format!("{} >= {first}", quote_ident(&id)))
    }

    async fn risk_facts(&self, horizon: u64, is_covered: Option<&str>) -> Fallible<RiskFacts> {
        let TableToRead { client, database, table, facts, .. } = *self;
        let is_after_upgrade = self.kind.is_after_upgrade();
        let mut new_children = selection::new_children(client, facts, &table.postgres.publication, horizon).await?;
        if is_after_upgrade && let Some(checkpoint) = &database.checkpoint {
            new_children.retain(|child| !fingerprint::names(&checkpoint.fingerprint, *child));
        }
        let watch = &LastRowWatch::new(table, facts);
        // A gap has kept the last row of the time at which the slot was lost.
        let last_row = self.gap().and_then(GapDetails::lost_slot).map(|lost| &lost.last_row);
        let inserted_by =
            self.trusted_column(ColumnHistory { horizon, is_after_upgrade, watch, last_row, is_covered }).await?;
        let mut snapshot = None;
        let may_use_snapshot = inserted_by.is_some() && self.gap().is_none() && !is_after_upgrade;
        if may_use_snapshot
            && let Some(checkpoint) = &database.checkpoint
            && checkpoint.horizon == Some(horizon)
        {
            snapshot = checkpoint::settled_snapshot(client, checkpoint).await?;
        }
        Ok(RiskFacts { new_children, inserted_by, snapshot })
    }

    async fn trusted_column(&self, history: ColumnHistory<'_>) -> Fallible<Option<TrustedColumn>> {
        match TrustedColumn::read(self.client, self.table, &self.outbox.mapping, self.columns, history).await {
            Err(error) if error.is_lock_timeout() && self.kind.relay().is_some() => Err(error.into()),
            // A later step waits for the lock, or reports why the table cannot be read.
            Err(error) if error.sqlstate().is_some() => Ok(None),
            column => Ok(column?),
        }
    }

    /// Returns [`TableRowSelection::has_unordered_key`].
    async fn has_unordered_key(
        &self,
        range: RowRange,
        selection: &Selection,
        recent: &RecentOrder,
    ) -> Fallible<Option<String>> {
        let (RowRange::AtRisk(_), Some(is_unordered)) = (range, &recent.is_unordered) else { return Ok(None) };
        if self.kind.relay().is_none() || !unknown_order::needs_order(self.table, self.mapping) {
            return Ok(None);
        }
        // The checkpoint has passed the rows of a gap.
        let checkpoint = if self.gap().is_some() { None } else { self.database.checkpoint.as_ref() };
        let conditions = format!("{} AND {is_unordered}", selection.rows);
        unknown_order::query(self.client, self.table, self.outbox, &conditions, checkpoint).await.map(Some)
    }

    /// Returns the statement that reads the selected rows in the order in which they are published.
    async fn statement(
        &self,
        relation: &Relation,
        selection: &Selection,
        recent: &RecentOrder,
        recent_order: &str,
    ) -> Fallible<String> {
        let TableToRead { client, kind, table, facts, mapping, .. } = *self;
        let mark = mapping.mark().map(|mark| mark.value.as_str());
        let is_backfill_with_marks = kind.is_backfill() && mark.is_some();
        let order_by = if matches!(kind, RecoveryKind::Backfill) || is_backfill_with_marks {
            let is_unpublished = mark.map_or("true".to_owned(), |mark| format!("{mark} IS NULL"));
            order::of_old_rows(client, facts, mapping, self.columns, &is_unpublished).await?
        } else {
            Some(recent_order.to_owned())
        };
        let key = Router::of_table(table)?.ordering_scope_sql(&facts.relation(), mapping)?;
        let successors = selection.successors.as_deref().zip(recent.column.as_ref());
        let rows = RowSelection {
            table: facts,
            columns: &relation.columns,
            condition: &selection.rows,
            order_by: order_by.as_deref(),
            mark,
            standing: self.standing.as_deref(),
            successors: successors.map(|(condition, column)| Successors {
                condition,
                key: &key,
                position: &column.name,
            }),
        };
        Ok(rows.sql())
    }
}

fn horizon_of(range: RowRange) -> Option<u64> {
    if let RowRange::AtRisk(horizon) = range { Some(horizon) } else { None }
}

/// Describes the table as the stream would.
fn relation(inspected: &InspectedTable, columns: &[StreamedColumn], version: u32) -> Relation {
    let publication = inspected.publication.clone().unwrap_or_default();
    let relation = selection::streamed_relation(&inspected.facts, columns, &publication, version);
    selection::with_served_name(relation, &inspected.table)
}

/// Returns [`SelectionFacts::is_given_up`].
async fn is_given_up(
    client: &Client,
    table: &Table,
    outbox: &InspectedOutbox,
    is_late_backfill: bool,
) -> Fallible<Option<String>> {
    let kinds: &[UnsentKind] =
        if is_late_backfill { &[UnsentKind::Discarded, UnsentKind::Withheld] } else { &[UnsentKind::Discarded] };
    let exists: bool = query::read(client, "walpost.unsent_messages").one(&outbox.has_unsent(kinds), &[]).await?;
    Ok(exists.then(|| match table.own.after_publish {
        AfterPublish::Mark if !is_late_backfill => outbox.is_discarded(),
        _ => outbox.is_unsent(kinds),
    }))
}

async fn count(client: &Client, table: &TableFacts, condition: Option<&str>) -> Fallible<u64> {
    let Some(condition) = condition else { return Ok(0) };
    let name = table.sql();
    let count = format!("SELECT count(*) FROM {name} WHERE {condition}");
    Ok(query::read(client, &name).one::<i64>(&count, &[]).await?.unsigned_abs())
}

fn filter_needs_decision(table: &Table, outbox: &InspectedOutbox, filter: Option<&str>, rows: u64) -> Failure {
    let own = RowFilter::parse(filter).own.unwrap_or_default();
    let changing = changing_columns(&own, table, &outbox.table, &outbox.mapping).join(", ");
    let (rows, name) = (counted(rows, "row"), outbox.table.sql());
    Failure::new(
        FailureKind::Decision,
        format!(
            "the row filter {own} excludes {rows} at risk in {name}, but they may have matched it before an UPDATE of \
             {changing}"
        ),
        format!(
            "if {changing} is never updated, run `walpost recover --filtered-rows skip`; to publish these rows too, use \
             `--filtered-rows publish`"
        ),
    )
}
