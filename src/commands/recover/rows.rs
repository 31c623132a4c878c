//! Selects the rows of one table with the same columns and row filter as the stream.

use std::sync::Arc;

use super::{Recovery, replication_failed};
use crate::catalog::{Inspection, PublicationFacts, TableFacts, columns};
use crate::commands::slot_admin::{refuse, refuse_if};
use crate::commands::{CommandError, CommandResult, exit};
use crate::config::Config;
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_ident;
use crate::pgoutput::Relation;
use crate::postgres::{ErrorKind, query};
use crate::store::backlog::PreSlotRows;
use crate::store::{first_rows, shard_layout, shards};
use crate::table::reader::TableReader;
use crate::table::recovery::{self, RowSelection, RowsAtRisk, StreamedColumn};

/// The rows of one table that are to be published.
pub(super) struct TableRows<'a> {
    pub config: &'a Config,
    pub table: TableFacts,
    pub mapping: Mapping,
    pub relation: Arc<Relation>,
    pub select: String,
    pub row_filter: Option<String>,
    /// A late backfill may leave unmarked rows from before walpost that are not known to be in Kafka.
    pub leaves_earlier_rows: bool,
}

impl TableRows<'_> {
    /// Replaces the reader's cursor. The table stays locked until the reader's transaction ends.
    pub async fn open(&self, reader: &mut TableReader) -> CommandResult {
        let Err(error) = reader.open(&self.select, self.relation.clone()).await else { return Ok(()) };
        let (ErrorKind::NotPermitted, Some(failure)) = (error.kind(), error.failure()) else {
            return Err(replication_failed(error));
        };
        let table = self.table.sql();
        let reason = format!("the role may not read all rows of {table}: {failure}");
        let remedy = format!(
            "as its owner run GRANT SELECT ON {table} TO the role, and with row security, as a superuser ALTER ROLE ... BYPASSRLS"
        );
        Err(CommandError::new(exit::NOT_PERMITTED, reason, remedy))
    }
}

impl Recovery<'_> {
    pub(super) async fn table_rows<'a>(
        &self,
        config: &'a Config,
        database: &Inspection,
        at_risk: RowsAtRisk,
    ) -> CommandResult<TableRows<'a>> {
        let (table, publication) = (database.usable_table()?, working_publication(config, database)?);
        let mapping = columns::mapping(config, table)?;
        if self.args.unmarked_only && mapping.mark().is_none() {
            let reason =
                "the table has no column published_at, so it is unknown which rows another relay has published";
            return Err(CommandError::new(exit::USAGE, reason, "set columns.published_at to the column that it marks"));
        }
        let columns = recovery::columns(&self.control, table.oid).await?;
        let relation = Arc::new(recovery::streamed_relation(table, &columns, publication, database.version));
        let row_filter = publication.row_filter().map(|filter| shards::reopened(filter).to_owned());
        let (backlog, leaves_earlier_rows) = match self.late_backlog(database).await? {
            Some(backlog) => self.late_rows(&backlog, table, &mapping, row_filter.as_deref()).await?,
            None => (None, false),
        };
        let conditions: Vec<String> = row_filter.iter().chain(&backlog).map(|part| format!("({part})")).collect();
        let select = RowSelection {
            table,
            columns: &relation.columns,
            at_risk,
            row_filter: (!conditions.is_empty()).then_some(&conditions.join(" AND ")),
            order_by: order_by(&mapping, &columns, self.args.backfill).as_deref(),
            mark: mapping.mark().map(|mark| mark.value.as_str()),
            unmarked_only: self.args.unmarked_only,
        }
        .sql();
        Ok(TableRows { config, table: table.clone(), mapping, relation, select, row_filter, leaves_earlier_rows })
    }

    /// The condition for the rows of a late backfill, and whether it leaves out rows that clean-up protects.
    ///
    /// An UPDATE renews `xmin`, so a row from before the slot on which the polling relay has counted an attempt is not in
    /// `backlog` any more. Such a row is found by its key instead.
    async fn late_rows(
        &self,
        backlog: &PreSlotRows,
        table: &TableFacts,
        mapping: &Mapping,
        row_filter: Option<&str>,
    ) -> CommandResult<(Option<String>, bool)> {
        let client = &self.control;
        let outbox = shard_layout::outbox_of(client, &self.config.postgres.slot).await?;
        let first = first_rows::read(client, &outbox, table, mapping).await?;
        let (Some(first), Some(mark)) = (first, mapping.mark()) else { return Ok((Some(backlog.condition()), true)) };
        let is_earlier = first_rows::is_earlier(&outbox, table, mapping, first);
        let is_updated = first_rows::is_written_since(client, &outbox, table).await?;
        let selected = format!("({}) OR ({is_earlier}) AND {is_updated}", backlog.condition());
        let (name, passes) = (table.sql(), row_filter.unwrap_or("true"));
        let others =
            format!("{name} WHERE ({is_earlier}) AND {} IS NULL AND ({passes}) AND NOT ({selected})", mark.value);
        let left: i64 = query::read(client, &name).one(&format!("SELECT count(*) FROM {others}"), &[]).await?;
        Ok((Some(selected), left > 0))
    }
}

/// By `id` if a sequence fills it; it need not be published. A polling relay that counts its attempts updates its rows, so in a
/// backfill the age of `xmin` means nothing: any integer `id` is better then, or else the creation time.
fn order_by(mapping: &Mapping, columns: &[StreamedColumn], backfill: bool) -> Option<String> {
    let column = |field| mapping.column_name(field).and_then(|name| columns.iter().find(|it| *it.name == **name));
    // int8, int2, int4
    let id = column(Field::Id).filter(|id| id.sequence || backfill && matches!(id.type_oid, 20 | 21 | 23));
    let time = column(Field::CreatedAt).filter(|_| backfill);
    let by_time = |time: &StreamedColumn| format!("{}, {}", quote_ident(&time.name), recovery::BY_AGE);
    id.map(|id| quote_ident(&id.name)).or(time.map(by_time))
}

/// What commits after the new slot is created has to come through the publication.
pub(super) fn working_publication<'a>(
    config: &Config,
    database: &'a Inspection,
) -> CommandResult<&'a PublicationFacts> {
    columns::mapped_columns(config, database.usable_table()?)?;
    let publication = database.publication.as_ref();
    if let Some(publication) = publication.filter(|publication| publication.covers() && publication.inserts) {
        return refuse_if(publication.unusable()).map(|()| publication);
    }
    let (name, table) = (&config.postgres.publication, database.usable_table()?.sql());
    let mut remedy = format!("as the owner of the table run: {}", database.publication_script(config));
    if let Some(other) = publication.and_then(|publication| publication.other_tables.first()) {
        let own = "its own slot and publication (postgres.slot, postgres.publication)";
        remedy = format!("if {} is another outbox, give {table} {own}; otherwise, {remedy}", other.sql());
    }
    refuse(format!("the publication {name} does not carry the inserts into {table}, so nothing would stream"), remedy)
}
