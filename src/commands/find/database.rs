//! Collects the wanted events from the tables and from the parked and unsent messages.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::EVENTS_MAX;
use super::event::{Event, Fate, RelayFacts};
use super::records::Content;
use crate::commands::console::warn;
use crate::commands::selection::{Missing, SelectionArgs, ZoneWarning, plan_scan};
use crate::config::{AfterPublish, Outbox, Settings, Table, TableState};
use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::{self, InspectedTable, TableFacts, columns};
use crate::database::rows::creation_time::{self, Readings, created_at};
use crate::database::rows::criteria::{CriteriaError, RowCriteria, RowIds};
use crate::database::rows::scans::{self, ScanKind};
use crate::database::rows::table_router::TableRouter;
use crate::database::slot_admin::{inspect, refuse};
use crate::database::state::leader;
use crate::database::state::notes::{self, Note};
use crate::database::state::topics;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::Fallible;
use crate::features::evidence::find::{self, TableRowFacts};
use crate::features::evidence::outbox;
use crate::features::evidence::pruned_rows::PrunedRows;
use crate::features::shards;
use crate::message::outbox::{Field, Mapping};
use crate::message::router::{Router, TableReadingCommand};
use crate::parking::overview::ROUTE;
use crate::pgoutput::Row;
use crate::pgoutput::oid::TIMESTAMPTZ;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{QueryError, SqlSession};
use crate::status::LeaderStatus;

/// How much earlier than its row a record may appear to be, because clocks differ, and if the time has no zone.
const CLOCK_ERROR_MS: (i64, i64) = (60_000, 15 * 3_600_000);

/// Everything that the command has found so far.
pub(super) struct Findings {
    pub criteria: RowCriteria,
    pub events: Vec<Event>,
    /// The reasons why there may be more events.
    pub doubts: BTreeSet<String>,
    pub missing: Missing,
    pub relay: RelayFacts,
    /// The templates of the topics in which the records of deleted rows can be.
    pub templates: BTreeSet<String>,
    /// Whether every row names its own topic, so that the template says nothing.
    pub rows_name_topics: bool,
    /// Whether the bytes of the wanted key determine the partition.
    pub key_selects_partition: bool,
    /// Whether a record's message id is the id of its row.
    pub id_is_message_id: bool,
    zone_warning: ZoneWarning,
}

/// What identifies a wanted event whose row was deleted.
#[derive(Clone, Debug)]
pub(super) enum Wanted {
    Key(String),
    MessageId(String),
}

pub(super) async fn read(
    session: &SqlSession,
    outbox: &Outbox,
    selection: &SelectionArgs,
    criteria: RowCriteria,
) -> Fallible<Findings> {
    let relay = relay_facts(session, outbox).await?;
    let mut found = Findings {
        missing: Missing::all_of(&criteria),
        criteria,
        zone_warning: ZoneWarning::default(),
        events: Vec::new(),
        doubts: BTreeSet::new(),
        relay,
        templates: BTreeSet::new(),
        rows_name_topics: false,
        key_selects_partition: true,
        id_is_message_id: false,
    };
    if selection.in_table.is_none() {
        found.templates.extend(outbox.list.entries().iter().map(|entry| outbox.topics.prefixed(&entry.settings.topic)));
        found.templates.extend(outbox.messages.prefix.as_ref().map(|_| "{topic}".to_owned()));
    }
    let tables = selection.tables(outbox, outbox.existing_tables())?;
    let mut scheduled = Vec::new();
    for table in &catalog::inspect_tables(session, session.server_version(), tables).await? {
        // The outbox is read second, so that a row is not missed if it is released in between.
        scheduled.extend(found.scheduled_events(session, table).await?);
        let Err(error) = found.add_rows(session, table).await else { continue };
        // A privilege is missing, or a time limit was reached.
        let is_limit = matches!(error.cause().and_then(QueryError::sqlstate), Some("42501" | "57014" | "55P03"));
        if !is_limit && error.cause::<CriteriaError>().is_none() && !outbox.kind().separates_tables() {
            return Err(error);
        }
        found.doubts.insert(format!("{} was not searched: {error}", table.facts.sql()));
    }
    if let Err(error) = found.add_messages(session, outbox).await {
        found.doubts.insert(error.text());
    }
    found.events.extend(scheduled);
    Ok(found)
}

