//! Uses the catalog and the statistics to detect changes to the outbox tables that do not appear in the stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::column_watch::{self, WatchedColumns};
use crate::config::{AfterPublish, Outbox, Table, TableState};
use crate::database::catalog::update_trigger::{MissingReports, PUBLISHED_AS_INSERTED};
use crate::database::catalog::{self, InspectedTable, RelationKind, TableFacts, columns};
use crate::database::state::interval;
use crate::features::predecessor::poller::{MarkProbe, still_running};
use crate::postgres::{Client, QueryError, query};
use crate::status::{Telemetry, WarningKind};
use crate::stream::window::receipts::ReceiptPolicy;

/// The interval between polls. Each poll inspects one table, so the cost does not depend on the number of tables.
const POLL_EVERY: Duration = Duration::from_secs(4);
/// The triggers of all tables are checked at this interval, and at each poll while one is missing.
const CHECK_TRIGGERS_EVERY: Duration = Duration::from_secs(60);

/// Watches the tables of one session, in round-robin order.
pub(crate) struct TableWatch {
    tables: Vec<WatchedTable>,
    next_poll: Instant,
    next_trigger_check: Instant,
    telemetry: Arc<Telemetry>,
    /// The number of rows that all tables had received at the previous call of [`TableWatch::may_have_new_events`].
    inserted_rows: Option<i64>,
}

/// A table, with the observations from its earlier polls.
struct WatchedTable {
    oid: u32,
    name: String,
    kind: RelationKind,
    is_marked: bool,
    /// It is `None` if walpost itself marks rows, in which case cleanup notices the marks of others.
    marks: Option<MarkProbe>,
    columns: WatchedColumns,
    policy: Option<Arc<ReceiptPolicy>>,
    /// The number of updates at the previous poll, or None before the first one.
    updates: Option<i64>,
    /// The partitions that existed before they were attached, or None before the first poll.
    attached: Option<Vec<u32>>,
}

impl TableWatch {
    pub(crate) fn new(
        outbox: &Outbox,
        tables: &[InspectedTable],
        policies: &[Arc<ReceiptPolicy>],
        telemetry: Arc<Telemetry>,
    ) -> TableWatch {
        let now = Instant::now();
        let mut watch =
            TableWatch { tables: Vec::new(), next_poll: now, next_trigger_check: now, telemetry, inserted_rows: None };
        watch.update(outbox, tables, policies);
        watch
    }

    /// Replaces the tables that have changed, and forgets those that are gone. `policies` is empty or belongs to `changed`.
    pub(super) fn update(&mut self, outbox: &Outbox, changed: &[InspectedTable], policies: &[Arc<ReceiptPolicy>]) {
        self.tables.retain(|table| is_unchanged(table.oid, outbox, changed));
        self.tables.extend(changed.iter().enumerate().map(|(index, inspected)| {
            let InspectedTable { table, facts, .. } = inspected;
            WatchedTable {
                oid: facts.oid,
                name: facts.sql(),
                kind: facts.kind,
                is_marked: table.own.after_publish == AfterPublish::Mark,
                marks: MarkProbe::of(table, facts).filter(|_| table.own.after_publish != AfterPublish::Mark),
                columns: WatchedColumns::new(inspected.clone()),
                policy: policies.get(index).cloned(),
                updates: None,
                attached: None,
            }
        }));
    }

    /// Returns the reason why the session's decisions about receipts or columns no longer hold, if there is one.
    pub(super) async fn outdated(&mut self, client: &Client) -> Result<Option<String>, QueryError> {
        let unreadable = self.tables.iter().filter(|table| table.policy.as_ref().is_some_and(|it| it.lacks_select));
        let oids = Vec::from_iter(unreadable.map(|table| table.oid));
        if !oids.is_empty()
            && let Some::<String>(table) =
                query::read(client, "the table's privileges").first(statement!(cleanup, readable), &[&oids]).await?
        {
            return Ok(Some(format!("the role may now read {table}")));
        }
        if let Some(table) = self.repaired_table(client).await? {
            return Ok(Some(format!("the columns of {table} match the settings again")));
        }
        column_watch::check(client, &mut Vec::from_iter(self.tables.iter_mut().map(|table| &mut table.columns))).await
    }

