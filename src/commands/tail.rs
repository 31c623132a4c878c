//! `walpost tail` prints the records that a relay with the same settings would publish for new rows. It publishes
//! nothing, and reads from a temporary slot that the server drops when the connection closes.

use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};

use crate::config::Settings;
use crate::connect;
use crate::database::catalog::{self, TableFacts, lineage, slot, synchronous};
use crate::database::state::definition;
use crate::database::state::shard_layout::{self, ShardState};
use crate::database::state::topics;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::reading::sample;
use crate::names::TablePattern;
use crate::pgoutput::decoder::Decoder;
use crate::pgoutput::{Row, SourceEvent};
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::{self, Frame, StandbyStatusUpdate};
use crate::postgres::replication::stream::{Listening, Stream};
use crate::postgres::{Connector, SqlSession};
use crate::shutdown::Shutdown;
use crate::stream::session::{KnownTables, RowKind};
use crate::units::{Lsn, counted, human_bytes};

mod compare;
mod print;
pub(super) mod records;
mod view;

use compare::{MarkComparison, MarkComparisonReport};
use print::Printer;
use records::RecordComparer;
use view::{Previewer, RowPosition};

/// The name of this command's connection in `pg_stat_replication`.
const APPLICATION_NAME: &str = "walpost tail";
const FEEDBACK_EVERY: Duration = Duration::from_secs(1);
/// This timeout is short, because the brokers supply only the partition counts and `tail` also works without them.
const METADATA_TIMEOUT: Duration = Duration::from_secs(2);
/// The time allowed for reading the remaining WAL after the marks have been read.
const SETTLE_WITHIN: Duration = Duration::from_secs(60);
/// The delay before the first message about a new slot that is waiting for open transactions.
const FIRST_PROGRESS: Duration = Duration::from_secs(3);
const NEXT_PROGRESS: Duration = Duration::from_secs(15);

/// The arguments of `walpost tail`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TailArgs {
    /// Stop after this many messages
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub messages: Option<u64>,
    /// Stop after this many seconds
    #[arg(long, value_name = "N", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Stop if the temporary slot retains more than this many MiB of WAL
    #[arg(long, value_name = "MIB", default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    pub max_wal: u64,
    /// Instead of printing the messages, report at the end how they differ from the rows that the polling relay has
    /// marked as published
    #[arg(long, conflicts_with = "messages")]
    pub compare: bool,
    /// With --compare, also compare each row with the old relay's record in Kafka, and report the first difference
    #[arg(long, requires = "compare")]
    pub records: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub json: bool,
}

/// The reason why `tail` stopped reading the stream.
enum StopReason {
    Signal,
    TimeLimit,
    MessageLimit,
    /// The server retains this many bytes of WAL for the slot.
    WalLimit(u64),
    OutputClosed,
}