async fn relay_facts(session: &SqlSession, outbox: &Outbox) -> Fallible<RelayFacts> {
    let waiting = Diagnosis::new("the relay has not published the row yet", "wait, or see `walpost status`");
    let used = topics::read(session, outbox.postgres.outbox_name()).await?;
    let mut relay = RelayFacts { waiting, stopped_ms: Some(0), kafka_cluster_id: None, topics: BTreeSet::new(), used };
    for shard in &shards::of(session, outbox).await? {
        let database = inspect(session, shard).await?;
        database.require_table(outbox)?;
        let slot = &shard.postgres.slot;
        match database.verdict(shard, None) {
            ResumeVerdict::NotSetUp(why) => {
                return refuse(why.reason, "name the relay's slot with --slot, or run `walpost setup`");
            }
            ResumeVerdict::Lost(why)
            | ResumeVerdict::Gap { diagnosis: why, .. }
            | ResumeVerdict::PublicationChanged(why)
            | ResumeVerdict::Recovering(why) => relay.waiting = why,
            _ if database.slot_holder().is_none() => {
                relay.waiting = Diagnosis::new(format!("no relay is reading slot {slot}"), "start `walpost run`")
            }
            _ => {
                if let Ok(Some(leader)) = leader::read::<LeaderStatus>(session, slot).await
                    && let Some(remedy) = &leader.remedy
                {
                    relay.waiting = Diagnosis::new(leader.to_string(), remedy);
                }
            }
        }
        let stopped = database.checkpoint.as_ref().filter(|_| database.slot_holder().is_none());
        let stopped = stopped.map(|it| jiff::Timestamp::now().as_millisecond() - (it.age_seconds * 1000.0) as i64);
        relay.stopped_ms = relay.stopped_ms.zip(stopped).map(|(one, other)| one.max(other));
        if database.checkpoint.is_some() {
            for note in [Note::Topics, Note::UsedTopics] {
                relay.topics.extend(notes::read::<Vec<String>>(session, slot, note).await?.unwrap_or_default());
            }
        }
        relay.kafka_cluster_id = database.checkpoint.and_then(|it| it.kafka_cluster_id);
    }
    Ok(relay)
}

impl Findings {
    /// Returns the SQL condition for the wanted rows. The period does not exclude a row without a creation time.
    pub(super) fn condition(&self, facts: &TableFacts, mapping: &Mapping) -> Result<String, CriteriaError> {
        let mut condition = self.criteria.values_sql(facts, mapping)?;
        if self.criteria.has_period() && created_at(facts, mapping).is_some() {
            let is_within = self.criteria.period_sql(facts, mapping, Readings::Either)?;
            let time = mapping.sql(Field::CreatedAt).unwrap_or_default();
            condition += &format!(" AND ({is_within} OR {time} IS NULL)");
        }
        Ok(condition)
    }

