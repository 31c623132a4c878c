//! Starts a session. It inspects the database, decides whether and from where this relay may stream, acquires the slot,
//! and only then changes the checkpoint. Anything that prevents this is a [`StartBlocked`].

use std::collections::HashSet;
use std::ffi::CStr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};

use crate::catalog::fingerprint::ObjectNewerThanSlot;
use crate::catalog::history::ResumeVerdict;
use crate::catalog::slot::{self, SlotFacts};
use crate::catalog::{self, Inspection, PublicationFacts, TableFacts, publication_age, synchronous};
use crate::config::Config;
use crate::diagnosis::ErrorChainText as _;
use crate::names::TableName;
use crate::postgres::error::ErrorKind;
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::stream::Stream;
use crate::postgres::{ConnectError, Connector, QueryError, SqlSession};
use crate::relay::RunOptions;
use crate::relay::continuity::TopicGate;
use crate::relay::control::{
    self, ConnectorWatch, ControlConnection, ControlContext, OptionalCheckpointWriter, RecoveryNoteWriter,
    StatusWriter, TableWatch,
};
use crate::relay::ending::SessionGoal;
use crate::relay::phantoms::{PhantomWatch, TopicNoteWriter};
use crate::relay::protocol::PgoutputMode;
use crate::relay::receipts::ReceiptIssuer;
use crate::relay::resume_state::ResumeState;
use crate::relay::session::{KnownTables, SessionCarryover, SessionStart};
use crate::status::{LeaderStatus, State, Telemetry};
use crate::store::checkpoint::{self, Checkpoint, CheckpointWriter};
use crate::store::leader;
use crate::store::parked::{ParkedStore, TopicCorrection, left_behind};
use crate::store::receipts::ReceiptQueue;
use crate::store::shards::reopened;
use crate::store::take_over::{self, TakeOver};
use crate::store::{backlog, definition, shard_layout};
use crate::units::Lsn;

mod blocked;
mod checks;
mod queues;
mod resume;
mod shard;
mod tables;

use blocked::{RETRIES, misconfigured, start_position, take_over_hangs, transient};
pub use blocked::{StartBlocked, held};
use checks::{check_settings, wait_until_released};

/// The name of the connection in `pg_stat_replication`.
pub(super) const APPLICATION_NAME: &str = "walpost";
/// The time limit for taking over the checkpoint. The stream gets no status updates until then, so the limit is below
/// the server's timeout. It also keeps a wait for a lock from looking like a slow start.
const TAKE_OVER_WITHIN: Duration = Duration::from_secs(10);
/// The time that each additional table adds to that limit.
const TAKE_OVER_PER_TABLE: Duration = Duration::from_millis(300);

/// Creates what is missing in Postgres before the first inspection: `run --setup`.
pub trait SetupHook: Send + Sync {
    fn prepare<'a>(&'a self, session: &'a SqlSession) -> BoxFuture<'a, Result<(), StartBlocked>>;
}

/// Starts the sessions of one relay, and keeps the state that outlives each of them.
pub struct SessionStarter {
    /// The settings, with the definitions that the last inspection found.
    config: Arc<Config>,
    /// Receipts that a session has not written are written by the next one.
    receipts: ReceiptQueue,
    connector: Connector,
    until_caught_up: bool,
    /// The slot that the settings name, even if the outbox is sharded.
    outbox: String,
    resume_state: ResumeState,
    /// The setup step that runs once, before the first inspection.
    prepare: Option<Box<dyn SetupHook>>,
    warned: HashSet<StartWarning>,
    /// Whether the stream has shown that the slot is older than its publication.
    predates_publication: bool,
    /// The id of the last parked message that is known to be in the queue that the settings assign to it.
    placed: i64,
    /// The progress with the records that were parked because of their topic.
    corrected: TopicCorrection,
    /// The server version that was last seen, such as `170005`.
    version: Option<u32>,
    /// The slot at the last inspection. The outer value is None if there was no inspection since it was taken.
    seen_slot: Option<Option<SlotFacts>>,
    /// The relay that held the slot at the last attempt.
    seen_leader: Option<LeaderStatus>,
    telemetry: Arc<Telemetry>,
    goal: SessionGoal,
    /// The checks of existing topics, if this is the first run of the slot.
    topic_gate: Option<TopicGate>,
    /// Keeps standbys from taking the slot between the two sessions of a protocol switch.
    reservation: Option<ControlConnection>,
    phantoms: PhantomWatch,
}

