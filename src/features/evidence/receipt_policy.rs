//! Decides which rows of a table need receipts as their evidence.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64};

use crate::config::{AfterPublish, Table, TableState};
use crate::database::catalog::{InspectedTable, TableFacts, columns};
use crate::features::evidence::HorizonScope;
use crate::features::evidence::mode::CleanupMode;
use crate::postgres::{Client, QueryError, query};
use crate::stream::window::receipts::{ReceiptPolicy, RowsOutsideHorizon, TableReceiptPlan};

/// The maximum number of receipts that a session issues for [`RowsOutsideHorizon`]. Without cleanup, nothing removes
/// the receipts of a plain table.
const EARLY_RECEIPTS_MAX: i64 = 250_000;

impl ReceiptPolicy {
    /// Reads the policy for a table. `row_filter` is the filter of the table's publication.
    pub async fn read(
        client: &Client,
        table: &Table,
        facts: &TableFacts,
        row_filter: Option<&str>,
    ) -> Result<ReceiptPolicy, QueryError> {
        let without_receipts = ReceiptPolicy {
            identity: Arc::new(columns::identity(table, facts)),
            plan: None,
            is_for_after_publish: table.own.after_publish != AfterPublish::Keep,
            is_only_evidence: AtomicBool::new(false),
            early_rows: None,
            lacks_select: false,
        };
        let is_served = table.listed.state == TableState::Served;
        let matching = columns::mapping(table, facts).ok().zip(columns::mapped_columns(table, facts).ok());
        if matching.is_none() && !is_served {
            return Ok(without_receipts);
        }
        // Without SELECT, the role could never remove the receipts of rows that the application deletes. A record that
        // differs from the relay's is no evidence.
        let privileges = query::read(client, "the table's privileges");
        if !privileges.one::<bool>(statement!(cleanup, right), &[&facts.oid, &"SELECT"]).await? {
            return Ok(ReceiptPolicy { lacks_select: is_served, ..without_receipts });
        }
        if !table.differences_from_relay().is_empty() {
            return Ok(without_receipts);
        }
        let Some((mapping, mapped)) = matching else {
            // Without a mapping, it is unknown whether the horizon will cover these rows.
            let plan = TableReceiptPlan::FromStream(Box::new(table.clone()), Box::new(facts.clone()));
            return Ok(ReceiptPolicy { plan: Some(plan), is_only_evidence: AtomicBool::new(true), ..without_receipts });
        };
        let HorizonScope { not_plain, first_id, .. } =
            HorizonScope::read(client, table, facts, &mapping, row_filter).await?;
        if let Some(why) = not_plain {
            tracing::debug!("the published rows of {} are recorded in walpost.receipts, because {why}", facts.sql());
        }
        let limit = if CleanupMode::asked_for(table).is_empty() { EARLY_RECEIPTS_MAX } else { i64::MAX };
        let early_rows = first_id.filter(|(_, first_row)| *first_row > 0).map(|(id_column, first_row)| {
            RowsOutsideHorizon { id_column, first_row, receipts_left: AtomicI64::new(limit) }
        });
        Ok(ReceiptPolicy {
            plan: Some(TableReceiptPlan::FromCatalog(columns::receipt_plan(table, facts, &mapping, &mapped))),
            is_only_evidence: AtomicBool::new(not_plain.is_some()),
            early_rows,
            ..without_receipts
        })
    }

    /// Reads the policies of many tables without waiting for a round trip for each.
    pub async fn read_all(client: &Client, tables: &[InspectedTable]) -> Result<Vec<Arc<ReceiptPolicy>>, QueryError> {
        let reads =
            query::pipelined(tables, |read| ReceiptPolicy::read(client, &read.table, &read.facts, read.row_filter()));
        reads.await.into_iter().map(|policy| policy.map(Arc::new)).collect()
    }
}
