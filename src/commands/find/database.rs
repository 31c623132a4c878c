//! Collects the wanted events from the tables and from the parked and unsent messages.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::event::{Event, Fate, RelayFacts};
use super::reader::NoKafka;
use super::summary::Ledger;
use super::{EVENTS_MAX, FindArgs};
use crate::commands::selection::{FilterArgs, Missing};
use crate::config::{Outbox, Settings};
use crate::database::catalog;
use crate::database::catalog::history::ResumeVerdict;
use crate::database::rows::criteria::{CriteriaError, RowCriteria, RowIds};
use crate::database::slot_admin::{inspect, refuse};
use crate::database::state::leader;
use crate::database::state::notes::{self, Note};
use crate::database::state::topics;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::Fallible;
use crate::features::shards;
use crate::parking::overview::ROUTE;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{QueryError, SqlSession};
use crate::status::{LeaderStatus, Silence};

/// Everything that the command has found so far.
pub(super) struct Findings {
    pub criteria: RowCriteria,
    /// The part of the filter that applies to the rows.
    pub filter: FilterArgs,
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
    /// Whether every record has the time at which it was sent.
    pub has_send_times: bool,
    /// Whether the selection can include events without a row. Only a summary determines this.
    pub may_lack_rows: bool,
    /// Whether a table has any row at all. Only a summary determines this.
    pub has_rows: bool,
    /// Says how a creation time without a zone was read, which may explain an empty result.
    pub zone_hint: Option<String>,
}

/// What identifies a wanted event whose row was deleted.
#[derive(Clone, Debug)]
pub(super) enum Wanted {
    Key(String),
    MessageId(String),
}

/// With a `ledger`, the rows are noted there instead of becoming events.
pub(super) async fn read(
    session: &SqlSession,
    outbox: &Outbox,
    args: &FindArgs,
    criteria: RowCriteria,
    mut ledger: Option<&mut Ledger>,
) -> Fallible<Findings> {
    let (selection, mut filter) = (&args.selection, args.filter.clone());
    // A key or a message id also finds deleted rows. The event type is then compared afterwards.
    let names_events = !criteria.keys.is_empty() || !criteria.message_ids.is_empty();
    if names_events && ledger.is_none() {
        filter.event_type = None;
    }
    let relay = relay_facts(session, outbox).await?;
    let mut found = Findings {
        missing: Missing::all_of(&criteria).with(&filter),
        criteria,
        filter,
        has_send_times: true,
        may_lack_rows: outbox.messages.prefix.is_some() && selection.in_table.is_none(),
        has_rows: false,
        zone_hint: None,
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
        let Err(error) = found.add_table(session, table, &mut scheduled, ledger.as_deref_mut()).await else { continue };
        // A privilege is missing, or a time limit was reached.
        let is_limit = matches!(error.cause().and_then(QueryError::sqlstate), Some("42501" | "57014" | "55P03"));
        if !is_limit && error.cause::<CriteriaError>().is_none() && !outbox.kind().separates_tables() {
            return Err(error);
        }
        found.doubts.insert(format!("{} was not searched: {error}", table.facts.sql()));
    }
    let messages = match ledger {
        Some(ledger) => {
            // The application may delete its rows itself.
            found.may_lack_rows |= !found.has_rows;
            found.count_parked(session, outbox, args, ledger).await
        }
        None => found.add_messages(session, outbox).await,
    };
    if let Err(error) = messages {
        found.doubts.insert(error.text());
    }
    found.events.extend(scheduled);
    Ok(found)
}

async fn relay_facts(session: &SqlSession, outbox: &Outbox) -> Fallible<RelayFacts> {
    let waiting = Diagnosis::new("the relay has not published the row yet", "wait, or see `walpost status`");
    let used = topics::read(session, outbox.postgres.outbox_name()).await?;
    let mut relay = RelayFacts {
        waiting,
        stopped_ms: Some(0),
        kafka_cluster_id: None,
        topics: BTreeSet::new(),
        used,
        silences: Vec::new(),
    };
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
            let silences: Option<Vec<Silence>> = notes::read(session, slot, Note::Silences).await?;
            relay.silences.extend(silences.unwrap_or_default());
        }
        relay.kafka_cluster_id = database.checkpoint.and_then(|it| it.kafka_cluster_id);
    }
    Ok(relay)
}

impl Findings {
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
            let is_in_topic = self.filter.topic.is_none() || self.filter.topic == topic;
            let (stated, parked_id, key) = (Some((Fate::Parked, why)), Some(id), key.map(Bytes::from));
            if let Some(event) = self.events.iter_mut().find(|it| it.parked_id.is_none() && id_of(it) == message_id) {
                (event.stated, event.parked_id) = (stated, parked_id);
            } else if is_wanted && is_in_topic && self.criteria.period().contains(&time_ms) {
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
        let RowCriteria { ids, keys, message_ids, .. } = &self.criteria;
        if self.needs_row() {
            return Vec::new();
        }
        match (ids, &keys[..], &message_ids[..]) {
            (None, keys, []) => keys.iter().cloned().map(Wanted::Key).collect(),
            (None, [], ids) => ids.iter().cloned().map(Wanted::MessageId).collect(),
            (Some(RowIds::One(id)), [], []) if self.id_is_message_id => vec![Wanted::MessageId(id.clone())],
            _ => Vec::new(),
        }
    }

    /// `has_ids` says whether the records have the header with the message id.
    pub(super) fn finds_deleted_rows(&self, has_ids: bool) -> bool {
        self.wanted().iter().any(|wanted| has_ids || matches!(wanted, Wanted::Key(_)))
    }

    /// Decides the fates by what Postgres knows.
    pub(super) fn do_without_kafka(&mut self, why: &NoKafka) {
        for event in &mut self.events {
            let (fate, Diagnosis { reason, remedy }) = event.fate(&self.relay);
            if fate == Fate::Pending && matches!(why, NoKafka::Unavailable(_)) {
                let reason = format!("{reason}; Kafka did not respond, so only Postgres was asked");
                event.stated = Some((fate, Diagnosis::new(reason, remedy)));
            }
            event.doubt = Some(why.diagnosis().clone());
        }
        self.doubts.insert(why.diagnosis().to_string());
    }

    fn needs_row(&self) -> bool {
        self.criteria.aggregate_type.is_some() || self.filter.condition.is_some()
    }

    /// Returns whether the selection names no events, and a record alone shows whether it is selected.
    pub(super) fn selects_only_by_record(&self) -> bool {
        let RowCriteria { ids, keys, message_ids, .. } = &self.criteria;
        !self.needs_row() && ids.is_none() && keys.is_empty() && message_ids.is_empty()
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
