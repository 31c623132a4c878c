//! Publishes the events that wait in the slots of stopped connectors and are older than walpost's slot.
//!
//! The WAL is read once, in sections. A section ends where the waiting rows of some table begin or end, so all rows
//! are published in commit order. The progress is stored, and an interrupted command continues from there.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use super::connector::OldConnector;
use crate::commands::Console;
use crate::config::Outbox;
use crate::connect;
use crate::database::catalog::{self, TableFacts};
use crate::database::slot_admin::refuse;
use crate::database::state::checkpoint::Checkpoint;
use crate::database::state::topics;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::continuity::TopicGate;
use crate::features::predecessor::debezium::connector;
use crate::features::predecessor::debezium::take_over::{PublishedRange, TakeOver};
use crate::features::republish::PublishError;
use crate::features::republish::copied_slot::{CopiedSlot, SlotSection, WantedTable};
use crate::features::republish::slot_publisher::SlotPublisher;
use crate::message::router::Router;
use crate::parking::messages::{ParkedStore, left_behind};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::postgres::{Connector, SqlSession};
use crate::status::Telemetry;
use crate::stream::session::KnownTables;
use crate::units::{Lsn, counted};

const KAFKA_WITHIN: Duration = Duration::from_secs(30);
const ALTERNATIVES: &str = "start the connector and run this command again, so that the connector publishes them; or \
    run `walpost setup --accept-gap`, and publish the rows that are still in the table with `walpost replay`";

/// The publications that turned out not to exist yet at a position.
type MissingPublications = BTreeMap<Lsn, BTreeSet<String>>;

/// The connectors of one command, which have all stopped.
pub(super) struct WaitingEvents<'a> {
    pub session: &'a SqlSession,
    pub postgres: &'a Connector,
    pub outbox: &'a Outbox,
    pub tables: &'a [TableFacts],
    pub connectors: &'a [OldConnector],
    pub checkpoint: &'a Checkpoint,
}

/// A table whose rows from `range.to` up to `end` are waiting in the slot of `source`.
struct WaitingTable<'a> {
    oid: u32,
    range: PublishedRange,
    end: Lsn,
    source: &'a OldConnector,
}

impl<'a> WaitingEvents<'a> {
    pub(super) async fn publish(&self, progress: &mut TakeOver, out: &mut Console<'_>) -> Fallible {
        let mut missing = MissingPublications::new();
        if self.connectors.iter().all(|connector| connector.position >= progress.start) {
            return Ok(());
        }
        let wanted = self.wanted_tables().await?;
        let ends = &self.ends(&wanted, progress.start).await?;
        if self.waiting_tables(progress, ends, &missing)?.is_empty() {
            return Ok(());
        }
        let outbox = &Arc::new(self.outbox.clone());
        let mut publisher = self.publisher(outbox).await?;
        let outbox_name = &outbox.postgres.slot;
        let other_slots = connector::other_slots(self.session).await?;
        loop {
            let mut waiting = self.waiting_tables(progress, ends, &missing)?;
            let Some(from) = waiting.iter().map(|table| table.range.to).min() else { break };
            let later = waiting.iter().flat_map(|table| [table.range.to, table.end]).filter(|at| *at > from);
            let mut to = later.fold(progress.start, Lsn::min);
            // A missing publication may be that of another connector, and exists from that connector's position on.
            if missing.contains_key(&from) {
                to = other_slots.iter().map(|(_, at)| *at).filter(|at| *at > from).fold(to, Lsn::min);
            }
            waiting.retain(|table| table.range.to == from);
            let Some(source) = waiting.iter().map(|table| table.source).max_by_key(|it| it.position) else { break };
            debug_assert!(source.position <= from && from < to, "the slot has the section");
            let publications = publications(&waiting, &missing)?;
            let is_waiting = |oid| waiting.iter().any(|table| table.oid == oid);
            let section = SlotSection {
                slot: &source.slot,
                publications: &publications,
                tables: wanted.iter().filter(|table| is_waiting(table.facts.oid)).collect(),
                messages: outbox.messages.prefix.as_deref().filter(|_| is_waiting(MESSAGES_OID)),
                window_bytes: outbox.window.bytes,
                from,
                to,
            };
            self.check_other_slots(&other_slots, &section, &mut waiting, progress).await?;
            writeln!(out, "slot {}: publishing the events that are waiting between {from} and {to}", source.slot)?;
            let mut save = async |at: Lsn| {
                for WaitingTable { oid, range, end, .. } in &waiting {
                    debug_assert!(at <= *end, "the relay skips no row of its own slot because of a waiting row");
                    progress.published.insert(*oid, PublishedRange { to: at, ..*range });
                }
                progress.save(self.session, outbox_name).await
            };
            let slot = CopiedSlot::open(self.postgres, &section).await.map_err(|error| failed(&source.slot, error))?;
            match publisher.publish(slot, &section, &mut save).await {
                Ok(()) => save(to).await?,
                Err(error) => {
                    let Some(name) = error.missing_publication(&publications) else {
                        return Err(failed(&source.slot, error));
                    };
                    writeln!(out, "note: the publication {name} is newer than these events, so it is not used")?;
                    missing.entry(from).or_default().insert(name.clone());
                    // Postgres looks the publications up again after a change, so records may be in flight.
                    publisher.sink.release(&mut Vec::new()).await;
                }
            }
        }
        let metrics = &publisher.telemetry.metrics;
        writeln!(out, "{} published", counted(metrics.messages_published.get(), "waiting event"))?;
        if let parked @ 1.. = metrics.messages_parked.get() {
            writeln!(out, "warning: {} parked; see `walpost parked list`", counted(parked, "message"))?;
        }
        Ok(())
    }

