//! Keeps one table's obstacle from stopping the recovery of the others. Such a table gets a gap, which `table_gaps` closes
//! later. A single table, and a recovery of all rows, fail instead.

use std::collections::BTreeMap;
use std::time::Duration;

use super::rows::TableRowSelection;
use super::{RECOVER, Recovery, RecoveryPlan, replication_failed};
use crate::config::Table;
use crate::database::catalog::{InspectedTable, TableFacts};
use crate::database::rows::due_rule;
use crate::database::rows::reader::TableReader;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::recovery::auto_recovery::RecoveryRefusal;
use crate::parking::gaps::{self, LostSlot};
use crate::postgres::{grants_command, query};
use crate::units::Lsn;

/// A lock that ends within this time is no obstacle.
const LOCK_PATIENCE: Duration = Duration::from_secs(1);
/// The requests for this many tables fit into the socket's buffer while the server waits for a lock.
const CHECKS_AHEAD: usize = 20;

/// The tables that this attempt does not read, by OID.
pub(super) type Obstacles = BTreeMap<u32, (LastRowWatch, Failure)>;

impl Recovery<'_> {
    /// Returns `None` if the result of a step on one table is a failure that only that table must wait for.
    pub(super) fn tolerate<T>(&self, table: &Table, facts: &TableFacts, result: Fallible<T>) -> Fallible<Option<T>> {
        match result {
            Err(error) if self.can_leave_gaps && !error.kind().is_retryable() => {
                self.obstacles.borrow_mut().insert(facts.oid, (LastRowWatch::new(table, facts), error));
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    pub(super) fn has_obstacle(&self, table: &TableFacts) -> bool {
        self.obstacles.borrow().contains_key(&table.oid)
    }

    /// Returns the tables that would get a gap, each with its reason.
    pub(crate) fn obstacles(&self) -> Vec<String> {
        self.obstacles.borrow().values().map(|(watch, error)| format!("{}: {error}", watch.table.sql())).collect()
    }

    /// Fails with the first obstacle if all of `tables` have one.
    pub(super) fn require_a_table(&self, tables: &[TableRowSelection]) -> Fallible {
        if tables.iter().any(|rows| !self.has_obstacle(&rows.facts)) {
            return Ok(());
        }
        self.obstacles.borrow_mut().pop_first().map_or(Ok(()), |(_, (_, error))| Err(error))
    }

    /// Returns whether a long lock ends the attempt, so that the next one can skip the table.
    pub(super) fn limits_lock_waits(&self) -> bool {
        self.can_leave_gaps && self.kind.relay().is_some()
    }

    /// Notes the tables that a long migration has locked.
    pub(super) async fn skip_locked_tables(&self, tables: &[InspectedTable]) -> Fallible {
        let mut locked = Vec::from_iter(tables.iter().filter(|inspected| !self.has_obstacle(&inspected.facts)));
        for pause in [Duration::ZERO, LOCK_PATIENCE] {
            if locked.is_empty() {
                break;
            }
            tokio::time::sleep(pause).await;
            let oids: Vec<u32> =
                query::read(&self.control, "pg_locks").all(statement!(recovery, locked_tables), &[]).await?;
            locked.retain(|inspected| oids.contains(&inspected.facts.oid));
        }
        for InspectedTable { table, facts, .. } in locked {
            let error = Failure::new(FailureKind::Temporary, format!("another session has locked {}", facts.sql()), "");
            self.obstacles.borrow_mut().insert(facts.oid, (LastRowWatch::new(table, facts), error));
        }
        Ok(())
    }

    /// Finds the obstacles of `tables`, which must be known before the slot is dropped.
    pub(super) async fn screen(&self, plan: &RecoveryPlan, tables: &[&TableRowSelection]) -> Fallible {
        let mut reader = TableReader::connect(&self.connector, RECOVER).await.map_err(replication_failed)?;
        for tables in tables.chunks(CHECKS_AHEAD) {
            let mut requests = Vec::new();
            for rows in tables {
                requests.push((rows, rows.request_check(&mut reader, self.kind.relay().is_some()).await?));
            }
            for (rows, request) in requests {
                let checked = async {
                    rows.check(&mut reader, request).await?;
                    self.require_rows(rows, None).await?;
                    self.require_no_history(rows).await?;
                    self.require_known_order(rows).await
                };
                self.tolerate(&rows.table, &rows.facts, checked.await)?;
            }
        }
        reader.end().await.map_err(replication_failed)?;
        self.require_a_table(&plan.tables)
    }

    /// Fails an automatic recovery if rows may have been deleted after the table's last row, or else after `last_row`.
    pub(super) async fn require_rows(
        &self,
        rows: &TableRowSelection,
        last_row: Option<&serde_json::Value>,
    ) -> Fallible {
        if self.kind.relay().is_none() {
            return Ok(());
        }
        let watch = LastRowWatch::new(&rows.table, &rows.facts);
        let reason = match last_row {
            Some(last_row) => watch.missing_rows_after(&self.control, last_row).await?,
            None => watch.missing_rows(&self.control).await?,
        };
        let Some(reason) = reason else { return Ok(()) };
        if last_row.is_none() && self.was_requested(&self.inspect(self.outbox).await?).await? {
            return Ok(());
        }
        Err(RecoveryRefusal::RowsMayBeGone(reason).into())
    }

    /// Gives each table with an obstacle a gap that ends where the new slot begins.
    pub(super) async fn open_gaps(&self, plan: &RecoveryPlan, ends_at: Lsn) -> Fallible {
        let Some(horizon) = plan.horizon else { return Ok(()) };
        let session = query::write(&self.control, "walpost.parked_messages");
        for (watch, error) in self.obstacles.take().into_values() {
            let why = advice(&error);
            tracing::warn!("table {} is recovered later, and the other tables continue: {why}", watch.table.sql());
            let last_row = watch.read(&self.control).await?;
            let outage_start = due_rule::outage_start(&self.control, &watch.slot, watch.table.oid).await?;
            let lost = LostSlot { horizon, epoch: plan.checkpoint.epoch, last_row, outage_start };
            let transaction = session.begin("").await?;
            gaps::open_after_loss(&self.control, self.outbox, &watch.table, lost, ends_at, why).await?;
            session.commit(transaction).await?;
        }
        Ok(())
    }
}

/// Returns an obstacle with the remedy that applies once its table has a gap.
pub(super) fn advice(error: &Failure) -> Diagnosis {
    let Diagnosis { reason, remedy } = &error.diagnosis;
    let remedy = match error.kind() {
        kind if kind.is_retryable() => "no action is needed unless this lasts, because a running relay tries again",
        FailureKind::Decision if remedy.is_empty() => {
            "run `walpost recover`, which publishes the rows that the table still has"
        }
        FailureKind::Decision => remedy,
        FailureKind::NotPermitted if remedy.is_empty() => {
            &format!("run `{}` as the owner; a running relay then continues by itself", grants_command())
        }
        _ if remedy.is_empty() => "correct the table or the settings; a running relay then continues by itself",
        _ => &format!("{remedy}; a running relay then continues by itself"),
    };
    Diagnosis::new(reason.split_whitespace().collect::<Vec<_>>().join(" "), remedy)
}