impl TailArgs {
    /// Shows messages until a limit is reached or a signal arrives.
    pub async fn run(&self, settings: &Settings) -> Fallible {
        if self.compare && settings.shard.is_some() {
            return Err(Failure::new(
                FailureKind::Usage,
                "--compare reads the marks of the whole table",
                "omit --shard",
            ));
        }
        let mut shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
        let (connector, control) = connect::postgres(settings, APPLICATION_NAME).await?;
        let outbox = &definition::apply(&control, settings).await?;
        let name = TablePattern::parse(&outbox.reference_table().own.name)?.literal();
        let lookup = catalog::table(&control, &name).await?;
        let table = catalog::usable(&name, &lookup)?;
        let publications = publications(&control, outbox, table).await?;
        let tables = catalog::inspect_tables(&control, control.server_version(), outbox.tables()).await?;
        let tables = KnownTables::published(outbox, &tables);
        // The command also works before the setup, and without privileges on the schema.
        let used = topics::read(&control, outbox.postgres.outbox_name()).await.unwrap_or_default();
        let for_kafka = outbox.clone();
        let has_brokers = outbox.kafka.brokers.is_some() && !self.compare;
        let partitions = tokio::task::spawn_blocking(move || {
            has_brokers.then(|| sample::partition_counts(&for_kafka, METADATA_TIMEOUT).ok()).flatten()
        });
        let opening = open(&connector, &publications, outbox.messages.prefix.is_some());
        let verdict = |equal| if equal { Ok(()) } else { Err(Failure::reported(FailureKind::CheckFailed)) };
        let opened = tokio::select! {
            biased;
            // A comparison that never started has not passed.
            () = shutdown.asked() => return verdict(!self.compare),
            opened = timeout(Duration::from_secs(self.seconds), opening) => opened,
        };
        let (slot, stream) = opened.map_err(|_| {
            let reason = format!(
                "could not start reading within {} s, because a new slot waits for all open transactions",
                self.seconds
            );
            Failure::new(FailureKind::Temporary, reason, "end those transactions, or allow more time with --seconds")
        })??;
        let partitions = view::with_key_partitions(partitions.await.ok().flatten().unwrap_or_default(), &used);
        let mut tail = TailSession {
            stream,
            decoder: Decoder::with_messages(outbox.messages.prefix.as_deref())
                .merging(outbox.window.bytes, &publications),
            previewer: Previewer::new(outbox, tables, partitions)?,
            place: None,
            confirmed: Lsn::INVALID,
            shown: 0,
            scheduled: 0,
            waiting: None,
            unidentified: None,
            comparison: if self.compare {
                MarkComparison::begin(&control, &outbox.reference_table(), table, self.records).await?
            } else {
                None
            },
            records: self.records.then(|| RecordComparer::new(outbox)),
            printer: Printer::start()?,
        };
        tracing::info!("listening for up to {} s; rows that are committed from now on are shown", self.seconds);
        let end = tail.follow(&control, &slot, self, &mut shutdown).await?;
        let equal = tail.compare(&control, self).await?;
        // The count is logged only now, because a comparison reads more messages.
        tracing::info!("{}; {}", counted(tail.shown, "message"), describe(&end, self));
        tail.printer.finish().await?;
        verdict(equal)
    }
}

fn describe(end: &StopReason, args: &TailArgs) -> String {
    match end {
        StopReason::Signal => "stopped by a signal".to_owned(),
        StopReason::TimeLimit => format!("stopped after {} s (--seconds)", args.seconds),
        StopReason::MessageLimit => "stopped at the requested number (--messages)".to_owned(),
        StopReason::WalLimit(bytes) => format!(
            "stopped because the slot retained {} of WAL (--max-wal); either the output was not being read, or a \
             transaction stayed open",
            human_bytes(*bytes)
        ),
        StopReason::OutputClosed => "stopped because the output was closed".to_owned(),
    }
}

/// Returns the publications that a relay with these settings reads. A sharded outbox has one for each shard.
async fn publications(control: &SqlSession, settings: &Settings, table: &TableFacts) -> Fallible<Vec<String>> {
    let layout = shard_layout::read(control, &settings.postgres.slot).await?;
    let open =
        layout.in_state(ShardState::Open).filter(|place| settings.shard.is_none_or(|shard| place.index == shard));
    let mut names: Vec<String> = open.map(|place| place.publication.clone()).collect();
    if names.is_empty() {
        names.push(settings.postgres.publication.clone());
    }
    for name in &names {
        if catalog::publication(control, control.server_version(), name, Some(table)).await?.is_none() {
            let remedy = "run `walpost setup`, or only the CREATE PUBLICATION statement that `walpost setup --print` \
                shows; a publication without a slot retains no WAL";
            return Err(Failure::new(FailureKind::Configuration, format!("there is no publication {name}"), remedy));
        }
    }
    Ok(names)
}

/// Creates the temporary slot and starts to read it.
async fn open(connector: &Connector, publications: &[String], messages: bool) -> Fallible<(String, Stream)> {
    let mut connection = Connection::connect(connector, APPLICATION_NAME).await?;
    connection.ask_for_messages(messages);
    // Without this check, a backend that waits for a transaction would keep the slot after this process has exited.
    let _ = connection.simple_query("SET client_connection_check_interval = '2s'").await;
    let pid = connection.simple_query("SELECT pg_backend_pid()").await?;
    let slot = format!("walpost_tail_{}", pid.into_iter().flatten().flatten().next().unwrap_or_default());
    {
        let command = protocol::create_temporary_slot(&slot);
        let mut making = std::pin::pin!(connection.simple_query(&command));
        let mut pause = FIRST_PROGRESS;
        while timeout(pause, &mut making).await.ok().transpose()?.is_none() {
            tracing::info!("waiting for the transactions that are open on the server to end");
            pause = NEXT_PROGRESS;
        }
    }
    let names: Vec<&str> = publications.iter().map(String::as_str).collect();
    let stream = connection.start_replication_of(&slot, &names, Lsn::INVALID).await?;
    Ok((slot, stream))
}

