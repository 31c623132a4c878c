//! Publishes the events of which a readable slot may hold the only copy: logical messages, deleted rows, and the rows of
//! dropped tables. They precede the rows from the tables, so a key whose old rows were deleted still ends with its newest.
//!
//! The tables' snapshot is taken before `deleted_rows` looks for any row, so a later deletion cannot hide one. The slot is
//! advanced only after the tables have been read, so it still has its rows after an interruption or a `TRUNCATE`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::delayed_rows::DelayedRows;
use super::deleted_rows::is_comparable;
use super::merge::MergeCandidates;
use super::new_slot::Snapshots;
use super::progress::Progress;
use super::rows::TableRowSelection;
use super::{RECOVER, Recovery, RecoveryKind, RecoveryPlan, replication_failed};
use crate::database::catalog::{self, InspectedTable, Inspection, TableFacts, slot};
use crate::database::rows::reader::TableReader;
use crate::database::rows::selection;
use crate::database::state::topics;
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, Fallible};
use crate::features::evidence::inserted_by::TrustedColumn;
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::republish::PublishError;
use crate::features::republish::copied_slot::{CopiedSlot, SlotSection, WantedTable};
use crate::features::republish::slot_publisher::SlotPublisher;
use crate::message::router::Router;
use crate::parking::messages::ParkedStore;
use crate::postgres::StreamError;
use crate::postgres::error::may_pass;
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::mark_for_failover;
use crate::status::Telemetry;
use crate::stream::session::KnownTables;
use crate::units::{Lsn, counted};

/// If a table is rewritten after each of this many snapshots, the slot sends all of its rows, and any snapshot will do.
const REWRITES_MAX: usize = 3;
const PREDATES_PUBLICATION: &str = "it is older than its publication";

/// A table that may lack some of the slot's rows.
pub(super) struct SearchedTable {
    /// This selection does not rely on a snapshot of the table.
    cautious: WantedTable,
    is_losing_rows: bool,
}

/// The part of a kept slot that a recovery replaces with the rows of the tables.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct KeptSlot {
    /// The slot stays here until it is advanced to `to`.
    pub position: u64,
    from: u64,
    pub to: u64,
    /// Every older transaction had ended before the first snapshot of the tables.
    pub horizon: u64,
    /// The position before which the slot's rows of a table are settled, by the table's OID.
    settled: BTreeMap<u32, u64>,
    /// The tables that could be read when the slot was first drained.
    readable: BTreeSet<u32>,
    /// The number of completed passes over the slot that published rows.
    passes: u8,
}

impl KeptSlot {
    fn settle(&mut self, tables: &[WantedTable]) {
        self.passes = self.passes.saturating_add(1);
        let sent = tables.iter().filter(|table| !table.commits.is_empty());
        self.settled.extend(sent.map(|table| (table.facts.oid, table.commits.end.0.min(self.to))));
    }

    /// Selects the rows of a table that are not settled.
    fn rest_of(&self, plan: &RecoveryPlan, table: &TableFacts) -> WantedTable {
        let mut wanted = WantedTable::in_own_slot(table.clone(), plan.database.publication.as_ref());
        wanted.commits = Lsn(self.settled.get(&table.oid).copied().unwrap_or(self.from))..Lsn(self.to);
        wanted
    }

    /// Adds the other tables without any of their rows, so that their former partitions are not attributed to `wanted`.
    fn add_others(&self, plan: &RecoveryPlan, wanted: &mut Vec<WantedTable>) {
        let known = BTreeSet::from_iter(wanted.iter().map(|table| table.facts.oid));
        for other in plan.tables().map(|rows| &rows.facts).chain(&plan.dropped).filter(|it| !known.contains(&it.oid)) {
            let mut table = self.rest_of(plan, other);
            table.commits.end = Lsn::INVALID;
            wanted.push(table);
        }
    }
}

