//! Starts a session. It inspects the database, decides whether and from where this relay may stream, acquires the slot,
//! and only then changes the checkpoint. Anything that prevents this is a [`StartBlocked`].
//!
//! At the start of a session, the relay inspects the database. From the result, `src/database/catalog/history.rs` decides
//! whether to resume, to begin a new epoch, or to recover. Its comment also orders all positions. The relay then
//! acquires the slot and inspects the database again, because another relay may have used the slot in between. Only
//! after that second inspection does the relay register itself in the checkpoint as the slot's holder.
//!
//! A process remembers the rows that it has delivered since the last checkpoint, and normally skips them if the next
//! session reads them again. After a restore of Postgres, however, new rows can appear at the same WAL positions. To
//! detect this, `HistoryCheck` remembers the latest commit time that the process has seen. A transaction that Postgres
//! sends again cannot be newer than that time. If a newer transaction arrives at a position that the process has
//! already read, Postgres must have been restored, so the relay ends the session and begins a new epoch.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, timeout};

use crate::config::{ListedTable, Outbox, TableState};
use crate::database::catalog::checkpoint::Checkpoint;
use crate::database::catalog::fingerprint::ObjectNewerThanSlot;
use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::slot::{self, SlotFacts};
use crate::database::catalog::{self, InspectedTable, Inspection};
use crate::database::encoding;
use crate::database::state::receipts::{ReceiptQueue, ReceiptStore};
use crate::database::state::{checkpoint, definition, leader, owner, shard_layout};
use crate::diagnosis::ErrorChainText as _;
use crate::features::joining::added_entries::{self, Acceptor};
use crate::features::joining::joiner::Joiner;
use crate::features::phantoms::{PhantomWatch, rewinds};
use crate::features::predecessor::continuity::may_have_other_producer;
use crate::features::predecessor::debezium::take_over::{self, TakeOver};
use crate::features::predecessor::poller::{polled_rows, skipped_backfill};
use crate::features::scheduled::DueEvents;
use crate::kafka::placement::Placements;
use crate::names::TablePattern;
use crate::parking;
use crate::parking::messages::{Rerouting, left_behind};
use crate::postgres::error::ErrorKind;
use crate::postgres::replication::connection::Connection;
use crate::postgres::{Connector, QueryError, SqlSession};
use crate::relay::RunOptions;
use crate::relay::first_start::FirstStartGate;
use crate::relay::resume_state::ResumeState;
use crate::status::{LeaderStatus, State, Telemetry};
use crate::stream::control::{ControlConnection, TableProblem};
use crate::stream::session::goal::SessionGoal;
use crate::stream::session::protocol::PgoutputMode;
use crate::stream::session::server_watch::APPLICATION_NAME;
use crate::stream::session::{SessionCarryover, SessionStart};
use crate::stream::window::gate::RecordGate;
use crate::units::Lsn;

mod begin;
mod blocked;
mod checks;
mod destination;
mod first_start;
mod queues;
mod resume;
mod shard;
mod standby;
mod tables;

use blocked::{RETRIES, acquisition_hangs, misconfigured, start_position, still_rerouting, transient};
pub(crate) use blocked::{StartBlocked, slot_in_use};
use checks::{check_settings, wait_until_released};

/// The time limit for acquiring the checkpoint. It keeps a wait for a lock from looking like a slow start. The
/// size of `walpost.parked_messages` adds to it.
const ACQUISITION_WITHIN: Duration = Duration::from_secs(10);
/// The time that each table adds to that limit.
const ACQUISITION_PER_TABLE: Duration = Duration::from_millis(20);

/// The steps that the command `run` adds before each inspection, such as `--setup`.
pub trait SetupHook: Send {
    /// Notes whether the outbox exists yet, while the relay cannot start. `None` means that its database does not.
    fn look<'a>(&'a mut self, session: Option<&'a SqlSession>) -> LocalBoxFuture<'a, ()>;
    /// Fails if an existing schema `walpost` cannot be used, after `--setup` has upgraded it.
    fn check_schema<'a>(&'a mut self, session: &'a SqlSession) -> LocalBoxFuture<'a, Result<(), StartBlocked>>;
    fn prepare<'a>(
        &'a mut self,
        session: &'a SqlSession,
        kafka_cluster: Option<&'a str>,
        telemetry: &'a Telemetry,
    ) -> LocalBoxFuture<'a, Result<(), StartBlocked>>;
}