/// A warning that is logged only once per process.
#[derive(PartialEq, Eq, Hash)]
enum StartWarning {
    NoCheckpoint,
    NoParking,
    RowFilter,
    NoReceipts,
    /// A warning about the columns of the table with this OID.
    Columns(u32),
}

/// The result of an inspection that found no obstacle to streaming.
struct StartPlan {
    inspection: Inspection,
    verdict: ResumeVerdict,
    from: Lsn,
    /// The outbox tables. There is at least one, and the checkpoint refers to the first.
    tables: Vec<TableFacts>,
    /// The position at which the slot ends, if new shards have taken over.
    closes_at: Option<Lsn>,
    take_over: TakeOver,
}

impl SessionStarter {
    pub fn new(
        config: Arc<Config>,
        connector: Connector,
        options: RunOptions,
        telemetry: Arc<Telemetry>,
    ) -> SessionStarter {
        let RunOptions { prepare, until_caught_up, outbox, ends_before, .. } = options;
        let outbox = outbox.unwrap_or_else(|| config.postgres.slot.clone());
        SessionStarter {
            config,
            receipts: ReceiptQueue::default(),
            phantoms: PhantomWatch::new(connector.clone(), telemetry.clone()),
            connector,
            until_caught_up,
            outbox,
            resume_state: ResumeState::new(holder()),
            prepare,
            warned: HashSet::new(),
            predates_publication: false,
            placed: 0,
            corrected: TopicCorrection::default(),
            version: None,
            seen_slot: None,
            topic_gate: None,
            reservation: None,
            seen_leader: None,
            telemetry,
            goal: SessionGoal { until: ends_before, ends_before, closes_at: None },
        }
    }

    /// The settings for the session that was started last.
    pub fn config(&self) -> Arc<Config> {
        self.config.clone()
    }

    pub fn connector(&self) -> Connector {
        self.connector.clone()
    }

    /// Returns the slot as the last inspection found it, or None if there was no inspection since the previous call.
    pub fn take_seen_slot(&mut self) -> Option<Option<SlotFacts>> {
        self.seen_slot.take()
    }

    /// The other relay that held the slot at the last attempt to start, if one did.
    pub fn take_seen_leader(&mut self) -> Option<LeaderStatus> {
        self.seen_leader.take()
    }

    /// Returns the server version that was last seen, such as `17.5`, or an empty string.
    pub fn server_version(&self) -> String {
        self.version.map(|version| format!("{}.{}", version / 10_000, version % 10_000)).unwrap_or_default()
    }

    /// Stores the result of a session for the next one.
    pub fn keep(&mut self, mut left: SessionCarryover) {
        self.reservation = left.reservation.take();
        self.resume_state.keep(left, self.config.window.messages.saturating_mul(2));
    }

    /// Records that the stream ended at a change that is older than the publication.
    pub fn publication_was_unknown(&mut self) {
        self.predates_publication = true;
    }

