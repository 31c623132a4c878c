//! Notices the migrations of the outbox tables. The stream has only the names of columns, so a new session must read the
//! catalog before a row with a renamed column can be mapped.

use crate::database::catalog::{self, ColumnFacts, InspectedTable, TableFacts, columns};
use crate::features::scheduled::later_column;
use crate::message::outbox::Field;
use crate::postgres::{Client, QueryError, query};

/// A table with the columns that the last check found.
pub(super) struct WatchedColumns {
    inspected: InspectedTable,
    /// The numbers and names of the columns, as the statement `changed_tables` computes them.
    description: String,
}

impl WatchedColumns {
    pub(super) fn new(inspected: InspectedTable) -> WatchedColumns {
        let columns = inspected.facts.columns.iter().map(|column| format!("{} {}", column.number, column.name));
        WatchedColumns { description: Vec::from_iter(columns).join(","), inspected }
    }

    /// Describes a change that the session cannot follow. A dropped column that has had a value is none, because the
    /// rows before the change are still published, and the first row after it is held.
    fn outdating_change(&self, now: &TableFacts, empty_columns: &[i32]) -> Option<String> {
        let InspectedTable { table, facts, .. } = &self.inspected;
        let id = columns::mapping(table, facts).ok().and_then(|mapping| mapping.column_name(Field::Id).cloned());
        let matters = |was: &&ColumnFacts| {
            if let Some(same) = now.columns.iter().find(|column| column.number == was.number) {
                return same.name != was.name;
            }
            // Cleanup finds its rows by these columns.
            let is_key = was.key || id.as_deref() == Some(&was.name);
            is_key || empty_columns.contains(&i32::from(was.number)) || now.has_column(&was.name)
        };
        let column = facts.columns.iter().find(matters)?;
        Some(format!("the column {:?} of {} was renamed, replaced or dropped", column.name, now.sql()))
    }

    async fn usable_due_column(&self, client: &Client) -> Result<Option<String>, QueryError> {
        let usable = later_column::usable(client, &self.inspected).await?;
        Ok(usable.map(|_| format!("the rows of {} can now wait for available_at", self.inspected.facts.sql())))
    }
}

/// Returns why a new session must map the columns again. This takes one statement on the catalog, unless a table has
/// changed, or the first one has a due column that the relay cannot use yet.
pub(super) async fn check(client: &Client, tables: &mut [&mut WatchedColumns]) -> Result<Option<String>, QueryError> {
    let (oids, descriptions): (Vec<u32>, Vec<&str>) =
        tables.iter().map(|table| (table.inspected.facts.oid, &*table.description)).unzip();
    let catalogs = query::read(client, "the columns").recurring();
    let changed: Vec<u32> = catalogs.all(statement!(known_columns, changed_tables), &[&oids, &descriptions]).await?;
    let changed = if changed.is_empty() { Vec::new() } else { catalog::tables_with_oids(client, &changed).await? };
    for facts in changed {
        let Some(table) = tables.iter_mut().find(|table| table.inspected.facts.oid == facts.oid) else { continue };
        let params: query::Params<'_> = &[&table.inspected.table.postgres.outbox_name(), &facts.oid];
        let empty_columns =
            query::read(client, "walpost.columns").all(statement!(known_columns, empty), params).await?;
        if let Some(change) = table.outdating_change(&facts, &empty_columns) {
            return Ok(Some(change));
        }
        let now = WatchedColumns::new(InspectedTable { facts, ..table.inspected.clone() });
        if let Some(change) = now.usable_due_column(client).await? {
            return Ok(Some(change));
        }
        let known_warnings = table.inspected.undecided_columns();
        for warning in now.inspected.undecided_columns().iter().filter(|it| !known_warnings.contains(it)) {
            tracing::warn!("{warning}");
        }
        **table = now;
    }
    // The owner may have run `walpost setup` in the meantime. The caller lets the tables take turns.
    match tables.first() {
        Some(table) => table.usable_due_column(client).await,
        None => Ok(None),
    }
}