    async fn add_rows(&mut self, session: &SqlSession, inspected: &InspectedTable) -> Fallible {
        let InspectedTable { table, facts, .. } = inspected;
        let (name, mapping) = (facts.sql(), columns::mapping(table, facts)?);
        self.templates.extend(Router::of_table(table)?.topic_templates(&facts.relation(), &mapping));
        self.rows_name_topics |= mapping
            .column(Field::Topic)
            .and_then(|index| facts.columns.get(index))
            .is_some_and(|column| column.not_null);
        self.key_selects_partition &= table.own.connect.key.is_none() && mapping.found(Field::Partition).is_none();
        self.id_is_message_id |=
            mapping.found(Field::MessageId).is_none() || mapping.column(Field::MessageId) == mapping.column(Field::Id);
        self.id_is_message_id |= mapping.found(Field::Id).is_none();
        let condition = self.condition(facts, &mapping)?;
        let narrower = scans::near_message_ids(session, (facts, &mapping), &self.criteria, &condition).await?;
        let condition = narrower.unwrap_or(condition);
        if self.criteria.has_period() && created_at(facts, &mapping).is_some() {
            self.zone_warning.check(session, facts, &mapping, Readings::Either).await?;
        } else if self.criteria.has_period() {
            let why = creation_time::wrong_type(facts, &mapping).map(|problem| problem.reason);
            let why = why.as_deref().unwrap_or("they have no creation time");
            warn(&format!("the period does not apply to the rows of {name}, because {why}"));
        }
        if self.criteria.since.is_some()
            && self.wanted().is_empty()
            && let Some(pruned) = PrunedRows::read(session, table, facts, &mapping).await?
            && pruned.cuts_period(&self.criteria)
        {
            self.doubts.insert(format!("{pruned}; only --key or --message-id finds their records"));
        }
        let scan = plan_scan(session, facts, &mapping, &self.criteria, &condition).await?;
        // Most of many tables have no such row. With EXISTS, Postgres would expect an early match and use no index.
        let has_none = format!("SELECT count(*) = 0 FROM {name} WHERE {condition}");
        if scan == ScanKind::Cheap && query::read(session, &name).one::<bool>(&has_none, &[]).await? {
            return Ok(());
        }
        let outbox = outbox::find(session, table).await?;
        let has_zone = mapping
            .column(Field::CreatedAt)
            .and_then(|index| facts.columns.get(index))
            .is_some_and(|it| it.value_type_oid == TIMESTAMPTZ);
        let rows =
            find::rows(session, session.server_version(), &outbox, &condition, scan, EVENTS_MAX as i64 + 1).await?;
        if !rows.is_empty() {
            self.missing.note_rows(session, (facts, &mapping), &self.criteria, &condition, scan).await?;
        }
        for (row, known) in rows {
            let error = if has_zone { CLOCK_ERROR_MS.0 } else { CLOCK_ERROR_MS.1 };
            let not_before_ms = known.created_ms.filter(|_| table.own.connect.timestamp.is_none()).map(|ms| ms - error);
            let past = 0..jiff::Timestamp::now().as_millisecond();
            let not_before_ms = not_before_ms.filter(|ms| past.contains(ms)).unwrap_or(0);
            let event = Event { table: Some(name.clone()), not_before_ms, ..describe(table, &row, known)? };
            self.events.push(self.with_due_time(event));
        }
        Ok(())
    }

    /// Adds what `walpost.parked_messages` and `walpost.unsent_messages` say.
    async fn add_messages(&mut self, session: &SqlSession, outbox: &Outbox) -> Result<(), QueryError> {
        let id_of =
            |event: &Event| String::from_utf8_lossy(event.message_id.as_deref().unwrap_or_default()).into_owned();
        let wanted = self.wanted();
        let (mut keys, mut wanted_ids) = (Vec::new(), Vec::new());
        for wanted in &wanted {
            match wanted {
                Wanted::Key(key) => keys.push(key.as_bytes()),
                Wanted::MessageId(id) => wanted_ids.push(id.clone()),
            }
        }
        let ids = Vec::from_iter(self.events.iter().map(id_of).chain(wanted_ids.clone()));
        let params: Params<'_> =
            &[&shards::with_parked_messages(session, outbox).await?, &keys, &ids, &(10 * EVENTS_MAX as i64)];
        let parked = query::read(session, "walpost.parked_messages").all::<(
            i64,
            String,
            String,
            String,
            Option<Vec<u8>>,
            Json<(Option<String>, String, i64)>,
        )>(statement!(find, parked), params);
        for (id, state, error, message_id, key, Json((topic, reason, time_ms))) in parked.await? {
            let why = match state.as_str() {
                "waiting" => Diagnosis::new(
                    "it waits behind an earlier parked message",
                    "`walpost parked list` shows that message and its cause",
                ),
                "parked" | "retry" if reason == ROUTE => Diagnosis::new(
                    format!("it waits until the topic {} accepts records", topic.as_deref().unwrap_or_default()),
                    &self.relay.waiting.remedy,
                ),
                "parked" if topic.is_none() => Diagnosis::new(error, "`walpost parked list` shows how to correct it"),
                "parked" => Diagnosis::new(
                    error,
                    format!("fix the cause and run `walpost parked retry {id}`, or run `walpost parked discard {id}`"),
                ),
                request => {
                    Diagnosis::new(format!("the relay has been asked to {request} it"), &self.relay.waiting.remedy)
                }
            };
            let is_wanted = wanted_ids.contains(&message_id) || key.as_deref().is_some_and(|key| keys.contains(&key));
            let (stated, parked_id, key) = (Some((Fate::Parked, why)), Some(id), key.map(Bytes::from));
            if let Some(event) = self.events.iter_mut().find(|it| it.parked_id.is_none() && id_of(it) == message_id) {
                (event.stated, event.parked_id) = (stated, parked_id);
            } else if is_wanted && self.criteria.period().contains(&time_ms) {
                self.events.push(Event {
                    message_id: Some(message_id.into()),
                    key,
                    topic,
                    time_ms: Some(time_ms),
                    stated,
                    parked_id,
                    ..Event::default()
                });
            }
        }
        for event in
            self.events.iter_mut().filter(|it| it.row.as_ref().is_some_and(|row| row.is_discarded || row.is_withheld))
        {
            event.stated =
                unsent(session, outbox, &id_of(event)).await?.and_then(|it| it.stated).or(event.stated.take());
        }
        for id in &wanted_ids {
            if !self.has_message(id) {
                self.events.extend(unsent(session, outbox, id).await?);
            }
        }
        Ok(())
    }

