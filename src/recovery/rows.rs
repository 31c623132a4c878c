//! Collects the facts for the `selection` of one table's rows, and opens those rows with the same columns as the stream.

use std::sync::Arc;

use super::selection::{SelectionFacts, changing_columns, select};
use super::{Recovery, RecoveryKind, SlotHandling, earlier_rows, log_lock_wait, replication_failed, try_again};
use crate::catalog::row_filter::RowFilter;
use crate::catalog::{InspectedTable, Inspection, TableFacts, columns, fingerprint};
use crate::config::{AfterPublish, Table, TableState};
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::outbox::Mapping;
use crate::message::router::Router;
use crate::names::quote_ident;
use crate::operations::outbox;
use crate::operations::slot_admin::{refuse, refuse_if};
use crate::pgoutput::Relation;
use crate::postgres::{Client, ConnectError, ErrorKind, grants_command, query};
use crate::relay::table_publisher::{TablePublisher, ValidatedTable};
use crate::store::definition::JoinRecord;
use crate::store::gaps::Gap;
use crate::store::parked::recognition::ParkedRows;
use crate::store::table_list::RowRange;
use crate::store::{checkpoint, interval, new_tables, pre_slot_rows, shards};
use crate::table::evidence::InspectedOutbox;
use crate::table::inserted_by::{ColumnHistory, TrustedColumn};
use crate::table::last_row::LastRowWatch;
use crate::table::order;
use crate::table::reader::TableReader;
use crate::table::recovery::{self, RowSelection, StreamedColumn, Successors};
use crate::table::unsent::UnsentKind;
use crate::units::counted;