    /// Returns for each table the position from which walpost's slot has all its rows. That is `start` at the latest,
    /// but only the slot itself shows where the rows of a table that was added to it begin.
    async fn ends(&self, wanted: &[WantedTable], start: Lsn) -> Fallible<BTreeMap<u32, Lsn>> {
        let (slot, from) = (&self.checkpoint.slot_name, self.checkpoint.confirmed_lsn);
        let mut ends: BTreeMap<u32, Lsn> = self.tables.iter().map(|table| (table.oid, start)).collect();
        ends.insert(MESSAGES_OID, from);
        if from < start {
            let publications = std::slice::from_ref(&self.outbox.postgres.publication);
            let own = SlotSection {
                slot,
                publications,
                tables: wanted.iter().collect(),
                messages: None,
                window_bytes: self.outbox.window.bytes,
                from,
                to: start,
            };
            ends.extend(self.first_rows(&own, wanted.len()).await.map_err(|error| failed(slot, error))?);
        }
        Ok(ends)
    }

    async fn first_rows(&self, section: &SlotSection<'_>, enough: usize) -> Result<BTreeMap<u32, Lsn>, PublishError> {
        CopiedSlot::open(self.postgres, section).await?.first_rows(self.session, enough).await
    }

    /// Returns the tables that still have waiting rows. Logical messages count as a table of every connector.
    fn waiting_tables(
        &self,
        progress: &TakeOver,
        ends: &BTreeMap<u32, Lsn>,
        missing: &MissingPublications,
    ) -> Fallible<Vec<WaitingTable<'a>>> {
        let is_readable = |connector: &OldConnector, oid: u32| {
            !connector.facts.sources(oid, missing.get(&connector.position).unwrap_or(&BTreeSet::new())).is_empty()
        };
        let end_of = |oid: &u32| ends.get(oid).copied().unwrap_or_default();
        let is_behind = |it: &&OldConnector| it.coverage.possible.iter().any(|oid| it.position < end_of(oid));
        let behind: Vec<&OldConnector> = self.connectors.iter().filter(is_behind).collect();
        for connector @ OldConnector { slot, coverage, facts, .. } in &behind {
            let mut required = coverage.certain.union(&facts.named);
            if !required.all(|oid| is_readable(connector, *oid))
                || !coverage.possible.iter().any(|oid| is_readable(connector, *oid))
            {
                return Err(unreadable(slot));
            }
        }
        let mut waiting = Vec::new();
        for oid in self.tables.iter().map(|table| table.oid) {
            // An earlier takeover says nothing about a slot that has been recreated since.
            let was_settled = progress.resumes_at(oid) >= self.checkpoint.confirmed_lsn
                && progress.connectors.values().any(|it| it.tables.contains(&oid));
            let is_settled = was_settled || self.connectors.iter().any(|it| it.coverage.certain.contains(&oid));
            // A connector that only may publish the table does not matter if another one certainly does.
            let is_responsible = |it: &OldConnector| match is_settled {
                true => it.coverage.certain.contains(&oid) || it.facts.named.contains(&oid),
                false => it.coverage.possible.contains(&oid) && is_readable(it, oid),
            };
            let source = behind.iter().filter(|it| is_responsible(it)).min_by_key(|it| it.position);
            waiting.extend(source.and_then(|source| WaitingTable::of(oid, source, end_of(&oid), progress)));
        }
        if self.outbox.messages.prefix.is_some() {
            let source = behind.iter().min_by_key(|it| it.position);
            waiting.extend(
                source.and_then(|source| WaitingTable::of(MESSAGES_OID, source, end_of(&MESSAGES_OID), progress)),
            );
        }
        Ok(waiting)
    }

    /// Fails if a table may belong to another connector whose slot has even older rows, because the section's rows
    /// would overtake them. Otherwise, the ranges are extended to that slot's position.
    async fn check_other_slots(
        &self,
        other_slots: &[(String, Lsn)],
        section: &SlotSection<'_>,
        waiting: &mut [WaitingTable<'_>],
        progress: &TakeOver,
    ) -> Fallible {
        let is_in_doubt = |table: &&mut WaitingTable| {
            let OldConnector { coverage, facts, .. } = table.source;
            !progress.published.contains_key(&table.oid)
                && !coverage.certain.contains(&table.oid)
                && facts.named.is_empty()
        };
        let mut in_doubt: Vec<&mut WaitingTable> = waiting.iter_mut().filter(is_in_doubt).collect();
        let mut tables = section.tables.clone();
        tables.retain(|table| in_doubt.iter().any(|it| it.oid == table.facts.oid));
        let is_taken_over = |slot: &String| {
            self.connectors.iter().any(|it| it.slot == *slot)
                || progress.connectors.get(slot).is_some_and(|it| it.stopped_at.is_some())
        };
        let other = other_slots.iter().find(|(slot, _)| !is_taken_over(slot)).cloned();
        let Some((other, from)) = other.filter(|(_, at)| *at < section.from && !tables.is_empty()) else {
            return Ok(());
        };
        let mut publications = section.publications.to_vec();
        while !publications.is_empty() {
            let (tables, to) = (tables.clone(), section.from);
            let older = SlotSection {
                slot: &other,
                publications: &publications,
                tables,
                messages: None,
                window_bytes: section.window_bytes,
                from,
                to,
            };
            match self.first_rows(&older, 1).await {
                Ok(found) if found.is_empty() => break,
                Ok(_) => {
                    let slot = section.slot;
                    let named = Vec::from_iter(self.connectors.iter().map(|it| it.slot.as_str())).join(" ");
                    return refuse(
                        format!(
                            "slot {other} has older unconfirmed rows of the outbox than slot {slot}, and the events of \
                             slot {slot} must not overtake them"
                        ),
                        format!(
                            "if slot {other} also belongs to an outbox connector, run `walpost take-over {named} \
                             {other}`; otherwise, name the tables of the connector, as in `walpost take-over \
                             {slot}=TABLE,TABLE`"
                        ),
                    );
                }
                Err(error) => {
                    let name =
                        error.missing_publication(&publications).cloned().ok_or_else(|| failed(&other, error))?;
                    publications.retain(|other| *other != name);
                }
            }
        }
        in_doubt.iter_mut().for_each(|table| table.range.from = from);
        Ok(())
    }

    async fn wanted_tables(&self) -> Fallible<Vec<WantedTable>> {
        let name = &self.outbox.postgres.publication;
        let mut wanted = Vec::new();
        for table in self.tables {
            let own = catalog::publication(self.session, self.session.server_version(), name, Some(table)).await?;
            let Some(own) = own else {
                return refuse(format!("there is no publication {name}"), "run this command again");
            };
            wanted.push(WantedTable::in_other_slot(table.clone(), &own));
        }
        Ok(wanted)
    }

    async fn publisher(&self, outbox: &'a Arc<Outbox>) -> Fallible<SlotPublisher<'a>> {
        let mut sink = topics::start_sink(self.session, outbox.settings()).await?;
        connect::kafka_cluster_id(&mut sink, KAFKA_WITHIN).await?;
        let Checkpoint { slot_name: slot, system_identifier, epoch, .. } = self.checkpoint.clone();
        // Waiting rows must queue behind the messages that a former slot has parked.
        left_behind::inherit(self.session, outbox, &slot).await?;
        Ok(SlotPublisher {
            client: self.session,
            outbox,
            tables: KnownTables::of(outbox, self.tables),
            router: Router::new(outbox)?,
            sink,
            parked: ParkedStore { slot, system_identifier, epoch, holder: None },
            topic_gate: Some(TopicGate::shared(outbox.settings(), None, false)),
            earlier_passes: 0,
            telemetry: Telemetry::new(env!("CARGO_PKG_VERSION"), &[]),
        })
    }
}

impl<'a> WaitingTable<'a> {
    /// Returns `None` if no unpublished rows of the table wait in the slot of `source`.
    fn of(oid: u32, source: &'a OldConnector, end: Lsn, progress: &TakeOver) -> Option<WaitingTable<'a>> {
        let at = source.position;
        let range = match progress.published.get(&oid).filter(|range| range.from <= at) {
            Some(range) => PublishedRange { to: range.to.max(at), ..*range },
            None => PublishedRange { from: at, to: at },
        };
        (range.to < end).then_some(WaitingTable { oid, range, end, source })
    }
}

/// Returns the publications through which the next section of these tables is read.
fn publications(waiting: &[WaitingTable<'_>], missing: &MissingPublications) -> Fallible<Vec<String>> {
    let none = BTreeSet::new();
    let mut names = BTreeSet::new();
    // Logical messages are sent with any publication.
    for WaitingTable { oid, range, source, .. } in
        waiting.iter().filter(|it| it.oid != MESSAGES_OID || waiting.len() == 1)
    {
        let missing = missing.get(&range.to).unwrap_or(&none);
        let tables = source.coverage.possible.iter().filter(|it| *it == oid || *oid == MESSAGES_OID);
        let found: Vec<_> = tables.flat_map(|oid| source.facts.sources(*oid, missing)).collect();
        if found.is_empty() {
            return Err(unreadable(&source.slot));
        }
        names.extend(found.into_iter().map(|publication| publication.name.clone()));
    }
    Ok(Vec::from_iter(names))
}

fn unreadable(slot: &str) -> Failure {
    let reason = format!(
        "the events that are waiting in slot {slot} cannot be read, because no publication included their table when \
         they were written"
    );
    Failure::new(FailureKind::Temporary, reason, ALTERNATIVES)
}

fn failed(slot: &str, error: PublishError) -> Failure {
    let again = "run this command again, which continues where it stopped";
    let error = match error {
        PublishError::Stopped(why) => {
            Failure::new(FailureKind::Decision, why.reason, format!("{}; instead of a relay, {again}", why.remedy))
        }
        PublishError::Stream(error) => Failure::from(error).with_remedy(format!("{again}; or {ALTERNATIVES}")),
        error => error.into(),
    };
    error.context(format!("not all events that are waiting in slot {slot} were published"))
}