    /// Takes the slot, if this relay may stream from it.
    pub async fn start(&mut self, kafka_cluster: Option<&str>) -> Result<SessionStart, StartBlocked> {
        let kafka_cluster = kafka_cluster.filter(|id| !id.is_empty());
        let reservation = self.reservation.take();
        let control = self.connector.sql(control::APPLICATION_NAME).await?;
        self.prepare(&control).await?;
        if reservation.is_some() {
            wait_until_released(&control, &self.config.postgres.slot).await?;
        }
        let StartPlan { inspection, from, tables, .. } = self.plan(&control, kafka_cluster).await?;
        let postgres = &self.config.clone().postgres;
        if let Some(holder) = inspection.slot_holder() {
            // The other relay performs the first run, including the topic checks.
            self.topic_gate = None;
            if inspection.checkpoint_error.is_none() {
                self.seen_leader = leader::read(&control, &postgres.slot).await?;
            }
            return Err(held(&postgres.slot, &holder));
        }
        // A leader reserves the slot before it releases it, so this check must follow the inspection. A reservation
        // only avoids a needless takeover, so a role that may not read pg_locks continues.
        if reservation.is_none() && leader::is_slot_reserved(&control, &postgres.slot).await.unwrap_or(false) {
            return Err(held(&postgres.slot, "a relay that is reconnecting"));
        }
        // The rows that a polling relay has left unpublished do not appear in the stream.
        if inspection.checkpoint_error.is_none()
            && inspection.checkpoint.as_ref().is_none_or(Checkpoint::is_unused)
            && let Some(rows) = backlog::of_slot(&control, &self.config, &tables[0]).await?
        {
            tracing::warn!("{rows}; {}", backlog::REMEDY);
        }

        if inspection.checkpoint_error.is_none() {
            self.store_definitions(&control, &inspection, &tables).await?;
            self.prepare_topic_gate(&control, &inspection, &tables[0]).await?;
            left_behind::inherit(&control, &self.config, &self.outbox).await?;
        }

        let mut replication = Connection::connect(&self.connector, APPLICATION_NAME).await?;
        replication.ask_for_messages(self.config.messages.prefix.is_some());
        let protocol = self.resume_state.protocol(&self.config);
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
                let holder = slot::facts(&control, &postgres.slot).await?.and_then(|slot| slot.held_by());
                return Err(held(&postgres.slot, holder.as_deref().unwrap_or("a session that has just ended")));
            }
            stream => stream?,
        };

        let limit = TAKE_OVER_WITHIN + TAKE_OVER_PER_TABLE * (tables.len() as u32 - 1);
        let taking_over = async {
            // This relay now holds the slot, but another relay may have held it since the inspection.
            let plan = self.plan(&control, kafka_cluster).await?;
            if plan.from != from {
                return Err(transient(ErrorKind::SlotInUse, "the slot was moved during the takeover", RETRIES));
            }
            self.begin(control, stream, protocol, plan, kafka_cluster).await
        };
        match timeout(limit, taking_over).await {
            Ok(outcome) => outcome,
            Err(_) => Err(take_over_hangs(&self.connector, limit).await),
        }
    }

    /// Requires a primary, and runs `--setup` on it until that has succeeded once.
    async fn prepare(&mut self, client: &SqlSession) -> Result<(), StartBlocked> {
        self.version = Some(client.server_version());
        if catalog::identity(client).await?.timeline.is_none() {
            let reason = format!("{} is a standby in recovery", self.connector.describe());
            let remedy = "connect to the primary: list all hosts with target_session_attrs=read-write; after a \
                          failover walpost retries automatically";
            return Err(transient(ErrorKind::ReadOnly, reason, remedy));
        }
        if let Some(prepare) = &self.prepare {
            prepare.prepare(client).await?;
            self.prepare = None;
        }
        Ok(())
    }

    async fn plan(&mut self, client: &SqlSession, kafka_cluster: Option<&str>) -> Result<StartPlan, StartBlocked> {
        self.config = Arc::new(definition::apply(client, &self.config).await?);
        let config = &self.config.clone();
        let division = shard_layout::read(client, &self.outbox).await?;
        let closes_at = shard::closes_at(client, config, &self.outbox, &division).await?;
        let name = TableName::parse(&config.postgres.table);
        let name = name.map_err(|error| misconfigured(error.text(), "fix postgres.table (--table)"))?;
        let mut inspection = Inspection::read(client, config, &name).await?;
        self.seen_slot = Some(inspection.slot.clone());
        check_settings(&inspection, config)?;
        if let Some(problem) = inspection.misnamed_publication(client, config).await? {
            return Err(StartBlocked::Misconfigured(problem));
        }
        let take_over = take_over::read(client, &self.outbox, &inspection.identity.system_identifier).await?;
        if let Some(why) = take_over.unfinished() {
            return Err(StartBlocked::DecisionRequired(State::Recovering, why));
        }
        self.complete_checkpoint(client, &mut inspection).await?;
        definition::follow_inspection(client, config, &mut inspection).await?;
        let verdict = self.resume_state.judge(inspection.slot_history(config, kafka_cluster));
        if let (ResumeVerdict::PublicationChanged(_), Some(checkpoint)) = (&verdict, &inspection.checkpoint)
            && inspection.slot_holder().is_none()
        {
            // Undoing the change does not restore omitted rows, so it is recorded. The state is reported even if that
            // fails. If another relay holds the slot, it checks for itself, because this relay may be the misconfigured
            // one.
            let _ = checkpoint::mark_changed(client, &checkpoint.slot_name, &checkpoint.fingerprint, None).await;
        }
        let from = start_position(&verdict)?;
        // This follows the verdict, because a table that has become unusable during the epoch may have caused rows to
        // be omitted.
        let tables = inspection.all_tables(client, config).await?.map_err(StartBlocked::Misconfigured)?;
        self.warn_about_tables(&tables, inspection.publication.as_ref());
        if let Some(filter) = inspection.publication.as_ref().and_then(PublicationFacts::row_filter)
            && config.route.row_filter.is_empty()
            && !division.is_divided()
            && reopened(filter) == filter
            && self.warned.insert(StartWarning::RowFilter)
        {
            tracing::warn!(
                "the publication {} omits every row for which {filter} is not true: those rows are never published",
                config.postgres.publication
            );
        }
        Ok(StartPlan { inspection, verdict, from, tables, closes_at, take_over })
    }

    /// Records in the checkpoint that the slot is older than its publication, if the catalogs or the stream have shown
    /// that.
    async fn complete_checkpoint(
        &mut self,
        client: &SqlSession,
        inspection: &mut Inspection,
    ) -> Result<(), QueryError> {
        let slot = &self.config.postgres.slot;
        inspection.checkpoint_error.take_if(|error| !error.is_absent()).map_or(Ok(()), Err)?;
        match (&inspection.checkpoint_error, &mut inspection.checkpoint) {
            (None, None) => inspection.infer_checkpoint(client, &self.config, false).await?,
            (None, Some(checkpoint)) => {
                if std::mem::take(&mut self.predates_publication) && checkpoint.fingerprint == inspection.fingerprint {
                    let newer = Some(ObjectNewerThanSlot::Publication);
                    checkpoint::mark_changed(client, slot, &checkpoint.fingerprint, newer).await?;
                    checkpoint.fingerprint = checkpoint.fingerprint.changed(newer);
                }
            }
            (Some(error), _) if self.warned.insert(StartWarning::NoCheckpoint) => {
                // Streaming leaves an existing checkpoint behind, which later looks like a gap.
                let remedy = match error {
                    QueryError::NotPermitted { .. } => {
                        "stop the relay, then run `walpost setup --grants ROLE --accept-gap` as the owner"
                    }
                    _ => "`walpost setup` creates it",
                };
                tracing::warn!(
                    "there is no checkpoint ({}): gap detection is off, and a slot that is moved or recreated goes \
                     unnoticed; {remedy}",
                    error.text()
                );
                // There is nowhere to store a decision either, so the relay continues.
                if publication_age::implied_checkpoint(client, &self.config, inspection, false).await?.is_some() {
                    tracing::warn!(
                        "the slot {slot:?} may be older than its publication, or than the outbox's entry in it: rows \
                         that committed earlier are not sent; `walpost setup` reports their number"
                    );
                }
            }
            (Some(_), _) => {}
        }
        Ok(())
    }

    async fn begin(
        &mut self,
        control: SqlSession,
        stream: Stream,
        protocol: PgoutputMode,
        plan: StartPlan,
        kafka_cluster: Option<&str>,
    ) -> Result<SessionStart, StartBlocked> {
        let unpublished_from = plan.inspection.identity.flush_lsn;
        let (epoch, confirmed) = self.enter_epoch(&control, &plan, kafka_cluster).await?;
        let Inspection { version, identity, fingerprint, checkpoint_error, schema_version, .. } = plan.inspection;
        let slot = self.config.postgres.slot.clone();
        let publication = self.config.postgres.publication.clone();
        let TableFacts { oid, schema, name: table, .. } = plan.tables[0].clone();
        let tables = KnownTables::of(&self.config, &plan.tables).after(&plan.take_over);
        let (checkpointing, parking) = if checkpoint_error.is_none() {
            let holder = self.resume_state.holder().to_owned();
            let recorder = CheckpointWriter::new(version, &publication, (&schema, &table), &slot, epoch, &holder);
            let found = plan.inspection.checkpoint.as_ref();
            self.phantoms.signed_on(&control, &self.config, &identity, found, epoch).await;
            // This commit also flushes all earlier ones, including those of sessions that commit asynchronously.
            checkpoint::make_durable(&control).await?;
            if !recorder.sign_on(&control, Some(&fingerprint)).await? {
                return Err(transient(ErrorKind::SlotInUse, "the checkpoint was changed during the takeover", RETRIES));
            }
            let system_identifier = identity.system_identifier.clone();
            let store = ParkedStore { slot: slot.clone(), system_identifier, epoch, holder: Some(holder) };
            let queues = self.parked_queues(&control, schema_version, &tables, &store).await?;
            (OptionalCheckpointWriter::Enabled(recorder), Some(store).zip(queues))
        } else {
            (OptionalCheckpointWriter::Disabled { publication, schema, table, fingerprint, version }, None)
        };
        let (parked, queues) = parking.unzip();
        let (receipts, policies) = match checkpoint_error {
            None => {
                self.receipts(&control, version, &plan.tables).await.map(|(store, policies)| (Some(store), policies))?
            }
            Some(_) => (None, Vec::new()),
        };
        let watch = TableWatch::new(&plan.tables, &policies);
        let issuer = receipts.as_ref().map(|store| ReceiptIssuer::new(&self.config, store, policies));
        let config = self.config.clone();
        let status = StatusWriter::new(self.telemetry.clone(), self.resume_state.holder());
        let address = self.connector.address_digest().map_err(ConnectError::from)?;
        let topics = TopicNoteWriter::new(&config, self.telemetry.clone());
        let context = ControlContext {
            config,
            server: identity,
            table_oid: oid,
            checkpointing,
            parked,
            receipts,
            tables: watch,
            connectors: ConnectorWatch::new(self.telemetry.clone(), plan.take_over),
            status,
            notes: RecoveryNoteWriter::new(&self.config, &plan.tables, address, topics),
        };
        // These rows may belong to a history that this server does not have.
        self.receipts.take_last_rows();
        if self.until_caught_up && self.goal.until.is_none() {
            // After the checkpoint's own commit, everything that was committed before is on disk, below this position.
            self.goal.until = Some(catalog::identity(&control).await?.flush_lsn);
        }
        let clock_ahead_ms = catalog::clock_ahead_ms(&control).await?;
        Ok(SessionStart {
            stream,
            protocol,
            has_synchronous_standbys: synchronous::standbys(&control).await?.are_configured(),
            control: ControlConnection::start(self.connector.clone(), control, context),
            epoch: epoch.unsigned_abs(),
            clock_ahead_ms,
            confirmed,
            unpublished_from,
            remembered: self.resume_state.remembered().clone(),
            history: self.resume_state.history(),
            quiet_until: self.resume_state.quiet_until(Instant::now()),
            goal: SessionGoal { closes_at: plan.closes_at, ..self.goal },
            tables,
            queues,
            // A run that ends by itself must first carry out the stored requests to retry or discard.
            parked_first: self.resume_state.parked_first() || self.until_caught_up,
            receipts: issuer.unwrap_or_default(),
            topic_gate: self.topic_gate.clone(),
        })
    }
}

/// Returns a unique name for this process, from its host, process id and start time.
fn holder() -> String {
    let mut name = [0_u8; 256];
    // SAFETY: the call writes at most the given length, which leaves the last byte zero. If it fails, the name is
    // empty.
    unsafe { libc::gethostname(name.as_mut_ptr().cast(), name.len() - 1) };
    let host = CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy();
    let started = UNIX_EPOCH.elapsed().unwrap_or_default();
    format!("{host} pid {} {}", std::process::id(), started.as_nanos())
}
