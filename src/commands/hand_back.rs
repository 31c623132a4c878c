//! `walpost hand-back` returns the outbox to a polling relay while the application keeps writing. One LSN divides the
//! work: this command publishes and marks the rows that committed before it, and the polling relay publishes the later
//! rows.
//!
//! The command first marks the rows that are already published. It then creates a temporary slot, whose consistent
//! point is that LSN, and relays up to it. Finally, it marks the published rows in the slot's snapshot, and tears the
//! outbox down. With `after_publish = "delete"`, it deletes the rows instead of marking them.
//!
//! If the command is interrupted, it can be run again as long as the polling relay has not been started.

use std::io::Write;
use std::sync::Arc;

use tokio::task::spawn_blocking;

use super::teardown::{self, TeardownArgs};
use super::{Console, relay_settings};
use crate::config::{OnPoison, Outbox, Settings};
use crate::database::catalog::{row_moves, slot};
use crate::database::encoding::Schema;
use crate::database::rows::reader::TableReader;
use crate::database::rows::selection;
use crate::database::slot_admin::{CREATION_TIMEOUT, SlotInUseError, inspect, refuse, require_free, wait_for_creation};
use crate::database::state::checkpoint::{self, HoldingCommand, LastHolderState};
use crate::database::state::receipts::BATCH_ROWS;
use crate::database::state::shard_layout::{self, ShardState};
use crate::database::state::topics;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::cleanup::by_horizon::{CleanupScan, RowVersion};
use crate::features::cleanup::by_receipts::ReceiptScan;
use crate::features::cleanup::cleaner::{Cleaner, DueRowCounts};
use crate::features::evidence::HorizonEvidence;
use crate::features::evidence::mode::CleanupMode;
use crate::features::shards::{self, copies};
use crate::features::used_topics;
use crate::kafka::KafkaSink;
use crate::kafka::admin::client::AdminClient;
use crate::message::router::Router;
use crate::pgoutput::{Column, Relation};
use crate::postgres::{Connector, SqlSession};
use crate::relay::{Relay, RunOptions};
use crate::shutdown::Shutdown;
use crate::status::Telemetry;
use crate::units::{Lsn, counted};

mod polling_relay;

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = HoldingCommand::HandBack.as_str();

/// The arguments of `walpost hand-back`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct HandBackArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