impl Recovery<'_> {
    /// Returns the tables that may lack some of the slot's rows, or `None` if the slot is not searched for deleted rows.
    ///
    /// `recover` searches it without any sign of a deletion, because a crash resets the server's counters.
    pub(super) async fn only_copies(
        &self,
        database: &Inspection,
        tables: &[InspectedTable],
        lost: &[TableFacts],
        is_replaced: bool,
    ) -> Fallible<Option<Vec<SearchedTable>>> {
        let is_operator = matches!(self.kind, RecoveryKind::Operator(_));
        let keeps_slot = self.was_requested(database).await?;
        let wanted_table = |facts: &TableFacts| WantedTable::in_own_slot(facts.clone(), database.publication.as_ref());
        let mut wanted =
            Vec::from_iter(lost.iter().map(|it| SearchedTable { cautious: wanted_table(it), is_losing_rows: true }));
        for InspectedTable { table, facts, .. } in tables {
            let watch = LastRowWatch::new(table, facts);
            let is_in_doubt = is_replaced || self.may_lack_rows(&watch).await?;
            let is_losing_rows = is_in_doubt || self.suspects_deletions(&watch).await?;
            if is_operator || keeps_slot || is_losing_rows {
                let mut cautious = wanted_table(facts);
                if !is_replaced {
                    cautious.lookup = self.lookup(table, &watch, is_in_doubt).await?;
                }
                wanted.push(SearchedTable { cautious, is_losing_rows });
            }
        }
        Ok((is_operator || !wanted.is_empty() || self.outbox.messages.prefix.is_some()).then_some(wanted))
    }

    /// Publishes these events. Returns `None` if the slot must be replaced.
    pub(super) async fn drain_slot(
        &self,
        plan: &RecoveryPlan,
        only_copies: &[SearchedTable],
        reader: &mut TableReader,
    ) -> Fallible<Option<(Progress, Snapshots)>> {
        let Some(position) = self.free_slot(plan).await?.and_then(|slot| slot.confirmed_flush_lsn) else {
            return Ok(None);
        };
        // The slot continues after all transactions that were open when the publication changed, so no later session
        // decodes one of them: see `catalog::keeps_outdated_publications`.
        self.report_wait(self.wait_until_visible(), None).await??;
        let horizon = selection::oldest_transaction(&self.control).await?;
        self.wait_for_standby(plan).await?;
        let to = catalog::identity(&self.control).await?.flush_lsn;
        // Afterwards, a row that a lookup does not find has really been deleted.
        self.report_wait(self.wait_until_visible(), None).await??;
        let confirmed = plan.checkpoint.confirmed_lsn;
        let from = if is_same_wal(plan) && confirmed <= to { position.max(confirmed) } else { position };
        let is_kept = plan.database.has_readable_slot();
        let mut tables = self.tables_left(plan, None);
        // A replaced slot cannot be searched again, so a table that is losing rows keeps its cautious selection.
        let is_losing_rows = |oid: u32| only_copies.iter().any(|it| it.is_losing_rows && it.cautious.facts.oid == oid);
        tables.retain(|rows| is_kept || !is_losing_rows(rows.facts.oid));
        let readable = tables.iter().map(|rows| rows.facts.oid).collect();
        let mut kept =
            KeptSlot { position: position.0, from: from.0, to: to.0, horizon, readable, ..KeptSlot::default() };

        let mut wanted = Vec::from_iter(tables.iter().map(|rows| kept.rest_of(plan, &rows.facts)));
        let cautious = only_copies.iter().map(|table| &table.cautious);
        wanted.extend(cautious.filter(|table| !kept.readable.contains(&table.facts.oid)).cloned());
        let snapshots = self.select_deleted(plan, &kept, &tables, false, &mut wanted, reader).await?;
        let why = match self.publish_section(plan, &kept, &wanted).await? {
            Ok(()) if is_kept => {
                kept.settle(&wanted);
                return Ok(Some((self.begin_progress(plan, to, Some(kept)).await?, snapshots)));
            }
            Ok(()) => PREDATES_PUBLICATION.to_owned(),
            Err(PublishError::Stream(StreamError::Server(error))) if !may_pass(Some(&error.sqlstate)) => {
                // undefined_object refers to the time of the row, although the publication exists again.
                if !is_kept && error.sqlstate == "42704" { PREDATES_PUBLICATION.to_owned() } else { error.text() }
            }
            Err(error) => return Err(self.unpublished(error)),
        };
        tracing::warn!(
            "slot {} cannot send all of its events, so later events that are in no table may be lost: {why}",
            plan.checkpoint.slot_name
        );
        reader.end().await.map_err(replication_failed)?;
        Ok(None)
    }

    /// Publishes the rows of a kept slot that the remaining tables have lost since it was drained. `rewrites` is the
    /// number of snapshots after which they were rewritten.
    pub(super) async fn drain_again(
        &self,
        plan: &RecoveryPlan,
        progress: &mut Progress,
        reader: &mut TableReader,
        rewrites: usize,
    ) -> Fallible<Snapshots> {
        let Some(kept) = progress.kept_slot() else { return Ok(Snapshots::OfEachTable) };
        let tables = self.tables_left(plan, Some(progress));
        let mut wanted = Vec::from_iter(tables.iter().map(|rows| kept.rest_of(plan, &rows.facts)));
        kept.add_others(plan, &mut wanted);
        let snapshots = if rewrites < REWRITES_MAX {
            self.select_deleted(plan, kept, &tables, rewrites > 0, &mut wanted, reader).await?
        } else {
            Snapshots::OfEachTable
        };
        self.publish_again(plan, progress, &wanted).await?;
        Ok(snapshots)
    }

    /// Gives up a kept slot's copy of the rows. It first sends those of the tables that could not be read after all.
    pub(super) async fn advance_slot(&self, plan: &RecoveryPlan, progress: &mut Progress) -> Fallible {
        let Some(kept) = progress.kept_slot().cloned() else { return Ok(()) };
        let mut unread = plan.dropped.clone();
        unread.extend(self.obstacles.borrow().values().map(|(watch, _)| watch.table.clone()));
        unread.retain(|table| kept.readable.contains(&table.oid) && !progress.is_done(table));
        let mut wanted = Vec::from_iter(unread.iter().map(|table| kept.rest_of(plan, table)));
        kept.add_others(plan, &mut wanted);
        self.publish_again(plan, progress, &wanted).await?;
        let lacks_failover = self.free_slot(plan).await?.is_some_and(|slot| !slot.failover);
        self.check_slot(Lsn(kept.position)).await?;
        // `recover` leaves a slot like a new one, even if another program has recreated it.
        if lacks_failover && self.kind.relay().is_none() && plan.database.version >= slot::FAILOVER_SLOTS {
            let mut connection = Connection::connect(&self.connector, RECOVER).await?;
            connection.simple_query(&mark_for_failover(&plan.checkpoint.slot_name)).await?;
        }
        slot::advance(&self.control, &plan.checkpoint.slot_name, Lsn(kept.to)).await?;
        Ok(())
    }

    async fn publish_again(&self, plan: &RecoveryPlan, progress: &mut Progress, wanted: &[WantedTable]) -> Fallible {
        let has_rows = wanted.iter().any(|table| !table.commits.is_empty());
        let Some(mut kept) = progress.kept_slot().filter(|_| has_rows).cloned() else { return Ok(()) };
        self.publish_section(plan, &kept, wanted).await?.map_err(|error| self.unpublished(error))?;
        kept.settle(wanted);
        progress.set_kept_slot(&self.control, kept).await
    }

    /// Takes the snapshot of `tables`, with which `wanted` begins. Each wanted table is then limited to the rows up to
    /// its last deleted one, which must not overtake the surviving rows before it, unless the reader merges them.
    async fn select_deleted(
        &self,
        plan: &RecoveryPlan,
        kept: &KeptSlot,
        tables: &[&TableRowSelection],
        were_rewritten: bool,
        wanted: &mut [WantedTable],
        reader: &mut TableReader,
    ) -> Fallible<Snapshots> {
        let (mut files, mut compared) = (BTreeMap::new(), Vec::new());
        let was_requested = self.was_requested(&plan.database).await?;
        for (rows, table) in tables.iter().zip(wanted.iter_mut()) {
            files.insert(rows.facts.oid, selection::storage(&self.control, rows.facts.oid).await?);
            if plan.is_other_table || table.commits.is_empty() {
                continue;
            }
            let watch = LastRowWatch::new(&rows.table, &rows.facts);
            let is_in_doubt = were_rewritten || self.may_lack_rows(&watch).await?;
            table.lookup = self.lookup(&rows.table, &watch, is_in_doubt).await?;
            if let Some(lookup) = &mut table.lookup {
                // The recovery selects rows by their column `inserted_by`. It misses a row with a wrong value there, so
                // such a row must count as deleted and come from the slot.
                lookup.condition = rows.inserted_by.as_ref().map(TrustedColumn::condition);
                continue;
            }
            if is_comparable(rows) || !(was_requested || is_in_doubt || self.suspects_deletions(&watch).await?) {
                compared.push(*rows);
            }
        }
        reader.begin_with_snapshot().await.map_err(replication_failed)?;
        self.wait_for_standby(plan).await?;
        let surviving = self.surviving_rows(&compared, reader).await?;
        let is_searched =
            Vec::from_iter(wanted.iter().map(|table| table.lookup.is_some() || surviving.includes(&table.facts)));
        if is_searched.contains(&true) {
            self.free_slot(plan).await?;
            let searched = tables.iter().zip(&is_searched).filter(|(_, is_searched)| **is_searched);
            let searched = Vec::from_iter(searched.map(|(rows, _)| *rows));
            let mut candidates = MergeCandidates::new(&searched);
            let delayed = DelayedRows::new(&searched);
            let search = self.last_deleted(&self.section(kept, wanted), surviving, delayed, &mut candidates).await;
            let (last_deleted, is_complete) = search.map_err(|error| self.unpublished(error))?;
            if is_complete && plan.database.has_readable_slot() {
                self.merge(candidates, reader).await?;
            }
            for (table, _) in wanted.iter_mut().zip(is_searched).filter(|(_, is_searched)| *is_searched) {
                table.lookup = None;
                // A slot that is older than its publication always fails at the same row.
                if is_complete || !plan.database.has_readable_slot() {
                    let last = last_deleted.get(&table.facts.oid).filter(|_| !reader.has_merged_rows(&table.facts));
                    table.commits.end = last.map_or(Lsn::INVALID, |lsn| Lsn(lsn.0 + 1));
                }
            }
        }
        Ok(Snapshots::BeforeLookups(files))
    }

    fn section<'s>(&'s self, kept: &KeptSlot, tables: &'s [WantedTable]) -> SlotSection<'s> {
        SlotSection {
            slot: &self.outbox.postgres.slot,
            publications: std::slice::from_ref(&self.outbox.postgres.publication),
            tables: tables.iter().collect(),
            messages: None,
            window_bytes: self.outbox.window.bytes,
            from: Lsn(kept.from),
            to: Lsn(kept.to),
        }
    }

    /// The inner result tells whether the whole section was published, once the slot had been opened.
    async fn publish_section(
        &self,
        plan: &RecoveryPlan,
        kept: &KeptSlot,
        wanted: &[WantedTable],
    ) -> Fallible<Result<(), PublishError>> {
        let is_first = kept.passes == 0;
        let messages = self.outbox.messages.prefix.as_deref().filter(|_| is_first);
        let section = &SlotSection { messages, ..self.section(kept, wanted) };
        self.free_slot(plan).await?;
        // In the old epoch, a position of another timeline would look like a duplicate or a phantom.
        let epoch = plan.checkpoint.epoch + i64::from(!is_same_wal(plan));
        let mut publisher = SlotPublisher {
            client: &self.control,
            outbox: &Arc::new(self.outbox.clone()),
            tables: KnownTables::of(self.outbox, section.tables.iter().map(|table| &table.facts)),
            router: Router::new(self.outbox)?,
            // The rows of the first pass have tokens, so read-back skips those that are already published.
            sink: if is_first {
                topics::start_sink(&self.control, self.outbox.settings()).await?
            } else {
                self.start_sink().await?
            },
            parked: ParkedStore { epoch, ..self.parked_store(plan) },
            topic_gate: None,
            earlier_passes: kept.passes,
            telemetry: Telemetry::new(env!("CARGO_PKG_VERSION"), &[]),
        };
        let slot =
            CopiedSlot::open_original(&self.connector, section).await.map_err(|error| self.unpublished(error))?;
        let result = publisher.publish(slot, section, async |_| Ok(())).await;
        if let events @ 1.. = publisher.telemetry.metrics.messages_published.get() {
            tracing::info!("slot {}: published {} that the tables may lack", section.slot, counted(events, "event"));
        }
        Ok(result)
    }

    fn unpublished(&self, error: PublishError) -> Failure {
        Failure::from(error).context(format!("not all events of slot {} were published", self.outbox.postgres.slot))
    }
}

fn is_same_wal(RecoveryPlan { database, checkpoint, .. }: &RecoveryPlan) -> bool {
    checkpoint.system_identifier == database.identity.system_identifier
        && Some(checkpoint.timeline) == database.identity.timeline
}
