//! Prints the preview and the result of a recovery, as text or as one JSON object.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::{Duration, SystemTime};

use super::RecoveryCommand;
use crate::config::{OnPoison, Settings};
use crate::database::state::checkpoint::NewEpochValues;
use crate::database::state::table_list::some_of;
use crate::failure::Fallible;
use crate::features::evidence::mode::CleanupMode;
use crate::features::recovery::{FilteredRowsPolicy, RecoveryPlan};
use crate::features::republish::table_publisher::RowCounts;
use crate::units::{ago, counted, utc};

/// The text output lists this many topics, and only counts the rest.
const TOPICS_SHOWN: usize = 10;
/// The text output shows the row filters of this many tables.
const FILTERS_SHOWN: usize = 3;

impl RecoveryCommand {
    /// Returns the JSON result, which always has every field. `rows` is `None` if there was nothing to do.
    pub(super) fn report(
        &self,
        settings: &Settings,
        reason: &str,
        rows: Option<(&RecoveryPlan, &RowCounts)>,
        new_epoch: Option<NewEpochValues>,
    ) -> serde_json::Value {
        let (plan, tally) = rows.unzip();
        let first = plan.and_then(|plan| plan.tables().next());
        let has_mark = plan.is_some_and(|plan| plan.tables().any(|rows| rows.mapping.mark().is_some()));
        let tables = plan.into_iter().flat_map(RecoveryPlan::tables).map(
            |rows| serde_json::json!({"table": rows.facts.sql(), "select": rows.select, "row_filter": rows.row_filter}),
        );
        serde_json::json!({
            "slot": settings.postgres.slot,
            "dry_run": self.dry_run,
            "healed": plan.is_some() && !self.dry_run,
            "reason": reason,
            "table": first.map(|rows| rows.facts.sql()),
            "all_rows": plan.map(|plan| plan.horizon.is_none()),
            "horizon": plan.and_then(|plan| plan.horizon),
            "rows": tally.map(|tally| tally.rows),
            "skipped": tally.map(|tally| tally.skipped),
            "parked": tally.map(|tally| tally.parked),
            "waiting": tally.map(|tally| tally.waiting + tally.deferred),
            "set_aside": tally.map(|tally| tally.set_aside),
            "unsendable": tally.filter(|_| self.dry_run).map(|tally| tally.unsendable),
            "not_due": tally.map(|tally| tally.not_due),
            "cancelled": tally.map(|tally| tally.cancelled),
            "given_up": plan.map(RecoveryPlan::given_up),
            "marked": tally.filter(|_| has_mark).map(|tally| tally.marked),
            "first_id": tally.map(|tally| &tally.first_id),
            "last_id": tally.map(|tally| &tally.last_id),
            "oldest_created_at": tally.and_then(|tally| tally.oldest_created_at.as_deref()).map(String::from_utf8_lossy),
            "topics": tally.map(topics),
            "select": first.map(|rows| &rows.select),
            "row_filter": first.map(|rows| &rows.row_filter),
            "tables": tables.collect::<Vec<_>>(),
            "epoch": new_epoch.map(|new| new.epoch),
            "streams_from": new_epoch.map(|new| new.confirmed_lsn.to_string()),
        })
    }

    pub(super) fn print_json(
        &self,
        settings: &Settings,
        reason: &str,
        rows: Option<(&RecoveryPlan, &RowCounts)>,
        new_epoch: Option<NewEpochValues>,
        out: &mut dyn Write,
    ) -> Fallible {
        Ok(writeln!(out, "{:#}", self.report(settings, reason, rows, new_epoch))?)
    }

    pub(super) fn print_nothing_to_do(&self, settings: &Settings, reason: &str, out: &mut dyn Write) -> Fallible {
        if self.json {
            return self.print_json(settings, reason, None, None, out);
        }
        Ok(writeln!(out, "nothing to {}: {reason}", if self.kind.is_backfill() { "publish" } else { "recover" })?)
    }

    pub(super) fn print_preview(
        &self,
        settings: &Settings,
        plan: &RecoveryPlan,
        tally: &RowCounts,
        out: &mut dyn Write,
    ) -> Fallible {
        writeln!(out, "{}", plan.reason)?;
        self.print_rows(plan, tally, out)?;
        print_oldest(tally, out)?;
        if tally.oldest_created_at.is_none() && plan.horizon.is_some() {
            let age = plan.checkpoint.age_seconds as u64;
            let time = utc(SystemTime::now() - Duration::from_secs(age));
            writeln!(out, "since: the checkpoint was last written at {time} ({})", ago(age))?;
        }
        if let Some(first) = &tally.first_unsendable {
            let effect = match settings.on_poison {
                OnPoison::Park => {
                    "be parked, together with later rows that have the same topic and key (on_poison = \"park\")"
                }
                OnPoison::DeadLetter => "go to the dead-letter topic (on_poison = \"dead_letter\")",
                OnPoison::Stop => "stop the recovery until you correct the table (on_poison = \"stop\")",
                OnPoison::Skip => "be logged and skipped (on_poison = \"skip\")",
            };
            let rows = counted(tally.unsendable, "row");
            writeln!(out, "{rows} cannot be sent, and will {effect}; the first is: {first}")?;
        }
        self.print_notes(plan, tally, out)
    }

