//! Finds the rows of a readable slot that their table no longer has.
//!
//! A row is looked up by its primary key where that identifies it. Otherwise, its contents are compared with those of the
//! rows at risk. In case of doubt, a row counts as deleted, so that it comes from the slot.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::ControlFlow;

use super::delayed_rows::DelayedRows;
use super::merge::MergeCandidates;
use super::rows::TableRowSelection;
use super::{Recovery, replication_failed};
use crate::config::Table;
use crate::database::catalog::{TableFacts, columns};
use crate::database::rows::due_rule::Standing;
use crate::database::rows::reader::TableReader;
use crate::failure::Fallible;
use crate::features::evidence::last_row::LastRowWatch;
use crate::features::republish::PublishError;
use crate::features::republish::copied_slot::{CopiedSlot, RowLookup, SlotSection};
use crate::message::outbox::Field;
use crate::pgoutput::Row;
use crate::pgoutput::oid::UUID;
use crate::postgres::StreamError;
use crate::postgres::error::may_pass;
use crate::units::Lsn;

/// The digests take at most 32 MiB. Further rows count as deleted.
const DIGESTS_MAX: usize = 1 << 22;

/// The digests of the rows that some tables have.
#[derive(Default)]
pub(super) struct SurvivingRows {
    /// The compared columns of each table, by OID.
    columns: HashMap<u32, Vec<String>>,
    /// These are sorted. The lowest bit is set until a row of the slot has matched.
    digests: Vec<u64>,
}

impl SurvivingRows {
    pub(super) fn includes(&self, table: &TableFacts) -> bool {
        self.columns.contains_key(&table.oid)
    }

    fn digest(&self, row: &Row) -> Option<u64> {
        let mut hasher = DefaultHasher::new();
        row.relation.oid.hash(&mut hasher);
        for name in self.columns.get(&row.relation.oid)? {
            let index = row.relation.columns.iter().position(|column| column.name == *name);
            index.and_then(|index| row.text(index)).hash(&mut hasher);
        }
        Some(hasher.finish() | 1)
    }

    /// Returns whether a table has this row. Each of its rows matches only once.
    fn take(&mut self, row: &Row) -> bool {
        let Some(digest) = self.digest(row) else { return false };
        let index = self.digests.partition_point(|other| *other < digest);
        let Some(found) = self.digests.get_mut(index).filter(|found| **found == digest) else { return false };
        *found &= !1;
        true
    }
}

impl Recovery<'_> {
    /// A temporary failure is no reason for doubt, because the slot's rows could then overtake the omitted ones.
    pub(super) async fn may_lack_rows(&self, watch: &LastRowWatch) -> Fallible<bool> {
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

    /// A relay recovers only if no other program seems to delete rows, so it need not suspect its own cleanup.
    pub(super) async fn suspects_deletions(&self, watch: &LastRowWatch) -> Fallible<bool> {
        let is_own_cleanup = self.kind.relay().is_some() && watch.deletes_after.is_some();
        Ok(!is_own_cleanup && watch.has_deletions(&self.control).await?)
    }

    /// Returns the lookup that recognizes the deleted rows, if there is one.
    pub(super) async fn lookup(
        &self,
        table: &Table,
        watch: &LastRowWatch,
        is_in_doubt: bool,
    ) -> Fallible<Option<RowLookup>> {
        let facts = &watch.table;
        let lookup = RowLookup { contents: event_columns(table, facts), ..RowLookup::default() };
        Ok(if !facts.has_primary_key {
            None
        } else if !is_in_doubt && !watch.may_hide_truncation(&self.control).await? {
            Some(lookup)
        } else if !is_in_doubt || watch.is_due(&self.control).await? {
            // The table has a new file. That may be the work of VACUUM FULL, or of TRUNCATE, which frees keys.
            lasting_id(table, facts).map(|id| RowLookup { message_id: Some(id.to_owned()), ..lookup })
        } else {
            // Deletions have reached the last published row, so a row could be gone before a gap is closed.
            None
        })
    }

    /// Reads the rows of `tables` in the reader's snapshot.
    pub(super) async fn surviving_rows(
        &self,
        tables: &[&TableRowSelection],
        reader: &mut TableReader,
    ) -> Fallible<SurvivingRows> {
        let mut found = SurvivingRows::default();
        for rows in tables {
            let mut columns = event_columns(&rows.table, &rows.facts);
            columns.extend(rows.facts.columns.iter().filter(|column| column.key).map(|column| column.name.clone()));
            found.columns.insert(rows.facts.oid, columns);
            rows.lock(reader, self.limits_lock_waits()).await?;
            let reading = async {
                reader.prefer_index(rows.is_indexed()).await?;
                reader.open(&rows.select_at_risk, rows.relation.clone()).await?;
                while !reader.is_at_end() && found.digests.len() < DIGESTS_MAX {
                    reader.fetch().await?;
                    while let Some(read) = reader.row().await? {
                        if found.digests.len() < DIGESTS_MAX
                            && let Some(digest) = found.digest(&read.row)
                        {
                            found.digests.push(digest);
                        }
                    }
                }
                Ok(())
            };
            reading.await.map_err(|error| rows.unreadable(error))?;
            reader.unlock().await.map_err(replication_failed)?;
        }
        found.digests.sort_unstable();
        Ok(found)
    }

    /// Returns the commit LSN of each table's last deleted row, and whether the server could send the whole section.
    pub(super) async fn last_deleted(
        &self,
        section: &SlotSection<'_>,
        mut surviving: SurvivingRows,
        mut delayed: DelayedRows<'_>,
        candidates: &mut MergeCandidates<'_>,
    ) -> Result<(BTreeMap<u32, Lsn>, bool), PublishError> {
        let mut slot = CopiedSlot::open_original(&self.connector, section).await?;
        let mut found = BTreeMap::new();
        slot.visit_rows(&self.control, |row, transaction| {
            if surviving.take(&row) {
                return ControlFlow::Continue(());
            }
            let standing = delayed.standing(&row, transaction);
            if standing != Standing::Cancelled {
                found.insert(row.relation.oid, transaction.commit_lsn);
                candidates.add(&row, standing, transaction.xid);
            }
            ControlFlow::Continue(())
        })
        .await?;
        match slot.close().await {
            Ok(()) => Ok((found, true)),
            Err(StreamError::Server(error)) if !may_pass(Some(&error.sqlstate)) => Ok((found, false)),
            Err(error) => Err(error.into()),
        }
    }
}

/// If rows have no ids, or only the slot knows their order, any sign of a deletion makes the slot send all of them.
pub(super) fn is_comparable(rows: &TableRowSelection) -> bool {
    let has_id = [Field::Id, Field::MessageId].into_iter().any(|id| rows.mapping.column_name(id).is_some());
    (has_id || rows.facts.has_primary_key) && rows.order_warning.is_none()
}

/// Returns the column of the message id if it is a UUID. A restarted sequence could repeat any other value.
fn lasting_id<'a>(table: &Table, facts: &'a TableFacts) -> Option<&'a str> {
    let mapping = columns::mapping(table, facts).ok()?;
    let column = facts.column(mapping.column_name(Field::MessageId)?)?;
    (column.value_type_oid == UUID).then_some(&column.name)
}

/// Returns the columns that tell an event from a later one with the same primary key, as they do in a receipt.
fn event_columns(table: &Table, facts: &TableFacts) -> Vec<String> {
    match (columns::mapping(table, facts), columns::mapped_columns(table, facts)) {
        (Ok(mapping), Ok(mapped)) => columns::receipt_plan(table, facts, &mapping, &mapped).witness,
        _ => Vec::new(),
    }
}
