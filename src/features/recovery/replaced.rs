//! Lets a recovery handle a table that the publication lacks, because it was recreated, partitioned or added with older
//! rows.

use super::{OperatorChoices, Recovery, RecoveryKind};
use crate::config::{ListedTable, Outbox, Table, TableOrigin, TableState};
use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::setup_plan::{SetupObjectKind, SetupStep, filter_clause, lock_briefly};
use crate::database::catalog::{self, Inspection, PublishedTable, update_trigger};
use crate::database::slot_admin::inspect;
use crate::database::state::table_list::{RowRange, Watches};
use crate::database::state::{shard_layout, steps};
use crate::failure::Fallible;
use crate::features::evidence::outbox;
use crate::features::joining::{self, OlderRows};
use crate::features::shards;
use crate::names::quote_ident;
use crate::postgres::Client;

/// The tables of a shared slot that wait for an operator, because they were recreated or have older rows. They join with
/// their rows, while the other tables continue.
pub(crate) struct WaitingTables {
    tables: Vec<Table>,
    wanted: RowRange,
    is_slot_free: bool,
}

impl WaitingTables {
    /// Returns `None` if there are no such tables, their rows are not wanted, or the slot needs a recovery first.
    pub(crate) async fn find(
        client: &Client,
        outbox: &Outbox,
        kind: RecoveryKind<'_>,
    ) -> Fallible<Option<WaitingTables>> {
        let is_replaced = |table: &ListedTable| matches!(table.state, TableState::Waiting(TableOrigin::Replaces(_)));
        let tables = match kind {
            RecoveryKind::Operator(OperatorChoices { all_rows: true, .. }) => outbox.tables_where(is_replaced),
            RecoveryKind::Backfill => with_older_rows(client, outbox).await?,
            _ => Vec::new(),
        };
        if tables.is_empty() {
            return Ok(None);
        }
        let database = inspect(client, outbox).await?;
        if !matches!(database.verdict(outbox, None), ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. }) {
            return Ok(None);
        }
        let wanted = if kind.skips_marked_rows() { RowRange::Unmarked } else { RowRange::All };
        Ok(Some(WaitingTables { tables, wanted, is_slot_free: database.slot_holder().is_none() }))
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.tables.iter().map(|table| table.own.name.clone()).collect()
    }

    /// Counts the rows that the tables would bring.
    pub(crate) async fn count(&self, client: &Client) -> Fallible<u64> {
        let mut rows = 0;
        for table in &self.tables {
            let facts = outbox::find_table(client, table).await?;
            let conditions = self.wanted.conditions(table, &facts, &catalog::columns::mapping(table, &facts)?);
            rows += catalog::count_rows(client, &facts, &conditions.is_unpublished).await?.unsigned_abs();
        }
        Ok(rows)
    }

    /// Adds the tables to the publication, and returns the number of rows that they have brought.
    pub(crate) async fn join(&self, client: &Client, outbox: &Outbox) -> Fallible<u64> {
        if self.is_slot_free {
            Watches::read(client, outbox).await?.store(client, outbox, false).await?;
        }
        let mut rows = 0;
        for table in &self.tables {
            rows += joining::join(client, table, self.wanted, OlderRows::NeedDecision).await?.unwrap_or_default();
        }
        Ok(rows)
    }
}

async fn with_older_rows(client: &Client, outbox: &Outbox) -> Fallible<Vec<Table>> {
    let mut tables = Vec::new();
    for table in outbox.tables_where(|table| matches!(table.state, TableState::Waiting(_))) {
        let is_older = table.listed.state == TableState::Waiting(TableOrigin::Older);
        if is_older || joining::has_undecided_rows(client, &table, &outbox::find_table(client, &table).await?).await? {
            tables.push(table);
        }
    }
    Ok(tables)
}

impl Recovery<'_> {
    /// If the only table was replaced, this makes the inspection show it as published, and returns the step that
    /// publishes it.
    pub(super) async fn assume_published(&self, database: &mut Inspection) -> Fallible<Option<SetupStep>> {
        let outbox = self.outbox;
        let (Some(only), Some(table), Some(checkpoint), Some(publication)) =
            (outbox.only_table(), database.lookup.found(), &database.checkpoint, &mut database.publication)
        else {
            return Ok(None);
        };
        let has_old_entry =
            database.was_partitioned && publication.tables.iter().any(|it| it.oid == checkpoint.table_oid);
        if checkpoint.table_oid == table.oid
            || publication.covers()
            || publication.other_tables.len() > usize::from(has_old_entry)
        {
            return Ok(None);
        }
        let layout = shard_layout::read(&self.control, outbox.postgres.outbox_name()).await?;
        let row_filter = match layout.places.iter().find(|shard| shard.slot == outbox.postgres.slot) {
            Some(shard) => shards::row_filter(&only, table, shard)?,
            None => Some(only.own.row_filter.clone()).filter(|filter| !filter.is_empty()),
        };
        let (name, sql) = (quote_ident(&publication.name), table.sql());
        let filter = row_filter.as_deref().map(filter_clause).unwrap_or_default();
        publication.in_itself = true;
        publication.published =
            vec![PublishedTable { schema: table.schema.clone(), name: table.name.clone(), columns: None, row_filter }];
        let alter = match has_old_entry {
            true => update_trigger::keeping_entry(
                &publication.name,
                &format!("ALTER PUBLICATION {name} SET TABLE {sql}{filter}"),
            ),
            false => format!("ALTER PUBLICATION {name} ADD TABLE {sql}{filter}"),
        };
        let add = lock_briefly(&sql, "SHARE") + &alter;
        Ok(Some(SetupStep::todo(
            SetupObjectKind::Publication,
            format!("the entry for {sql} in publication {name}"),
            add,
        )))
    }

    /// Adds a table that has replaced the outbox to the publication.
    pub(super) async fn publish_replacement(&self) -> Fallible {
        let mut database = inspect(&self.control, self.outbox).await?;
        if (self.kind.reads_all_rows() || database.was_partitioned)
            && let Some(step) = self.assume_published(&mut database).await?
        {
            steps::run(&self.control, &step, None).await?;
        }
        if self.outbox.postgres.update_trigger
            && let Some(table) = database.table()
        {
            // The relay warns if this role may not install the trigger.
            let step = update_trigger::installation_by(&self.control, &table.table_name()).await?;
            let _ = steps::attempt(&self.control, &step, None).await;
        }
        Ok(())
    }
}