/// Starts the sessions of one relay, and keeps the state that outlives each of them.
pub(crate) struct SessionStarter {
    /// The settings, with the definitions that the last inspection found.
    outbox: Arc<Outbox>,
    /// Receipts that a session has not written are written by the next one.
    receipts: ReceiptQueue,
    connector: Connector,
    until_caught_up: bool,
    /// The slot that the settings name, even if the outbox is sharded.
    outbox_name: String,
    resume_state: ResumeState,
    pub(super) prepare: Option<Box<dyn SetupHook>>,
    warned: HashSet<StartWarning>,
    /// Whether the stream has shown that the slot is older than its publication.
    predates_publication: bool,
    /// The progress of moving the parked messages to the queues that the settings assign to them.
    rerouting: Rerouting,
    /// The time that the parked messages may add to the current start.
    parked_scan_time: Duration,
    /// The server version that was last seen, such as `170005`.
    version: Option<u32>,
    /// The slot at the last inspection. The outer value is None if there was no inspection since it was taken.
    slot_facts: Option<Option<SlotFacts>>,
    /// The relay that held the slot at the last attempt.
    leader_status: Option<LeaderStatus>,
    telemetry: Arc<Telemetry>,
    goal: SessionGoal,
    /// The checks of existing topics, if this is the first run of the slot.
    topic_gate: Option<Arc<dyn RecordGate>>,
    first_start: FirstStartGate,
    /// Keeps standbys from taking the slot between the two sessions of a protocol switch.
    reservation: Option<ControlConnection>,
    phantoms: PhantomWatch,
    placements: Arc<Placements>,
    /// This exists only while the relay is the leader of a shared slot.
    joiner: Option<Joiner>,
    /// The tables whose rows a run that ends by itself could not publish.
    pub(super) table_problem: TableProblem,
    /// Whether a table had a gap that this relay can close when the last session began.
    pub(super) has_gaps: bool,
    /// The places in which events wait, for a run that ends by itself.
    pub(super) due_events: Option<Box<DueEvents>>,
    /// The time of the last full inspection, if it found another relay streaming.
    standby_since: Option<Instant>,
    /// The connection on which a standby checks the slot.
    standby_session: Option<SqlSession>,
}

/// A warning that is logged only once per process.
#[derive(PartialEq, Eq, Hash)]
enum StartWarning {
    UnmarkedRows,
    /// A warning about the columns of the table with this OID.
    Columns(u32),
}

/// The result of an inspection that found no obstacle to streaming.
struct StartPlan {
    inspection: Inspection,
    verdict: ResumeVerdict,
    from: Lsn,
    tables: Vec<InspectedTable>,
    /// The position at which the slot ends, if new shards have taken over.
    closes_at: Option<Lsn>,
    take_over: TakeOver,
}

impl SessionStarter {
    pub(crate) fn new(
        outbox: Arc<Outbox>,
        connector: Connector,
        options: RunOptions,
        placements: Arc<Placements>,
        telemetry: Arc<Telemetry>,
    ) -> SessionStarter {
        let RunOptions { prepare, until_caught_up, outbox_name, ends_before, .. } = options;
        let outbox_name = outbox_name.unwrap_or_else(|| outbox.postgres.slot.clone());
        SessionStarter {
            outbox,
            receipts: ReceiptQueue::default(),
            phantoms: PhantomWatch::new(connector.clone(), telemetry.clone()),
            placements,
            connector,
            until_caught_up,
            outbox_name,
            resume_state: ResumeState::new(holder()),
            prepare,
            warned: HashSet::new(),
            predates_publication: false,
            rerouting: Rerouting::default(),
            parked_scan_time: Duration::ZERO,
            version: None,
            slot_facts: None,
            topic_gate: None,
            first_start: FirstStartGate::default(),
            reservation: None,
            joiner: None,
            table_problem: None,
            has_gaps: false,
            due_events: None,
            standby_since: None,
            standby_session: None,
            leader_status: None,
            telemetry,
            goal: SessionGoal { until: ends_before, ends_before, closes_at: None },
        }
    }

    /// The settings for the session that was started last.
    pub(crate) fn outbox(&self) -> Arc<Outbox> {
        self.outbox.clone()
    }

    pub(crate) fn connector(&self) -> Connector {
        self.connector.clone()
    }