    pub(super) fn print_result(
        &self,
        settings: &Settings,
        plan: &RecoveryPlan,
        tally: &RowCounts,
        new_epoch: Option<NewEpochValues>,
        out: &mut dyn Write,
    ) -> Fallible {
        if self.json {
            return self.print_json(settings, &plan.reason, Some((plan, tally)), new_epoch, out);
        }
        let (verb, done) =
            if self.kind.is_backfill() { ("published", "done") } else { ("published again", "recovered") };
        write!(out, "{verb}: ")?;
        self.print_rows(plan, tally, out)?;
        self.print_notes(plan, tally, out)?;
        let slot = &settings.postgres.slot;
        let relay = &settings.name;
        if let Some(NewEpochValues { confirmed_lsn, .. }) = new_epoch {
            let outcome = if plan.drains_slot() {
                "its own events were published too"
            } else if self.kind.is_backfill() {
                "now begins exactly after these rows"
            } else {
                "recreated"
            };
            writeln!(out, "slot {slot}: {outcome}; it streams the rows that commit after {confirmed_lsn}")?;
        } else {
            writeln!(out, "slot {slot}: unchanged")?;
        }
        Ok(writeln!(
            out,
            "{done}: start the relay {relay:?} with `walpost run`; a relay that is already running continues \
             automatically"
        )?)
    }

    fn print_rows(&self, plan: &RecoveryPlan, tally: &RowCounts, out: &mut dyn Write) -> Fallible {
        let which = match plan.horizon {
            Some(_) => "written since the last confirmed transaction",
            None if !self.queues(plan).is_empty() => "left by the polling relay",
            None if self.kind.is_backfill() => "without a published mark",
            None => "all of them",
        };
        let tables = Vec::from_iter(plan.tables().map(|rows| rows.facts.sql()));
        // The ids of different tables do not form a range.
        let ids = tally.first_id.as_ref().zip(tally.last_id.as_ref()).filter(|_| tables.len() == 1);
        let ids = ids.map_or(String::new(), |(first, last)| format!(", from id {first} to {last}"));
        writeln!(out, "rows of {}, {which}: {}{ids}", some_of(&tables), tally.rows)?;
        let topics = topics(tally);
        for (topic, count) in topics.iter().take(TOPICS_SHOWN) {
            writeln!(out, "  {topic}: {count}")?;
        }
        if topics.len() > TOPICS_SHOWN {
            writeln!(out, "  and {}", counted((topics.len() - TOPICS_SHOWN) as u64, "more topic"))?;
        }
        Ok(())
    }

    fn print_notes(&self, plan: &RecoveryPlan, tally: &RowCounts, out: &mut dyn Write) -> Fallible {
        let counts = [
            (tally.skipped, "skipped, as configured"),
            (
                plan.given_up(),
                "skipped, because the message was discarded or skipped earlier (walpost.unsent_messages)",
            ),
            (tally.not_due, "not due yet or delayed, and published by the relay in the order of the due times"),
            (tally.cancelled, "cancelled by a published mark before the due time"),
            (tally.parked, "already parked"),
            (tally.waiting, "queued behind a parked message with the same topic and key (see `walpost parked list`)"),
            (tally.deferred, "parked, and published by the relay as soon as the topic accepts records"),
            (tally.set_aside, "unsendable, and parked or sent to the dead-letter topic"),
            (
                tally.marked,
                "already marked as published; if only a relay sets that mark, --unmarked-only skips such rows",
            ),
        ];
        for (count, what) in counts.into_iter().filter(|(count, _)| *count > 0) {
            writeln!(out, "note: {} {what}", counted(count, "row"))?;
        }
        let with_mark = plan.tables().filter(|rows| rows.mapping.mark().is_some());
        let mut cleanup = with_mark.flat_map(|rows| CleanupMode::asked_for(&rows.table));
        if self.kind.is_backfill() && cleanup.any(|mode| mode != CleanupMode::Mark) {
            writeln!(
                out,
                "note: walpost's cleanup keeps the rows that the polling relay has marked, until you delete them with \
                 `walpost prune --include-earlier`"
            )?;
        }
        if self.kind.filtered_rows() != Some(FilteredRowsPolicy::Publish) {
            let filters = plan.tables().filter_map(|rows| Some((rows.facts.sql(), rows.row_filter.as_ref()?)));
            for (table, filter) in filters.take(FILTERS_SHOWN) {
                writeln!(
                    out,
                    "note: like the publication, this command skips every row of {table} for which {filter} is not true"
                )?;
            }
        }
        if plan.horizon.is_some() && plan.doubts_older_rows {
            writeln!(
                out,
                "note: the earlier publication may have omitted older rows, so after_publish and `walpost prune` skip \
                 the rows that are in the table now, unless they have a receipt or you pass --include-earlier"
            )?;
        }
        if let Some(warning) = plan.unknown_order().filter(|_| !self.kind.is_backfill()) {
            writeln!(out, "warning: {warning}")?;
        }
        let caveat = if !self.queues(plan).is_empty() {
            "with after_publish = \"delete\" and no published mark, every remaining row counts as unpublished, and \
             every deleted row as sent; the polling relay must be stopped"
        } else if self.kind.is_backfill() {
            "a row is duplicated if the polling relay published it but stopped before marking it"
        } else if plan.reads_slot() {
            "a deleted row is recovered only if the slot has it; in some cases, that reorders rows \
             (docs/limits.md#reordered-rows)"
        } else {
            "rows that were already deleted from the table cannot be recovered"
        };
        Ok(writeln!(out, "note: {caveat}")?)
    }
}

pub(super) fn print_oldest(tally: &RowCounts, out: &mut dyn Write) -> Fallible {
    let Some(time) = &tally.oldest_created_at else { return Ok(()) };
    Ok(writeln!(out, "since: the oldest of these rows was created at {}", String::from_utf8_lossy(time))?)
}

fn topics(tally: &RowCounts) -> BTreeMap<&str, u64> {
    tally.topics.iter().filter(|(_, count)| **count > 0).map(|(topic, count)| (&**topic, *count)).collect()
}