/// The rows of one table that are to be published.
pub(crate) struct TableRowSelection {
    pub table: Table,
    pub facts: TableFacts,
    pub mapping: Mapping,
    pub relation: Arc<Relation>,
    pub select: String,
    /// This also selects the rows that are omitted on purpose, and does not sort.
    pub(super) select_at_risk: String,
    pub row_filter: Option<String>,
    /// The number of rows that are omitted because their messages were discarded. In a late backfill, it also includes
    /// skipped and dead-lettered messages.
    pub given_up: u64,
    /// See [`order::RecentOrder::warning`].
    pub order_warning: Option<Diagnosis>,
    /// The quoted column by which `select` is ordered, if a sequence fills it.
    pub(super) sequence: Option<String>,
    /// The condition for the selected rows that seem to be history, if there can be any.
    pub(super) history: Option<String>,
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
        let name = self.facts.sql();
        let is_same = log_lock_wait(&name, reader.lock(&self.facts)).await.map_err(|error| self.unreadable(error))?;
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
        reader.prefer_index(self.is_indexed()).await.map_err(replication_failed)?;
        let relation = self.relation.clone();
        let opened = match streamed {
            Some(streamed) => publisher.open_gap(&mut source, reader, &self.select, relation, streamed).await,
            None => publisher.open(&mut source, reader, &self.select, relation).await,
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

impl Recovery<'_> {
    pub(super) async fn table_rows(
        &self,
        inspected: &InspectedTable,
        database: &Inspection,
        range: RowRange,
        occasion: Occasion<'_>,
        joined: Option<&JoinRecord>,
    ) -> Fallible<TableRowSelection> {
        let InspectedTable { table, facts, .. } = inspected;
        let client = &self.control;
        let mapping = columns::mapping(table, facts)?;
        let columns = recovery::columns(client, facts.oid).await?;
        let relation = Arc::new(relation(inspected, &columns, database.version));
        let row_filter = inspected.row_filter().map(|filter| shards::reopened(filter).to_owned());
        let outbox = outbox::inspect(client, table, facts.clone()).await?;
        let gap = if let Occasion::Gap(gap) = occasion { Some(gap) } else { None };
        let horizon = if let RowRange::AtRisk(horizon) = range { Some(horizon) } else { None };
        let recent = order::of_new_rows(client, table, facts, &mapping, &columns, horizon).await?;
        let is_late_backfill = matches!(occasion, Occasion::Slot { is_late_backfill: true, .. });
        let new_table = match self.kind {
            RecoveryKind::FirstRows(_) => new_tables::find(client, facts.oid).await?,
            _ => None,
        };
        let range = new_tables::first_rows(new_table.as_ref(), range);
        let is_left_to_slot = match occasion {
            // The rows in the horizon's scope belong to the slot, whether or not it has sent them yet.
            _ if is_late_backfill => outbox.scope.condition.clone(),
            // The slot may also repeat rows outside the interval, which can be identified only in a new table.
            Occasion::Slot { slot: SlotHandling::Keep, .. } => {
                let is_in_interval =
                    interval::read(client, table, facts, &mapping).await?.map(|interval| interval.contains);
                let is_in_slot = match (&new_table, &database.checkpoint) {
                    (Some(new_table), Some(checkpoint)) => new_table.is_in_slot(facts, checkpoint.confirmed_lsn),
                    _ => None,
                };
                is_in_interval.into_iter().chain(is_in_slot).reduce(|first, second| format!("({first}) OR ({second})"))
            }
            _ => None,
        };
        // A gap has suspended the table's interval, and has kept the last row of that time.
        let (last_row, is_covered) = match gap.map(|gap| (gap.details.lost_slot(), &gap.details.interval)) {
            Some((Some(lost), interval)) => {
                let start = interval.as_ref().and_then(|interval| interval.first_id(facts));
                (Some(&lost.last_row), start.map(|(id, first)| format!("{} >= {first}", quote_ident(&id))))
            }
            _ => (None, outbox.scope.condition.clone()),
        };
        let (mut new_children, mut inserted_by) = (Vec::new(), None);
        if let Some(horizon) = horizon {
            new_children = recovery::new_children(client, facts, &table.postgres.publication, horizon).await?;
            if let Some(checkpoint) = database.checkpoint.as_ref().filter(|_| self.kind.is_after_upgrade()) {
                new_children.retain(|child| !fingerprint::names(&checkpoint.fingerprint, *child));
            }
            let watch = &LastRowWatch::new(table, facts);
            let is_after_upgrade = self.kind.is_after_upgrade();
            let history =
                ColumnHistory { horizon, is_after_upgrade, watch, last_row, is_covered: is_covered.as_deref() };
            inserted_by = self.trusted_column(table, &outbox, &columns, history).await?;
        }
        let mut snapshot = None;
        let may_use_snapshot = inserted_by.is_some() && gap.is_none() && !self.kind.is_after_upgrade();
        if may_use_snapshot
            && let Some(checkpoint) = &database.checkpoint
            && checkpoint.horizon == horizon
        {
            snapshot = checkpoint::settled_snapshot(client, database.schema, checkpoint).await?;
        }
        let selection = select(&SelectionFacts {
            kind: self.kind,
            range,
            table,
            facts,
            mapping: &mapping,
            row_filter: row_filter.as_deref(),
            new_children: &new_children,
            joined,
            inserted_by: inserted_by.as_ref(),
            snapshot: snapshot.as_ref(),
            order: recent.column.as_ref(),
            is_left_to_slot: is_left_to_slot.as_deref(),
            is_late_backfill,
            is_covered: is_covered.as_deref(),
            is_earlier: earlier_rows::condition(&outbox, &columns, gap.map(|gap| &gap.details)).as_deref(),
            is_given_up: is_given_up(client, table, &outbox, is_late_backfill).await?.as_deref(),
            has_no_receipt: &outbox.has_no_receipt(client).await?,
        });

        if let rows @ 1.. = count(client, facts, selection.undecided.as_deref()).await? {
            return Err(filter_needs_decision(table, &outbox, row_filter.as_deref(), rows));
        }
        let mark = mapping.mark().map(|mark| mark.value.as_str());
        let is_backfill_of_queue = matches!(self.kind, RecoveryKind::Backfill) && pre_slot_rows::is_queue(table, facts);
        let order_by = if is_backfill_of_queue || (self.kind.is_backfill() && mark.is_some()) {
            let is_unpublished = mark.map_or("true".to_owned(), |mark| format!("{mark} IS NULL"));
            order::of_old_rows(client, facts, &mapping, &columns, &is_unpublished).await?
        } else {
            recent.order_by
        };
        let key = Router::of_table(table)?.ordering_scope_sql(&facts.relation(), &mapping)?;
        let successors = selection.successors.as_deref().zip(recent.column.as_ref());
        let select = RowSelection {
            table: facts,
            columns: &relation.columns,
            condition: &selection.rows,
            order_by: order_by.as_deref(),
            mark,
            successors: successors.map(|(condition, column)| Successors {
                condition,
                key: &key,
                position: &column.name,
            }),
        }
        .sql();
        let names = Vec::from_iter(relation.columns.iter().map(|column| quote_ident(&column.name))).join(", ");
        Ok(TableRowSelection {
            select_at_risk: format!("SELECT {names} FROM {} WHERE {}", facts.sql(), selection.at_risk),
            table: table.clone(),
            facts: facts.clone(),
            mapping,
            relation,
            select,
            row_filter,
            given_up: count(client, facts, selection.given_up.as_deref()).await?,
            order_warning: recent.warning,
            sequence: recent.column.filter(|it| it.is_sequence && !self.kind.is_backfill()).map(|column| column.name),
            history: selection.history,
            inserted_by,
        })
    }

    async fn trusted_column(
        &self,
        table: &Table,
        outbox: &InspectedOutbox,
        columns: &[StreamedColumn],
        history: ColumnHistory<'_>,
    ) -> Fallible<Option<TrustedColumn>> {
        match TrustedColumn::read(&self.control, table, &outbox.mapping, columns, history).await {
            Err(error) if error.is_lock_timeout() && self.kind.relay().is_some() => Err(error.into()),
            // A later step waits for the lock, or reports why the table cannot be read.
            Err(error) if error.sqlstate().is_some() => Ok(None),
            column => Ok(column?),
        }
    }
}

/// Describes the table as the stream would. A table that was renamed out of its pattern keeps its former name.
fn relation(inspected: &InspectedTable, columns: &[StreamedColumn], version: u32) -> Relation {
    let publication = inspected.publication.clone().unwrap_or_default();
    let mut relation = recovery::streamed_relation(&inspected.facts, columns, &publication, version);
    let listed = &inspected.table.listed;
    if listed.state == TableState::Gone {
        relation.schema = listed.name.schema.clone().unwrap_or(relation.schema);
        relation.name.clone_from(&listed.name.name);
    }
    relation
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

/// Fails unless the publication will include the rows that commit after the new slot is created.
pub(super) fn require_publication(table: &Table, database: &Inspection) -> Fallible {
    columns::mapped_columns(table, database.usable_table()?)?;
    let publication = database.publication.as_ref();
    if let Some(publication) = publication.filter(|publication| publication.covers() && publication.inserts) {
        return refuse_if(publication.ancestor_problem(database.usable_table()?).or(publication.unusable()));
    }
    let name = &table.postgres.publication;
    let table_name = database.usable_table()?.sql();
    let mut remedy = format!("run this SQL as the owner of the table: {}", database.publication_script(table));
    if let Some(other) = publication.and_then(|publication| publication.other_tables.first()) {
        let own = "its own slot and publication (postgres.slot, postgres.publication)";
        let other = other.sql();
        let name = quote_ident(name);
        remedy = format!(
            "if {other} is another outbox, give {table_name} {own}; otherwise, {remedy}\n\
             ALTER PUBLICATION {name} DROP TABLE {other};"
        );
    }
    refuse(
        format!("the publication {name} does not include the inserts into {table_name}, so no rows would be streamed"),
        remedy,
    )
}