    /// Returns the slot as the last inspection found it, or None if there was no inspection since the previous call.
    pub(crate) fn take_slot_facts(&mut self) -> Option<Option<SlotFacts>> {
        self.slot_facts.take()
    }

    /// The other relay that held the slot at the last attempt to start, if one did.
    pub(crate) fn take_leader_status(&mut self) -> Option<LeaderStatus> {
        self.leader_status.take()
    }

    /// Returns the server version that was last seen, such as `17.5`, or an empty string.
    pub(crate) fn server_version(&self) -> String {
        self.version.map(|version| format!("{}.{}", version / 10_000, version % 10_000)).unwrap_or_default()
    }

    /// Stores the result of a session for the next one.
    pub(crate) fn keep(&mut self, mut left: SessionCarryover) {
        self.reservation = left.reservation.take();
        self.resume_state.keep(left, self.outbox.window.messages.saturating_mul(2));
    }

    /// Makes a run that has caught up determine its end again.
    pub(super) fn extend_goal(&mut self) {
        self.goal.until = self.goal.ends_before;
    }

    /// Records that the stream ended at a change that is older than the publication.
    pub(crate) fn publication_was_unknown(&mut self) {
        self.predates_publication = true;
    }

    /// Takes the slot, if this relay may stream from it.
    pub(crate) async fn start(&mut self, kafka_cluster: Option<&str>) -> Result<SessionStart, StartBlocked> {
        let kafka_cluster = kafka_cluster.filter(|id| !id.is_empty());
        let reservation = self.reservation.take();
        let joiner = self.joiner.take();
        self.check_on_kept_connection().await?;
        let control = self.connector.sql(crate::relay::control::APPLICATION_NAME).await;
        if let (Err(error), Some(hook)) = (&control, &mut self.prepare)
            && error.kind() == ErrorKind::NoDatabase
        {
            hook.look(None).await;
        }
        let control = self.remain_standby(control?).await?;
        // The last session's rows decide whether a column that has been dropped since was empty.
        let outbox_name = self.outbox.postgres.outbox_name().to_owned();
        ReceiptStore { outbox_name, queue: self.receipts.clone() }.flush_first_values(&control).await?;
        self.prepare(&control, kafka_cluster).await?;
        if reservation.is_some() {
            wait_until_released(&control, &self.outbox.postgres.slot).await?;
        }
        let plan = self.plan(&control, kafka_cluster, reservation.is_some()).await;
        if matches!(plan, Err(StartBlocked::Divided(_))) {
            self.require_first_rows(&control, None, kafka_cluster).await?;
        }
        let StartPlan { mut inspection, from, tables, .. } = plan?;
        let postgres = &self.outbox.clone().postgres;
        if let Some(holder) = inspection.slot_holder() {
            // The other relay performs the first run, including the topic checks.
            self.topic_gate = None;
            self.become_standby(control).await?;
            return Err(slot_in_use(&postgres.slot, &holder));
        }
        // A leader reserves the slot before it releases it, so this check must follow the inspection. A reservation
        // only avoids a needless change of the leader, so a role that may not read pg_locks continues.
        if reservation.is_none() && leader::is_slot_reserved(&control, &postgres.slot).await.unwrap_or(false) {
            return Err(slot_in_use(&postgres.slot, "a relay that is reconnecting"));
        }
        self.store_definitions(&control, &inspection, &tables).await?;
        if let Some(why) = skipped_backfill(&control, &self.outbox, inspection.checkpoint.as_ref(), &tables).await {
            // A mark alone proves no duplicate. The application may set it, or the old relay may publish elsewhere.
            if may_have_other_producer(&control, &self.outbox).await {
                return Err(StartBlocked::Misconfigured(why));
            }
            tracing::warn!("{}. It starts anyway, because its topics have no other producer's records", why.reason);
        }
        if let Some(why) = polled_rows::skipped_backfill(&control, &self.outbox, &inspection, &tables).await {
            return Err(StartBlocked::Misconfigured(why));
        }
        self.require_first_rows(&control, Some(&mut inspection), kafka_cluster).await?;
        self.warn_about_marks(&control, &inspection, &tables).await?;
        self.prepare_topic_gate(&control, &inspection).await?;
        self.join_before_catching_up(&control, &inspection).await?;
        left_behind::inherit(&control, &self.outbox, &self.outbox_name).await?;

        self.parked_scan_time = parking::messages::scan_time(&control).await.unwrap_or_default();
        let mut replication = Connection::connect(&self.connector, APPLICATION_NAME).await?;
        replication.ask_for_messages(self.outbox.messages.prefix.is_some());
        let protocol = self.resume_state.protocol(&self.outbox);
        replication.ask_for_streaming(protocol == PgoutputMode::Streaming);
        let streamed = replication.identify_system().await?;
        let judged = inspection.identity;
        if (streamed.system_identifier, Some(streamed.timeline)) != (judged.system_identifier, judged.timeline) {
            let reason = format!("two connections to {} reached different servers", self.connector.describe());
            let remedy = "after a failover walpost retries automatically; otherwise list only hosts of one cluster, \
                          with target_session_attrs=read-write";
            return Err(transient(ErrorKind::Other, reason, remedy));
        }
        let stream = match replication.start_replication(&postgres.slot, &postgres.publication, from).await {
            Err(error) if error.kind() == ErrorKind::SlotInUse => {
                let holder = slot::facts(&control, &postgres.slot).await?.and_then(|slot| slot.describe_holder());
                return Err(slot_in_use(&postgres.slot, holder.as_deref().unwrap_or("a session that has just ended")));
            }
            stream => stream?,
        };

        let limit = ACQUISITION_WITHIN + ACQUISITION_PER_TABLE * tables.len() as u32 + self.parked_scan_time;
        drop(tables);
        let rerouted = self.rerouting.position();
        let acquiring = async {
            // This relay now holds the slot, but another relay may have held it since the inspection.
            let plan = self.plan(&control, kafka_cluster, true).await?;
            if plan.from != from {
                return Err(transient(ErrorKind::SlotInUse, "the slot was moved during the takeover", RETRIES));
            }
            self.joiner = joiner;
            self.begin(control, stream, protocol, plan, kafka_cluster).await
        };
        match timeout(limit, acquiring).await {
            Ok(outcome) => outcome,
            Err(_) if self.rerouting.position() != rerouted => Err(still_rerouting()),
            Err(_) => Err(acquisition_hangs(&self.connector, limit).await),
        }
    }

