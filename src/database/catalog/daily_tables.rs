//! Finds the outbox tables for which an earlier release has created a partition each day. This release creates none, so
//! `setup` gives such a table a default partition. No partition or row may be dropped here.

use super::setup_plan::{SetupObjectKind, SetupStep, ring};
use crate::config::Outbox;
use crate::names::{TableName, quote_literal};
use crate::postgres::{Client, QueryError, query};
use crate::sql::block;

const WHAT: &str = "the partitioned tables";
/// The end of the default partition's name.
pub(super) const SUFFIX: &str = "_other_days";

/// A table whose daily partitions an earlier release would maintain.
pub(crate) struct DailyTable {
    pub oid: u32,
    pub name: TableName,
    pub has_default: bool,
}

/// Returns the daily tables of the outbox. This reads no stored state, so it works with any format.
pub(crate) async fn of_outbox(client: &Client, outbox: &Outbox) -> Result<Vec<DailyTable>, QueryError> {
    let catalogs = query::read(client, WHAT);
    let candidates: Vec<(u32, String, String, bool)> = catalogs.all(statement!(daily_tables, candidates), &[]).await?;
    let mut found = Vec::new();
    if candidates.is_empty() {
        return Ok(found);
    }
    let first = super::recorded_table(client, outbox).await?;
    let is_daily = format!("SELECT {} FROM pg_class c WHERE c.oid = $1::oid", statement!(daily_tables, is_daily));
    for (oid, schema, name, has_default) in candidates {
        let is_listed = oid == first.oid || outbox.list.entry_of(&schema, &name).is_some();
        if is_listed && catalogs.first::<bool>(&is_daily, &[&oid]).await? == Some(true) {
            found.push(DailyTable { oid, name: TableName::qualified(&schema, &name), has_default });
        }
    }
    Ok(found)
}

impl DailyTable {
    /// Returns the step after which the table accepts every insert, and no release treats it as a daily one.
    pub(crate) fn conversion(&self) -> SetupStep {
        let table = self.name.to_string();
        let partition = ring::part(&self.name, SUFFIX);
        let words = [
            ("outbox_messages", &*table),
            ("table_text", &quote_literal(&table)),
            ("new_partition", &partition),
            ("partition_text", &quote_literal(&partition)),
        ];
        let title = format!("default partition of {table}, which replaces its future daily partitions");
        SetupStep::todo(SetupObjectKind::Table, title, block(statement!(daily_tables, convert), &words))
    }
}
