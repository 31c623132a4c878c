//! Uses the catalog and the statistics to detect changes to the outbox tables that do not appear in the stream.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::catalog::{self, RelationKind, TableFacts};
use crate::config::{AfterPublish, Config};
use crate::postgres::{Client, QueryError, query};
use crate::relay::receipts::ReceiptPolicy;
use crate::store::interval;
use crate::store::receipts::{self, ReceiptAccess};

/// The interval between polls. Each poll inspects one table, so the cost does not depend on the number of tables.
const POLL_EVERY: Duration = Duration::from_secs(4);

/// Watches the tables of one session, in round-robin order.
pub struct TableWatch {
    tables: Vec<WatchedTable>,
    next_poll: Instant,
}

/// A table, with the observations from its earlier polls.
struct WatchedTable {
    facts: TableFacts,
    policy: Option<Arc<ReceiptPolicy>>,
    /// The number of updates at the first poll, or None before that poll.
    updates: Option<i64>,
    /// The partitions that existed before they were attached, or None before the first poll.
    attached: Option<Vec<u32>>,
    warned_of_updates: bool,
    warned_of_successor: bool,
}

impl TableWatch {
    pub fn new(tables: &[TableFacts], policies: &[Arc<ReceiptPolicy>]) -> TableWatch {
        let watch = |facts: &TableFacts| WatchedTable {
            facts: facts.clone(),
            policy: policies.iter().find(|policy| policy.table_oid() == facts.oid).cloned(),
            updates: None,
            attached: None,
            warned_of_updates: false,
            warned_of_successor: false,
        };
        TableWatch { tables: tables.iter().map(watch).collect(), next_poll: Instant::now() }
    }

    pub(super) async fn poll(&mut self, client: &Client, config: &Config) -> Result<(), QueryError> {
        let has_several = self.tables.len() > 1;
        let Some(table) = self.tables.first_mut().filter(|_| Instant::now() >= self.next_poll) else { return Ok(()) };
        table.check_updates(client, &config.of_table(&table.facts.schema, &table.facts.name)).await?;
        if table.facts.kind == RelationKind::Partitioned && receipts::access(client).await? == ReceiptAccess::Writable {
            table.check_partitions(client, config.postgres.outbox()).await?;
        }
        if has_several {
            table.check_successor(client).await?;
        }
        self.tables.rotate_left(1);
        self.next_poll = Instant::now() + POLL_EVERY;
        Ok(())
    }
}

impl WatchedTable {
    async fn check_updates(&mut self, client: &Client, config: &Config) -> Result<(), QueryError> {
        let (inserted, updated) = catalog::row_activity(client, self.facts.oid).await?;
        let before = *self.updates.get_or_insert(updated);
        // Marking rows as published also causes about one update per row.
        let is_updated =
            updated > before && (config.after_publish != AfterPublish::Mark || updated > inserted + inserted / 2);
        if is_updated && !std::mem::replace(&mut self.warned_of_updates, true) {
            tracing::warn!(
                "rows of {} are being updated, and walpost publishes each row as it was inserted, even if the same \
                 transaction updates it; this is harmless only if the updates do not change the event's columns, as \
                 when a polling relay marks rows",
                self.facts.sql()
            );
        }
        Ok(())
    }

    async fn check_partitions(&mut self, client: &Client, outbox: &str) -> Result<(), QueryError> {
        let statement = interval::attached_partitions(outbox, self.facts.oid);
        let attached: Vec<u32> = query::read(client, "the partitions").all(&statement, &[]).await?;
        if self.attached.as_ref().is_some_and(|known| attached.iter().any(|oid| !known.contains(oid))) {
            tracing::warn!(
                "an existing table was attached to {} as a partition: the rows that it already held are not \
                 published, and cleanup keeps them",
                self.facts.sql()
            );
        }
        self.policy.iter().filter(|_| !attached.is_empty()).for_each(|policy| policy.require_receipts());
        self.attached = Some(attached);
        Ok(())
    }

    /// Checks whether a dropped table was recreated. The relay continues without a dropped table, so it would not
    /// otherwise notice a new table with the same name.
    async fn check_successor(&mut self, client: &Client) -> Result<(), QueryError> {
        let TableFacts { oid, schema, name, .. } = &self.facts;
        let is_replaced =
            query::read(client, "the table").one(statement!(catalog, is_replaced), &[schema, name, oid]).await?;
        if is_replaced && !std::mem::replace(&mut self.warned_of_successor, true) {
            let table = self.facts.sql();
            tracing::error!(
                "{table} was recreated, and its rows are not published; stop the relay and run `walpost setup`"
            );
        }
        Ok(())
    }
}