    /// Returns the name of a table whose columns did not match the settings at first, and now do.
    async fn repaired_table(&self, client: &Client) -> Result<Option<String>, QueryError> {
        let mismatched: BTreeMap<u32, &Table> =
            self.tables.iter().filter_map(|it| Some((it.oid, it.policy.as_ref()?.mismatched_table()?))).collect();
        if mismatched.is_empty() {
            return Ok(None);
        }
        let current = catalog::tables_with_oids(client, &Vec::from_iter(mismatched.keys().copied())).await?;
        let matches = |facts: &&TableFacts| {
            mismatched.get(&facts.oid).is_some_and(|table| columns::mapped_columns(table, facts).is_ok())
        };
        Ok(current.iter().find(matches).map(TableFacts::sql))
    }

    /// Returns false if the statistics show that no event was written since the previous call.
    pub(super) async fn may_have_new_events(&mut self, client: &Client, outbox: &Outbox) -> Result<bool, QueryError> {
        if outbox.messages.prefix.is_some() {
            // Postgres does not count logical messages.
            return Ok(true);
        }
        let oids: Vec<u32> = self.tables.iter().map(|table| table.oid).collect();
        let statistics = query::read(client, "the tables' statistics").recurring();
        let now: Option<i64> = statistics.one(statement!(catalog, inserted_rows), &[&oids]).await?;
        let before = std::mem::replace(&mut self.inserted_rows, now);
        Ok(now.is_none() || now != before)
    }

    pub(super) async fn poll(&mut self, client: &Client, outbox: &Outbox) -> Result<(), QueryError> {
        let Some(table) = self.tables.first_mut().filter(|_| Instant::now() >= self.next_poll) else { return Ok(()) };
        table.check_marks(client, &self.telemetry).await?;
        if table.kind == RelationKind::Partitioned {
            table.check_partitions(client, outbox.postgres.outbox_name()).await?;
        }
        if Instant::now() >= self.next_trigger_check {
            self.check_triggers(client, outbox).await?;
        }
        self.tables.rotate_left(1);
        self.next_poll = Instant::now() + POLL_EVERY;
        Ok(())
    }

    async fn check_triggers(&mut self, client: &Client, outbox: &Outbox) -> Result<(), QueryError> {
        // A waiting table gets the trigger when it joins.
        let is_served =
            |table: &&WatchedTable| outbox.list.with_oid(table.oid).is_none_or(|it| it.state == TableState::Served);
        let names = BTreeMap::from_iter(self.tables.iter().filter(is_served).map(|table| (table.oid, &table.name)));
        let missing = MissingReports::read(client, outbox, &Vec::from_iter(names.keys().copied())).await?;
        let mut problem = missing.diagnosis(outbox, |oid| names[&oid].clone());
        match &mut problem {
            Some(problem) => problem.reason += &format!(", so {PUBLISHED_AS_INSERTED}"),
            None => self.next_trigger_check = Instant::now() + CHECK_TRIGGERS_EVERY,
        }
        self.telemetry.set_warning(WarningKind::UnreportedUpdates, problem);
        Ok(())
    }
}

impl WatchedTable {
    async fn check_marks(&mut self, client: &Client, telemetry: &Telemetry) -> Result<(), QueryError> {
        let (inserted, updated) = catalog::row_activity(client, self.oid).await?;
        let is_first = self.updates.is_none();
        let before = self.updates.replace(updated).unwrap_or(updated);
        // Marking rows as published also causes about one update per row.
        let is_updated = updated > before && (!self.is_marked || updated > inserted + inserted / 2);
        if let Some(marks) = &mut self.marks {
            if is_first {
                marks.skip_existing(client).await?;
            } else if is_updated {
                match marks.look(client).await {
                    Some(true) => telemetry.warn(WarningKind::PollingRelay, &still_running(&self.name)),
                    _ => tracing::debug!("rows of {} are updated, but no polling relay has marked one", self.name),
                }
            }
        }
        Ok(())
    }

    async fn check_partitions(&mut self, client: &Client, outbox_name: &str) -> Result<(), QueryError> {
        let statement = interval::attached_partitions(outbox_name, self.oid);
        let attached: Vec<u32> = query::read(client, "the partitions").all(&statement, &[]).await?;
        if self.attached.as_ref().is_some_and(|known| attached.iter().any(|oid| !known.contains(oid))) {
            tracing::warn!(
                "an existing table was attached to {} as a partition: the rows that it already held are not \
                 published, and cleanup keeps them",
                self.name
            );
        }
        self.policy.iter().filter(|_| !attached.is_empty()).for_each(|policy| policy.require_receipts());
        self.attached = Some(attached);
        Ok(())
    }
}

pub(super) fn is_unchanged(oid: u32, outbox: &Outbox, changed: &[InspectedTable]) -> bool {
    outbox.list.with_oid(oid).is_some_and(|table| table.state != TableState::Gone)
        && changed.iter().all(|table| table.facts.oid != oid)
}
