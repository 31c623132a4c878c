//! Publishes the events of which a readable slot may hold the only copy: logical messages, deleted rows, and the rows of
//! dropped tables. They precede the rows from the tables, so a key whose old rows were deleted still ends with its newest.
//!
//! The slot is then advanced instead of replaced, so it also keeps the events that commit in the meantime.

use std::sync::Arc;

use super::{Recovery, RecoveryPlan};
use crate::catalog::{self, InspectedTable, Inspection, TableFacts, columns, slot};
use crate::config::{Settings, Table};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, Fallible};
use crate::kafka::KafkaSink;
use crate::message::outbox::Field;
use crate::message::router::Router;
use crate::names::quote_ident;
use crate::pgoutput::oid::{STRINGS, UUID};
use crate::postgres::StreamError;
use crate::postgres::error::may_pass;
use crate::relay::copied_slot::{CopiedSlot, CopiedSlotError, SlotSection, WantedTable};
use crate::relay::session::{KnownTables, WaitingRowsPublisher};
use crate::status::Telemetry;
use crate::store::parked::ParkedStore;
use crate::table::last_row::LastRowWatch;
use crate::units::{Lsn, counted};

impl Recovery<'_> {
    /// Returns the tables that may lack some of the slot's rows, or `None` if the slot has no event that the tables lack.
    pub(super) async fn only_copies(
        &self,
        database: &Inspection,
        tables: &[InspectedTable],
        lost: &[TableFacts],
        is_replaced: bool,
    ) -> Fallible<Option<Vec<WantedTable>>> {
        let client = &self.control;
        let keeps_slot = self.was_requested(database).await?;
        let wanted_table = |facts: &TableFacts| WantedTable::in_own_slot(facts.clone(), database.publication.as_ref());
        let mut wanted = Vec::from_iter(lost.iter().map(wanted_table));
        for InspectedTable { table, facts, .. } in tables {
            let watch = LastRowWatch::new(table, facts);
            let is_in_doubt = is_replaced || self.may_lack_rows(&watch).await?;
            // A relay recovers only if no other program seems to delete rows, so it need not suspect its own cleanup.
            let is_own_cleanup = self.kind.relay().is_some() && watch.deletes_after.is_some();
            if keeps_slot || is_in_doubt || !is_own_cleanup && watch.has_deletions(client).await? {
                let mut selection = wanted_table(facts);
                selection.row_filter = if is_replaced || !facts.has_primary_key {
                    None
                } else if !is_in_doubt {
                    Some(is_deleted(facts, None))
                } else if watch.is_due(client).await? {
                    // The table has a new file. That may be the work of VACUUM FULL, or of TRUNCATE, which frees keys.
                    lasting_id(table, facts).map(|id| is_deleted(facts, Some(id)))
                } else {
                    // Deletions have reached the last published row, so a row could disappear right after its lookup.
                    None
                };
                selection.filter_is_optional = true;
                wanted.push(selection);
            }
        }
        Ok((!wanted.is_empty() || self.outbox.messages.prefix.is_some()).then_some(wanted))
    }

    /// A temporary failure is no reason for doubt, because the slot's rows would then overtake the omitted ones.
    async fn may_lack_rows(&self, watch: &LastRowWatch) -> Fallible<bool> {
        loop {
            match watch.missing_rows(&self.control).await {
                Ok(reason) => return Ok(reason.is_some()),
                // The lock's holder has a transaction id, so draining or replacing the slot would wait for it too.
                Err(error) if error.sqlstate() == Some("55P03") => {
                    self.report_wait(self.wait_until_visible(), None).await??;
                }
                Err(error) if may_pass(error.sqlstate()) => return Err(error.into()),
                Err(_) => return Ok(true),
            }
        }
    }

    /// Publishes these events, and returns the position at which the slot continues, or `None` if it must be replaced.
    pub(super) async fn drain_slot(&self, plan: &RecoveryPlan, tables: &[WantedTable]) -> Fallible<Option<Lsn>> {
        let RecoveryPlan { database, checkpoint, .. } = plan;
        let name = &checkpoint.slot_name;
        let Some(position) = self.free_slot(plan).await?.and_then(|slot| slot.confirmed_flush_lsn) else {
            return Ok(None);
        };
        let is_same_wal = checkpoint.system_identifier == database.identity.system_identifier
            && Some(checkpoint.timeline) == database.identity.timeline;
        // The slot continues after all transactions that were open when the publication changed, so no later session
        // decodes one of them: see `catalog::keeps_outdated_publications`.
        self.report_wait(self.wait_until_visible(), None).await??;
        self.wait_for_standby(plan).await?;
        let to = catalog::identity(&self.control).await?.flush_lsn;
        // Afterwards, a row that a lookup does not find has really been deleted.
        self.report_wait(self.wait_until_visible(), None).await??;
        self.wait_for_standby(plan).await?;
        let section = SlotSection {
            slot: name,
            publications: std::slice::from_ref(&self.outbox.postgres.publication),
            tables: tables.iter().collect(),
            messages: self.outbox.messages.prefix.as_deref(),
            from: if is_same_wal && checkpoint.confirmed_lsn <= to {
                position.max(checkpoint.confirmed_lsn)
            } else {
                position
            },
            to,
        };
        // A deleted row must not overtake the surviving rows before it, so those come from the slot too.
        let mut widened = tables.to_vec();
        if tables.iter().any(|table| table.row_filter.is_some()) {
            let search =
                async { CopiedSlot::open_original(&self.connector, &section).await?.last_rows(&self.control).await };
            let last_deleted = search.await.map_err(|error| failed(name, error))?;
            for table in &mut widened {
                table.filtered_after = last_deleted.get(&table.facts.oid).copied().unwrap_or(Lsn::INVALID);
            }
            self.free_slot(plan).await?;
        }
        let section = SlotSection { tables: widened.iter().collect(), ..section };
        let mut publisher = WaitingRowsPublisher {
            client: &self.control,
            outbox: &Arc::new(self.outbox.clone()),
            tables: KnownTables::of(self.outbox, tables.iter().map(|table| &table.facts)),
            router: Router::new(self.outbox)?,
            // Unlike the rows from a table, these have tokens, so read-back skips those that are already published.
            sink: KafkaSink::start(Arc::new(Settings::clone(self.outbox)))?,
            // In the old epoch, a position of another timeline would look like a duplicate or a phantom.
            parked: ParkedStore { epoch: checkpoint.epoch + i64::from(!is_same_wal), ..self.parked_store(plan) },
            topic_gate: None,
            telemetry: Telemetry::new(env!("CARGO_PKG_VERSION"), &[]),
        };
        let reader = CopiedSlot::open_original(&self.connector, &section).await.map_err(|error| failed(name, error))?;
        let result = publisher.publish(reader, &section, async |_| Ok(())).await;
        if let events @ 1.. = publisher.telemetry.metrics.messages_published.get() {
            tracing::info!("slot {name}: published {} that the tables may lack", counted(events, "event"));
        }
        let why = match result {
            Ok(()) if database.has_readable_slot() => {
                self.free_slot(plan).await?;
                slot::advance(&self.control, name, to).await?;
                return Ok(self.free_slot(plan).await?.and_then(|slot| slot.confirmed_flush_lsn));
            }
            Ok(()) => "it is older than its publication".to_owned(),
            Err(CopiedSlotError::Stream(StreamError::Server(error))) if !may_pass(Some(&error.sqlstate)) => {
                error.text()
            }
            Err(error) => return Err(failed(name, error)),
        };
        tracing::warn!(
            "slot {name} cannot send all of its events, so later events that are in no table may be lost: {why}"
        );
        Ok(None)
    }
}

