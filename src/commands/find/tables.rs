//! Selects the wanted rows of one table, and describes the records that the relay's settings give them.

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::EVENTS_MAX;
use super::database::Findings;
use super::event::{Event, Fate};
use super::records::Content;
use super::summary::Ledger;
use crate::commands::console::warn;
use crate::commands::selection::assess_scan;
use crate::config::{AfterPublish, Table, TableState};
use crate::database::catalog::{InspectedTable, TableFacts, columns};
use crate::database::rows::creation_time::{self, Readings, created_at};
use crate::database::rows::criteria::RowCriteria;
use crate::database::rows::scans::{self, ScanKind};
use crate::database::rows::table_router::TableRouter;
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::evidence::find::{self, TableRowFacts};
use crate::features::evidence::pruned_rows::PrunedRows;
use crate::features::evidence::{InspectedOutbox, outbox};
use crate::message::outbox::{Field, Mapping};
use crate::message::router::{Record, Router, TableReadingCommand};
use crate::pgoutput::Row;
use crate::pgoutput::oid::TIMESTAMPTZ;
use crate::postgres::{SqlSession, query};

/// How much earlier than its row a record may appear to be, because clocks differ, and if the time has no zone.
pub(super) const CLOCK_ERROR_MS: (i64, i64) = (60_000, 15 * 3_600_000);
/// A scan of a whole table is announced once it has taken this long.
const SLOW_SCAN: Duration = Duration::from_secs(2);
/// The maximum number of scheduled events in a list, where they must not displace all others, and in a summary.
const SCHEDULED_MAX: (usize, usize) = (EVENTS_MAX / 2, 20_000);

/// The wanted rows of one table.
pub(super) struct TableSelection<'a> {
    pub table: &'a Table,
    pub facts: &'a TableFacts,
    pub mapping: Mapping,
    criteria: RowCriteria,
    pub condition: String,
    pub scan: ScanKind,
}

impl Findings {
    pub(super) async fn add_table(
        &mut self,
        session: &SqlSession,
        InspectedTable { table, facts, .. }: &InspectedTable,
        scheduled: &mut Vec<Event>,
        ledger: Option<&mut Ledger>,
    ) -> Fallible {
        let mapping = columns::mapping(table, facts)?;
        self.note_routing(table, facts, &mapping)?;
        let criteria = self.filter.narrow(session, table, (facts, &mapping), &self.criteria).await?;
        let condition = self.condition(session, facts, &mapping, &criteria).await?;
        let mut selection = TableSelection { table, facts, mapping, criteria, condition, scan: ScanKind::Cheap };
        // The outbox is read second, so that a row is not missed if it is released in between.
        let limit = if ledger.is_some() { SCHEDULED_MAX.1 } else { SCHEDULED_MAX.0 };
        scheduled.extend(self.scheduled_events(session, &selection, limit).await?);
        self.note_deletions(session, &selection, ledger.is_some()).await?;
        let TableSelection { mapping, criteria, condition, .. } = &selection;
        let narrower = scans::near_message_ids(session, (facts, mapping), criteria, condition).await?;
        let condition = narrower.unwrap_or_else(|| condition.clone());
        let (scan, warning) = assess_scan(session, facts, mapping, criteria, &condition).await?;
        (selection.condition, selection.scan) = (condition, scan);
        let mut reading = pin!(self.add_rows(session, &selection, ledger));
        if let Some(warning) = warning {
            match timeout(SLOW_SCAN, &mut reading).await {
                Ok(result) => return result,
                Err(_) => warn(&warning),
            }
        }
        reading.await
    }

    fn note_routing(&mut self, table: &Table, facts: &TableFacts, mapping: &Mapping) -> Fallible {
        self.templates.extend(Router::of_table(table)?.topic_templates(&facts.relation(), mapping));
        self.rows_name_topics |= mapping
            .column(Field::Topic)
            .and_then(|index| facts.columns.get(index))
            .is_some_and(|column| column.not_null);
        self.key_selects_partition &= table.own.connect.key.is_none() && mapping.found(Field::Partition).is_none();
        self.has_send_times &= table.own.connect.timestamp.is_none();
        self.id_is_message_id |=
            mapping.found(Field::MessageId).is_none() || mapping.column(Field::MessageId) == mapping.column(Field::Id);
        self.id_is_message_id |= mapping.found(Field::Id).is_none();
        Ok(())
    }

    /// Returns the SQL condition for the wanted rows. The period does not exclude a row without a creation time.
    async fn condition(
        &mut self,
        session: &SqlSession,
        facts: &TableFacts,
        mapping: &Mapping,
        criteria: &RowCriteria,
    ) -> Fallible<String> {
        let values = criteria.values_sql(facts, mapping)?;
        if !criteria.has_period() {
            return Ok(values);
        }
        if created_at(facts, mapping).is_none() {
            let why = creation_time::wrong_type(facts, mapping).map(|problem| problem.reason);
            let why = why.as_deref().unwrap_or("they have no creation time");
            warn(&format!("the period does not apply to the rows of {}, because {why}", facts.sql()));
            return Ok(values);
        }
        if self.zone_hint.is_none() {
            self.zone_hint = creation_time::ambiguity(session, facts, mapping, Readings::Either).await?;
        }
        let is_within = criteria.period_sql(facts, mapping, Readings::Either)?;
        Ok(format!("{values} AND ({is_within} OR {} IS NULL)", mapping.sql(Field::CreatedAt).unwrap_or_default()))
    }