    /// Returns nothing if the criteria can be checked only on a row.
    pub(super) fn wanted(&self) -> Vec<Wanted> {
        let RowCriteria { ids, aggregate_type: None, keys, message_ids, .. } = &self.criteria else {
            return Vec::new();
        };
        match (ids, &keys[..], &message_ids[..]) {
            (None, keys, []) => keys.iter().cloned().map(Wanted::Key).collect(),
            (None, [], ids) => ids.iter().cloned().map(Wanted::MessageId).collect(),
            (Some(RowIds::One(id)), [], []) if self.id_is_message_id => vec![Wanted::MessageId(id.clone())],
            _ => Vec::new(),
        }
    }

    /// Removes from the missing values those that were found outside of the tables.
    pub(super) fn note_events(&mut self) {
        let mut missing = std::mem::take(&mut self.missing);
        if !self.events.is_empty() {
            missing.note_match(&self.criteria);
        }
        let keys =
            BTreeSet::from_iter(self.events.iter().flat_map(|it| [it.aggregate_id.as_deref(), it.key.as_deref()]));
        missing.keys.retain(|key| !keys.contains(&Some(key.as_bytes())));
        missing.message_ids.retain(|id| !self.has_message(id));
        self.missing = missing;
    }

    pub(super) fn has_message(&self, id: &str) -> bool {
        self.events
            .iter()
            .filter_map(|event| event.message_id.as_ref())
            .any(|it| it.eq_ignore_ascii_case(id.as_bytes()))
    }
}

async fn unsent(session: &SqlSession, settings: &Settings, message_id: &str) -> Result<Option<Event>, QueryError> {
    let found = query::read(session, "walpost.unsent_messages")
        .first(statement!(find, unsent), &[&settings.postgres.outbox_name(), &message_id])
        .await?;
    Ok(found.map(|(outcome, time_ms): (String, _)| {
        let (fate, reason) = match outcome.as_str() {
            "discarded" => (Fate::Discarded, "it was parked, and then discarded"),
            "dead_letter" => (Fate::DeadLetter, "it could not be sent, and went to the dead-letter topic"),
            _ => (Fate::Skipped, "it could not be sent, and on_poison was \"skip\""),
        };
        let stated = Some((fate, Diagnosis::new(reason, "insert a corrected row if the event is still needed")));
        Event { message_id: Some(message_id.to_owned().into()), time_ms, stated, ..Event::default() }
    }))
}

/// Describes the record that the relay's settings give a row.
fn describe(table: &Table, row: &Row, known: TableRowFacts) -> Fallible<Event> {
    let mut router = TableRouter::of_stream(table, &row.relation)?;
    let mut event = Event {
        time_ms: known.created_ms,
        lacks_mark: table.own.after_publish == AfterPublish::Mark && known.is_confirmed && !known.is_marked,
        ..Event::of_row(row, &mut router)
    };
    let skipped =
        |reason| Some((Fate::Skipped, Diagnosis::new(reason, "no action is needed if that setting is intended")));
    match router.record(row, TableReadingCommand::Replay) {
        Ok(Some(record)) => {
            event.content = Some(Content::of_row(&record, table));
            event.partition_hash = Some(record.partition_hash);
        }
        Ok(None) => event.stated = skipped("the payload is NULL, and on_null_payload is \"skip\""),
        // The relay parks or skips the row when it reads it.
        Err(_) => {}
    }
    if known.is_marked && table.skip_marked_rows && table.own.after_publish != AfterPublish::Mark {
        event.stated = skipped("the row is marked as published, and skip_marked_rows is on");
    }
    if table.listed.state != TableState::Served {
        event.stated =
            Some((Fate::Pending, Diagnosis::new("its table has not joined the publication", "see `walpost doctor`")));
    }
    Ok(Event { row: Some(known), ..event })
}