/// Returns the column of the message id if it is a UUID or text. A restarted sequence could repeat a number.
fn lasting_id<'a>(table: &Table, facts: &'a TableFacts) -> Option<&'a str> {
    let mapping = columns::mapping(table, facts).ok()?;
    let column = facts.column(mapping.column_name(Field::MessageId)?)?;
    (column.value_type_oid == UUID || STRINGS.contains(&column.value_type_oid)).then_some(&column.name)
}

/// Returns a filter for the streamed rows whose primary key is no longer in the table, or has another `message_id`.
fn is_deleted(table: &TableFacts, message_id: Option<&str>) -> String {
    let streamed = quote_ident(&table.name);
    let key = table.columns.iter().filter(|column| column.key).map(|column| quote_ident(&column.name));
    let mut terms = Vec::from_iter(key.map(|column| format!("walpost_row.{column} = {streamed}.{column}")));
    terms.extend(message_id.map(quote_ident).map(|id| format!("walpost_row.{id}::text = {streamed}.{id}::text")));
    format!("NOT EXISTS (SELECT FROM {} walpost_row WHERE {} OFFSET 0)", table.sql(), terms.join(" AND "))
}

fn failed(slot: &str, error: CopiedSlotError) -> Failure {
    Failure::from(error).context(format!("not all events of slot {slot} were published"))
}