    /// Requires a primary, and runs the [`SetupHook`] on it.
    async fn prepare(&mut self, client: &SqlSession, kafka_cluster: Option<&str>) -> Result<(), StartBlocked> {
        self.version = Some(client.server_version());
        if catalog::identity(client).await?.timeline.is_none() {
            let reason = format!("{} is a standby in recovery", self.connector.describe());
            let remedy = "connect to the primary: list all hosts with target_session_attrs=read-write; after a \
                          failover walpost retries automatically";
            return Err(transient(ErrorKind::ReadOnly, reason, remedy));
        }
        if let Some(prepare) = &mut self.prepare {
            prepare.check_schema(client).await?;
        }
        self.check_destination(client).await?;
        if let Some(prepare) = &mut self.prepare {
            prepare.prepare(client, kafka_cluster, &self.telemetry).await?;
        }
        Ok(())
    }

    /// `holds_slot` says whether this relay has taken or reserved the slot.
    async fn plan(
        &mut self,
        client: &SqlSession,
        kafka_cluster: Option<&str>,
        holds_slot: bool,
    ) -> Result<StartPlan, StartBlocked> {
        self.outbox = Arc::new(definition::apply(client, &self.outbox).await?);
        let outbox = &self.outbox.clone();
        let layout = shard_layout::read(client, &self.outbox_name).await?;
        let closes_at = shard::closes_at(client, outbox, &self.outbox_name, &layout).await?;
        let mut inspection = self.inspect(client, holds_slot).await?;
        let outbox = &self.outbox.clone();
        self.slot_facts = Some(inspection.slot.clone());
        self.telemetry.update(|status| status.database_id = Some(inspection.identity.id()));
        check_settings(&inspection, outbox)?;
        inspection.schema.require_usable()?;
        checks::check_messages(client, &inspection, outbox).await?;
        if let Some(problem) = inspection.misnamed_publication(client, outbox).await? {
            return Err(StartBlocked::Misconfigured(problem));
        }
        let take_over = take_over::read(client, &self.outbox_name, &inspection.identity.system_identifier).await?;
        if let Some(why) = take_over.unfinished() {
            return Err(StartBlocked::DecisionRequired(State::Recovering, why));
        }
        self.complete_checkpoint(client, &mut inspection).await?;
        if let Some(epoch) = self.resume_state.rewound_epoch(&inspection.identity, inspection.checkpoint.as_ref()) {
            rewinds::note(client, &outbox.postgres.slot, epoch).await?;
        }
        let verdict = self.resume_state.judge(inspection.slot_history(outbox, kafka_cluster));
        if let (ResumeVerdict::PublicationChanged(_), Some(checkpoint)) = (&verdict, &inspection.checkpoint)
            && inspection.slot_holder().is_none()
        {
            // Undoing the change does not restore omitted rows, so it is recorded. The state is reported even if that
            // fails. If another relay holds the slot, it checks for itself, because this relay may be the misconfigured
            // one.
            let _ = checkpoint::mark_changed(client, &checkpoint.slot_name, &checkpoint.fingerprint, None).await;
        }
        let from = start_position(&verdict);
        if let (Err(StartBlocked::DecisionRequired(..)), Some(checkpoint)) = (&from, &inspection.checkpoint) {
            self.telemetry.cannot_resume(Duration::try_from_secs_f64(checkpoint.age_seconds).unwrap_or_default());
        }
        let from = from?;
        // This follows the verdict, because a table that has become unusable during the epoch may have caused rows to
        // be omitted.
        let tables = inspection.all_tables(client, outbox).await?.map_err(StartBlocked::Misconfigured)?;
        checks::check_due_columns(client, &tables).await?;
        self.warn_about_tables(&tables);
        Ok(StartPlan { inspection, verdict, from, tables, closes_at, take_over })
    }