impl HandBackArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let session = Connector::new(&settings.postgres)?.sql(APPLICATION_NAME).await?;
        Schema::read(&session).await?.require_usable()?;
        let consequence = "rows would be marked or deleted although the relay's records are not in Kafka";
        let outbox = &relay_settings::follow(&session, settings, consequence, false, console).await?;
        if !outbox.differences_from_relay().is_empty() {
            let remedy = "omit these settings, or run the relay with them first";
            return refuse("the settings for the columns or records differ from the relay's", remedy);
        }
        copies::require_original(&session, outbox).await?;
        let relayed = only_shard(&session, outbox).await?;
        let slot = &relayed.postgres.slot;
        let publication = &relayed.postgres.publication;
        let database = inspect(&session, &relayed).await?;
        if teardown::is_done(&session, &database, slot).await? {
            return refuse(
                format!(
                    "there is no slot {slot}, no checkpoint, and no publication {publication} that belongs to this \
                     outbox"
                ),
                "if this outbox was handed back, the polling relay can be started; otherwise, name its slot with \
                 --slot",
            );
        }
        // An earlier run may have been interrupted after the last mark.
        let is_marked = database.checkpoint.map_or(database.slot.is_none(), |checkpoint| {
            checkpoint.was_set_by(HoldingCommand::HandBack) && checkpoint.state == LastHolderState::Recovering
        });
        if !is_marked {
            self.publish_and_clean(&session, outbox, &relayed, console).await?;
            // This state prevents any relay from streaming.
            match checkpoint::read(&session, slot).await? {
                Some(checkpoint) if selection::begin(&session, &checkpoint, HoldingCommand::HandBack).await? => {}
                _ => return Err(SlotInUseError { slot: slot.clone(), holder: "another relay".to_owned() }.into()),
            }
        }
        TeardownArgs { yes: true, handed_back: true, ..TeardownArgs::default() }.run(outbox, console).await?;
        Ok(writeln!(console, "the polling relay can be started")?)
    }

    async fn publish_and_clean(
        &self,
        session: &SqlSession,
        outbox: &Outbox,
        relayed: &Outbox,
        console: &mut Console<'_>,
    ) -> Fallible {
        let Some(only) = outbox.only_table() else {
            let reason =
                "the slot also serves other tables ([tables] or a pattern), which would no longer be published";
            return refuse(reason, "give this outbox its own relay and slot first");
        };
        if outbox.messages.prefix.is_some() {
            let reason = "a polling relay cannot see logical messages (messages.prefix)";
            return refuse(
                reason,
                "make the application write these events to the table, and then run this command with \
                 messages.prefix = \"\"",
            );
        }
        let shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
        let mut cleaner = polling_relay::cleaner(session, &only).await?;
        let deletes = cleaner.mode != CleanupMode::Mark;
        let (cleaned, remaining) = if deletes { ("deleted", "rows") } else { ("marked", "unmarked rows") };
        // A role without REPLICATION fails here, before anything is marked.
        let connector = Connector::new(&outbox.postgres)?;
        drop(TableReader::connect(&connector, APPLICATION_NAME).await?);
        require_idle(session, outbox).await?;
        polling_relay::require_not_started(session, &only, relayed).await?;
        let mut evidence = cleaner.outbox.horizon(session, false).await??;
        if let Some(mark) = cleaner.outbox.mapping.mark()
            && deletes
            && !row_moves::new_rows_are_marked(&cleaner.outbox.table)
        {
            // The polling relay does not send a marked row, so that is neither deleted nor reported.
            let is_unmarked = format!("{} IS NULL", mark.value);
            cleaner.restrict(&mut evidence, &is_unmarked);
        }
        let (cleaner, evidence) = (&cleaner, &evidence);
        // Unconfirmed rows are about to be published, and waiting ones belong to the polling relay.
        let rows = DueRowCounts { unconfirmed: 0, waiting: 0, ..cleaner.count(session, evidence).await? };
        if let count @ 1.. = rows.without_evidence() {
            write!(
                console,
                "{remaining} that are not known to be in Kafka: {count}. The polling relay will publish them, so \
                 any that must not be sent must first be {cleaned}.\n\
                 {rows}"
            )?;
        }
        name_moving_keys(session, outbox, console).await?;
        let slot = &outbox.postgres.slot;
        if !self.yes {
            writeln!(
                console,
                "All rows that have been committed so far will be published and {cleaned}, and slot {slot} will be \
                 dropped."
            )?;
            console.confirm(slot, "hand the outbox back")?;
        }

        // Most rows are marked now, before a snapshot is held.
        let mut pass = CleanupScan::after(i64::MIN);
        let mut changed = clean_by_receipts(session, cleaner).await?;
        while !pass.is_over {
            changed += cleaner.sweep(session, evidence, &mut pass).await?;
        }
        let mut reader = TableReader::connect(&connector, APPLICATION_NAME).await?;
        reader.begin().await?;
        let pid = reader.pid();
        let report = |line: String| tracing::info!("{line}");
        let end = wait_for_creation(slot, reader.create_temporary_slot(), Some(session), pid, CREATION_TIMEOUT, report)
            .await??;
        let columns = ["id", "xmin"].map(|name| Column { name: name.to_owned(), type_oid: 0, key: false }).into();
        reader
            .open(&cleaner.versions(evidence), Arc::new(Relation { columns, ..cleaner.outbox.table.relation() }))
            .await?;
        relay_until(session, relayed, slot, end, shutdown).await?;
        require_idle(session, outbox).await?;

        // The relay has confirmed the position of the snapshot, which proves more than its horizon does.
        let in_snapshot = HorizonEvidence { is_confirmed: evidence.is_current.clone(), ..evidence.clone() };
        let mut rows = Vec::new();
        while !reader.is_at_end() {
            reader.fetch().await?;
            while let Some(read) = reader.row().await? {
                let text = |column| read.row.text(column).map(|text| String::from_utf8_lossy(&text).into_owned());
                let id = text(0).and_then(|id| id.parse().ok());
                rows.extend(id.zip(text(1)).map(|(id, written_by)| RowVersion { id, written_by }));
            }
            if rows.len() >= BATCH_ROWS || reader.is_at_end() {
                changed += cleaner.clean_rows(session, &in_snapshot, &rows).await?;
                rows.clear();
            }
        }
        reader.end().await?;
        changed += clean_by_receipts(session, cleaner).await?;
        writeln!(console, "all rows that committed before {end} are in Kafka; {} {cleaned}", counted(changed, "row"))?;
        let left = cleaner.count(session, evidence).await?;
        if let Some(rejections) = cleaner.rejections(session).await? {
            writeln!(console, "{}. The polling relay may publish these events again.", rejections.reason)?;
        }
        if let count @ 1.. = left.with_evidence.saturating_sub(cleaner.rejected.count() as u64) {
            let reason =
                format!("{} could not be {cleaned}, probably because of locks", counted(count, "published row"));
            return Err(Failure::new(
                FailureKind::Temporary,
                reason,
                "run this command again before the polling relay starts",
            ));
        }
        if let count @ 1.. = left.without_evidence() {
            write!(console, "{remaining} that are left to the polling relay: {count}\n{left}")?;
        }
        Ok(())
    }
}