/// The state of `walpost tail` while it reads from its temporary slot.
struct TailSession {
    stream: Stream,
    decoder: Decoder,
    previewer: Previewer,
    /// The position of the next row in the current transaction.
    place: Option<RowPosition>,
    /// Every row before this position has been shown.
    confirmed: Lsn,
    shown: u64,
    /// The number of rows that were not due yet.
    scheduled: u64,
    /// A line that did not fit into the printer's queue.
    waiting: Option<String>,
    /// The next row, with the OID of a relation that must be looked up first.
    unidentified: Option<(Row, u32)>,
    comparison: Option<MarkComparison>,
    records: Option<RecordComparer>,
    printer: Printer,
}

impl TailSession {
    async fn follow(
        &mut self,
        control: &SqlSession,
        slot: &str,
        args: &TailArgs,
        shutdown: &mut Shutdown,
    ) -> Fallible<StopReason> {
        let until = Instant::now() + Duration::from_secs(args.seconds);
        let mut feedback = interval(FEEDBACK_EVERY);
        feedback.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let drained = self.process(args)?;
            if let Some((row, oid)) = self.unidentified.take() {
                let publications = [self.previewer.known().outbox().postgres.publication.clone()];
                self.previewer.known().learn(oid, lineage::read(control, oid, &publications).await?);
                self.show(row, args)?;
                continue;
            }
            if self.waiting.is_none() && args.messages.is_some_and(|messages| self.shown >= messages) {
                return Ok(StopReason::MessageLimit);
            }
            self.stream.listen(if drained { Listening::ForEverything } else { Listening::Off });
            tokio::select! {
                biased;
                () = shutdown.asked() => return Ok(StopReason::Signal),
                () = sleep_until(until) => return Ok(StopReason::TimeLimit),
                _ = feedback.tick() => {
                    self.give_feedback(control).await?;
                    let kept = slot::facts(control, slot).await?.and_then(|facts| facts.retained_bytes());
                    if let Some(bytes) = kept.filter(|bytes| *bytes > args.max_wal << 20) {
                        return Ok(StopReason::WalLimit(bytes));
                    }
                }
                has_room = self.printer.room(), if self.waiting.is_some() => {
                    if !has_room {
                        return Ok(StopReason::OutputClosed);
                    }
                }
                read = self.stream.readable(), if drained => { read?; }
            }
        }
    }

    /// Processes buffered frames while the printer has capacity. Returns true if the buffer is empty.
    fn process(&mut self, args: &TailArgs) -> Fallible<bool> {
        loop {
            if let Some(line) = self.waiting.take() {
                self.waiting = self.printer.print(line);
            }
            let is_blocked = self.waiting.is_some() || self.unidentified.is_some();
            if is_blocked || args.messages.is_some_and(|messages| self.shown >= messages) {
                return Ok(false);
            }
            if let Some(event) = self.decoder.next_released() {
                self.on_event(event, args)?;
                continue;
            }
            let Some(frame) = self.stream.next()? else { return Ok(true) };
            let (start, data) = match frame {
                Frame::XLogData { start, data, .. } => (start, data),
                Frame::PrimaryKeepalive { wal_end, .. } => {
                    if self.place.is_none() {
                        self.confirmed = self.confirmed.max(wal_end);
                    }
                    continue;
                }
            };
            let decoded = self.decoder.decode(data).map_err(|error| {
                Failure::caused_by(FailureKind::Bug, error).context(format!("cannot decode the WAL at {start}"))
            })?;
            if decoded.is_announced {
                self.previewer.known().on_announced();
            }
            if let Some(event) = decoded.event {
                self.on_event(event, args)?;
            }
        }
    }

    fn on_event(&mut self, event: SourceEvent, args: &TailArgs) -> Fallible {
        match event {
            SourceEvent::Begin { final_lsn, commit_time, .. } => {
                self.place = Some(RowPosition { commit_lsn: final_lsn, committed_at: commit_time, ordinal: 0 });
            }
            SourceEvent::Commit { end_lsn, .. } => {
                self.place = None;
                self.confirmed = self.confirmed.max(end_lsn);
            }
            SourceEvent::Row(row) => self.show(row, args)?,
            SourceEvent::Skipped(positions) => self.place.iter_mut().for_each(|place| place.ordinal += positions),
            SourceEvent::UpdateProblem(problem) => tracing::warn!("{}", problem.diagnosis()),
            SourceEvent::Ignored(_) => {}
        }
        Ok(())
    }

    fn show(&mut self, row: Row, args: &TailArgs) -> Fallible {
        let Some(place) = &mut self.place else { return Ok(()) };
        let view = match self.previewer.known().kind_of(&row.relation) {
            RowKind::Event => self.previewer.view(&row, *place),
            RowKind::Foreign | RowKind::Mixed => {
                self.previewer.known().warn_of_foreign(&row.relation);
                Ok(None)
            }
            RowKind::Unknown(oid) => {
                self.unidentified = Some((row, oid));
                return Ok(());
            }
        };
        place.ordinal += 1;
        if let Some(view) = view.map_err(|problem| Failure::diagnosed(FailureKind::Configuration, problem))? {
            self.shown += 1;
            // Neither relay publishes such a row yet.
            if view.is_scheduled {
                self.scheduled += 1;
            } else {
                self.comparison.iter_mut().for_each(|comparison| comparison.add(&view));
                self.records.iter_mut().for_each(|records| records.add(&view));
            }
            let line = || if args.json { view.json() } else { view.line(self.previewer.token_header()) };
            self.waiting = (!args.compare).then(line);
        }
        Ok(())
    }

    async fn give_feedback(&mut self, control: &SqlSession) -> Fallible {
        let update = StandbyStatusUpdate::new(self.stream.received(), self.confirmed);
        self.stream.send_status(&update).await?;
        if synchronous::standbys(control).await?.count(APPLICATION_NAME) {
            self.stream.send_status(&update.without_flush()).await?;
        }
        Ok(())
    }

    /// Prints the results of the comparisons. Returns false if one has found a difference.
    async fn compare(&mut self, control: &SqlSession, args: &TailArgs) -> Fallible<bool> {
        let mut marks = self.compare_marks(control, args).await?;
        marks.iter_mut().for_each(|marks| marks.is_optional = args.records);
        let records = match self.records.take() {
            Some(records) => Some(records.report().await?),
            None => None,
        };
        if args.compare && args.json {
            let mut json = marks.as_ref().map_or_else(|| json!({}), |marks| json!(marks));
            records.iter().for_each(|records| json["records"] = json!(records));
            json["scheduled"] = json!(self.scheduled);
            self.printer.print_all(format!("{json}\n")).await;
        } else if args.compare {
            let reports = marks.iter().map(|it| it.text()).chain(records.iter().map(|it| it.text()));
            self.printer.print_all(reports.collect()).await;
        }
        Ok(marks.is_none_or(|marks| marks.is_equal()) && records.is_none_or(|records| records.is_equal()))
    }

    /// Reads the polling relay's marks, reads the WAL up to that moment, and compares the two.
    async fn compare_marks(&mut self, control: &SqlSession, args: &TailArgs) -> Fallible<Option<MarkComparisonReport>> {
        let Some(comparison) = &mut self.comparison else { return Ok(None) };
        let ended = Instant::now();
        let reached = comparison.read_marks(control).await?;
        let mut feedback = interval(FEEDBACK_EVERY);
        while self.confirmed < reached {
            if ended.elapsed() > SETTLE_WITHIN {
                let reason = format!(
                    "cannot compare, because reading the WAL did not catch up with the marks within {SETTLE_WITHIN:?}"
                );
                return Err(Failure::new(FailureKind::Temporary, reason, ""));
            }
            if self.process(args)? {
                self.stream.listen(Listening::ForEverything);
                tokio::select! {
                    _ = feedback.tick() => self.give_feedback(control).await?,
                    read = self.stream.readable() => { read?; }
                }
            }
        }
        let Some(comparison) = self.comparison.take() else { return Ok(None) };
        comparison.report(control, ended).await.map(Some)
    }
}