    /// Notes whether the selection reaches rows that were deleted.
    async fn note_deletions(
        &mut self,
        session: &SqlSession,
        selection: &TableSelection<'_>,
        is_summary: bool,
    ) -> Fallible {
        let TableSelection { table, facts, mapping, criteria, .. } = selection;
        let lists_period = criteria.since.is_some() && self.wanted().is_empty();
        if !is_summary && !lists_period {
            return Ok(());
        }
        if is_summary && !self.has_rows {
            let name = facts.sql();
            self.has_rows = query::read(session, &name).one(&format!("SELECT EXISTS (TABLE {name})"), &[]).await?;
        }
        let Some(pruned) = PrunedRows::read(session, table, facts, mapping).await? else { return Ok(()) };
        if is_summary {
            let has_no_start = criteria.since.is_none() && criteria.ids.is_none();
            self.may_lack_rows |= has_no_start || pruned.cuts_period(criteria);
            self.may_lack_rows |= pruned.cuts_range(session, facts, mapping, criteria).await?;
        } else if pruned.cuts_period(criteria) {
            self.doubts.insert(format!("{pruned}; only --key, --message-id or --summary finds their records"));
        }
        Ok(())
    }

    async fn add_rows(
        &mut self,
        session: &SqlSession,
        selection: &TableSelection<'_>,
        ledger: Option<&mut Ledger>,
    ) -> Fallible {
        let TableSelection { table, facts, mapping, criteria, condition, scan } = selection;
        let name = facts.sql();
        // Most of many tables have no such row. With EXISTS, Postgres would expect an early match and use no index.
        let has_none = format!("SELECT count(*) = 0 FROM {name} WHERE {condition}");
        if *scan == ScanKind::Cheap && query::read(session, &name).one_with::<bool>("", &has_none, &[]).await? {
            return Ok(());
        }
        let outbox = outbox::find(session, table).await?;
        let count = match ledger {
            Some(ledger) => self.count_rows(session, selection, &outbox, ledger).await?,
            None => self.list_rows(session, selection, &outbox).await?,
        };
        if count > 0 {
            self.missing.note_rows(session, (facts, mapping), criteria, condition, *scan).await?;
        }
        Ok(())
    }

    async fn list_rows(
        &mut self,
        session: &SqlSession,
        selection: &TableSelection<'_>,
        outbox: &InspectedOutbox,
    ) -> Fallible<usize> {
        let TableSelection { table, condition, scan, .. } = selection;
        let rows =
            find::rows(session, session.server_version(), outbox, condition, *scan, EVENTS_MAX as i64 + 1).await?;
        let Some((first, _)) = rows.first() else { return Ok(0) };
        let (mut router, count) = (TableRouter::of_stream(table, &first.relation)?, rows.len());
        let name = selection.facts.sql();
        for (row, known) in rows {
            let (event, record) = selection.describe(&mut router, &row, known);
            self.events.push(self.with_due_time(Event {
                table: Some(name.clone()),
                content: record.as_ref().map(|record| Content::of_row(record, table)),
                partition_hash: record.map(|record| record.partition_hash),
                ..event
            }));
        }
        Ok(count)
    }
}

impl TableSelection<'_> {
    /// Describes a row, and returns the record that the relay's settings give it.
    pub(super) fn describe(
        &self,
        router: &mut TableRouter,
        row: &Row,
        known: TableRowFacts,
    ) -> (Event, Option<Record>) {
        let TableSelection { table, facts, mapping, .. } = self;
        let now_ms = jiff::Timestamp::now().as_millisecond();
        let mut event = Event {
            time_ms: known.application_created_ms.filter(|time_ms| *time_ms <= now_ms).or(known.created_ms),
            lacks_mark: table.own.after_publish == AfterPublish::Mark && known.is_confirmed && !known.is_marked,
            ..Event::of_row(row, router)
        };
        if table.own.connect.timestamp.is_none()
            && let Some(created_ms) = known.created_ms
        {
            let column = mapping.column(Field::CreatedAt).and_then(|index| facts.columns.get(index));
            let has_zone = column.is_some_and(|it| it.value_type_oid == TIMESTAMPTZ);
            let earliest = created_ms - if has_zone { CLOCK_ERROR_MS.0 } else { CLOCK_ERROR_MS.1 };
            if (0..now_ms).contains(&earliest) {
                event.not_before_ms = earliest;
            }
        }
        let skipped =
            |reason| Some((Fate::Skipped, Diagnosis::new(reason, "no action is needed if that setting is intended")));
        // After an error, the relay parks or skips the row when it reads it.
        let record = router.record(row, TableReadingCommand::Replay);
        if matches!(record, Ok(None)) {
            event.stated = skipped("the payload is NULL, and on_null_payload is \"skip\"");
        }
        if known.is_marked && table.skip_marked_rows && table.own.after_publish != AfterPublish::Mark {
            event.stated = skipped("the row is marked as published, and skip_marked_rows is on");
        }
        if known.is_cancelled {
            let reason = "the row was cancelled, because it was marked as published before its due time";
            event.stated =
                Some((Fate::Skipped, Diagnosis::new(reason, "insert a new row if the event is still needed")));
        }
        if table.listed.state != TableState::Served {
            let why = Diagnosis::new("its table has not joined the publication", "see `walpost doctor`");
            event.stated = Some((Fate::Pending, why));
        }
        (Event { row: Some(known), ..event }, record.ok().flatten())
    }
}