/// The polling relay hashes keys over all partitions, including those that walpost has left unused.
async fn name_moving_keys(session: &SqlSession, outbox: &Outbox, console: &mut Console<'_>) -> Fallible {
    let used = topics::read(session, outbox.postgres.outbox_name()).await?;
    let settings = outbox.settings();
    // If Kafka is unavailable, the next step reports that.
    let Ok(Ok(cluster)) = spawn_blocking(move || AdminClient::overview(&settings)).await else { return Ok(()) };
    if let Some(Diagnosis { reason, .. }) =
        used_topics::added_partitions(&used_topics::grown(&used, &cluster.partitions))
    {
        writeln!(
            console,
            "warning: {reason}. The polling relay will move the keys, so let the consumers catch up before it starts."
        )?;
    }
    Ok(())
}

async fn clean_by_receipts(session: &SqlSession, cleaner: &Cleaner) -> Fallible<u64> {
    let mut pass = ReceiptScan::default();
    let mut changed = 0;
    while !pass.is_over() {
        changed += pass.step(session, &cleaner.outbox, Some(cleaner)).await?;
    }
    Ok(changed)
}

/// Returns the settings of the outbox's only slot. Several shards have no common LSN up to which rows are published.
async fn only_shard(session: &SqlSession, outbox: &Outbox) -> Fallible<Outbox> {
    let layout = shard_layout::read(session, &outbox.postgres.slot).await?;
    match layout.whole(outbox) {
        Some(outbox) if layout.in_state(ShardState::Closing).next().is_none() => Ok(outbox),
        _ => refuse(
            "the outbox has several slots",
            "first merge them with `walpost setup --shards 1` while a relay is running",
        ),
    }
}

/// Fails if a relay is streaming, or if messages are parked, because the polling relay would not know about them.
async fn require_idle(session: &SqlSession, outbox: &Outbox) -> Fallible {
    let name = &only_shard(session, outbox).await?.postgres.slot;
    match slot::facts(session, name).await? {
        None => return refuse(format!("there is no slot {name}"), "see `walpost status`"),
        slot => require_free(slot.as_ref())?,
    }
    let parked @ 1.. = shards::count_parked(session, outbox).await? else { return Ok(()) };
    let reason = format!("the outbox has {} parked", counted(parked, "message"));
    refuse(reason, "first retry or discard the parked messages while a relay is running; see `walpost parked list`")
}

/// Relays exactly the rows that committed before `end`.
async fn relay_until(
    session: &SqlSession,
    outbox: &Outbox,
    outbox_name: &str,
    end: Lsn,
    shutdown: Shutdown,
) -> Fallible {
    tracing::debug!("publishing the rows that committed before {end}; later rows are left to the polling relay");
    let telemetry = Telemetry::new(env!("CARGO_PKG_VERSION"), &[]);
    // A message that was parked now would be published by neither relay, so it must stop this one.
    let router = Router::new(outbox)?;
    let outbox = Arc::new(outbox.with_settings(|settings| settings.on_poison = OnPoison::Stop));
    let connector = Connector::new(&outbox.postgres)?;
    let sink = KafkaSink::start(outbox.settings())?;
    let outbox_name = Some(outbox_name.to_owned());
    let options = RunOptions { until_caught_up: true, ends_before: Some(end), outbox_name, ..RunOptions::default() };
    Relay::new(outbox.clone(), options, connector, sink, router, telemetry, shutdown).run().await?;
    let checkpoint = checkpoint::read(session, &outbox.postgres.slot).await?;
    let confirmed = checkpoint.map_or(Lsn::INVALID, |checkpoint| checkpoint.confirmed_lsn);
    if confirmed < end {
        let reason =
            format!("rows were published only up to {confirmed} instead of {end}, so the outbox was not handed back");
        return Err(Failure::new(
            FailureKind::Temporary,
            reason,
            "run this command again, or continue with `walpost run`",
        ));
    }
    Ok(())
}