    /// Inspects the database, after following the changes of the publication that have cost no rows.
    async fn inspect(&mut self, client: &SqlSession, holds_slot: bool) -> Result<Inspection, StartBlocked> {
        let mut followed = None;
        loop {
            let outbox = &self.outbox.clone();
            let name = TablePattern::parse(&outbox.reference_table().own.name).map(|name| name.literal());
            let name = name.map_err(|error| misconfigured(error.text(), "fix postgres.table (--table)"))?;
            let inspection = Inspection::read(client, &outbox.reference_table(), &name).await?;
            let is_waiting = |table: &Arc<ListedTable>| matches!(table.state, TableState::Waiting(_));
            // A table that is waiting may already be in the publication, and only the slot's holder accepts it.
            let may_accept = holds_slot && outbox.list.tables().iter().any(is_waiting);
            let is_current = |checkpoint: &Checkpoint| checkpoint.fingerprint == inspection.fingerprint && !may_accept;
            // A migration may change the publication again in the meantime.
            if inspection.checkpoint.as_ref().is_none_or(is_current)
                || followed.as_ref() == Some(&inspection.fingerprint)
            {
                return Ok(inspection);
            }
            let version = inspection.version;
            owner::follow(client, outbox).await?;
            if holds_slot {
                added_entries::accept(client, version, outbox).await?;
            } else {
                added_entries::accept_unless_streaming(client, version, outbox, Acceptor::Relay).await?;
            }
            followed = Some(inspection.fingerprint);
            self.outbox = Arc::new(definition::apply(client, outbox).await?);
        }
    }

    /// Records in the checkpoint that the slot is older than its publication, if the catalogs or the stream have shown
    /// that.
    async fn complete_checkpoint(
        &mut self,
        client: &SqlSession,
        inspection: &mut Inspection,
    ) -> Result<(), QueryError> {
        let slot = &self.outbox.postgres.slot;
        inspection.checkpoint_error.take().map_or(Ok(()), Err)?;
        let Some(checkpoint) = &mut inspection.checkpoint else {
            return inspection.infer_checkpoint(client, &self.outbox, false).await;
        };
        if std::mem::take(&mut self.predates_publication) && checkpoint.fingerprint == inspection.fingerprint {
            let newer = Some(ObjectNewerThanSlot::Publication);
            checkpoint::mark_changed(client, slot, &checkpoint.fingerprint, newer).await?;
            checkpoint.fingerprint = checkpoint.fingerprint.changed(newer);
        }
        Ok(())
    }
}

/// Returns a unique name for this process, from its host, process id and start time.
fn holder() -> String {
    let host = whoami::hostname().unwrap_or_default();
    let started = UNIX_EPOCH.elapsed().unwrap_or_default();
    encoding::holder::of_relay(&host, std::process::id(), started)
}
