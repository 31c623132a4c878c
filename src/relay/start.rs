//! The beginning of a session: look at the server, judge whether this relay may stream from the slot and from where, take
//! the slot, and only then change the record. Every way in which that cannot be done now is a [`StartBlocked`].

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout};

use crate::catalog::history::{Seen, Verdict};
use crate::catalog::publication_age::Unrecorded;
use crate::catalog::setup_plan::{self, TableProblem};
use crate::catalog::slot::{self, SlotFacts};
use crate::catalog::{self, Identity, PublicationFacts, TableFacts, TableLookup};
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::names::TableName;
use crate::postgres::error::ErrorKind;
use crate::postgres::replication::connection::Connection;
use crate::postgres::{Connector, Session};
use crate::relay::RunOptions;
use crate::relay::carried::{ResumeState, Taken};
use crate::relay::control::{self, Checkpointing, Control};
use crate::relay::session::{KnownTables, Left, Start};
use crate::store::checkpoint::{self, Beginning, Checkpoint, Recorder, Replaces, State as RecordState};
use crate::store::parked::{self, ParkedStore};
use crate::store::shards::reopened;
use crate::units::Lsn;

mod not_now;
mod older;
mod publication;
mod queues;
mod shard;

pub use not_now::{StartBlocked, held, split_remedy};
use not_now::{
    accept, blocked, catalog_trouble, checkpoint_trouble, connect, parked_trouble, split, take_over_hangs, trouble,
};

/// Shows up in `pg_stat_replication`.
pub(super) const APPLICATION_NAME: &str = "walpost";
/// The stream gets no feedback before the record is ours, so the server's own patience is the bound, and a wait for a lock
/// must not look like a slow start.
const TAKE_OVER_WITHIN: Duration = Duration::from_secs(10);

/// Makes what is missing in Postgres before the first look: `run --setup`.
pub trait Prepare: Send + Sync {
    fn prepare<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, Result<(), StartBlocked>>;
}

/// Begins sessions, and remembers between them.
pub struct Starter {
    config: Arc<Config>,
    connector: Connector,
    until_caught_up: bool,
    /// The slot in the settings, whatever it was divided into.
    outbox: String,
    carried: ResumeState,
    /// To be done once, before the first look.
    prepare: Option<Box<dyn Prepare>>,
    /// The record cannot be kept: said once.
    said_no_record: bool,
    said_row_filter: bool,
    /// The publication's row filter is the shard's.
    is_divided: bool,
    said_no_parking: bool,
    /// The slot is older than its publication, as the stream has told.
    is_older: bool,
    /// The last parked message that stands in the queue which the settings give it.
    placed: i64,
    /// As last seen, in numbers: `170005`.
    version: Option<u32>,
    /// At the last look; the outer None: not looked at since.
    seen_slot: Option<Option<SlotFacts>>,
    /// End once this is confirmed.
    until: Option<Lsn>,
    /// Read nothing that committed there or later.
    ends_before: Option<Lsn>,
}

/// What a look at the server found.
struct Seeing {
    version: u32,
    identity: Identity,
    table: TableFacts,
    tables: KnownTables,
    /// What is wrong with the publication, and its remedy.
    problem: Option<(String, String)>,
    fingerprint: String,
    /// None: there is nowhere to keep it.
    record: Option<Option<Checkpoint>>,
    slot: Option<SlotFacts>,
    /// Another division has taken over: the slot ends here.
    closes_at: Option<Lsn>,
}

impl Starter {
    pub fn new(config: Arc<Config>, connector: Connector, options: RunOptions) -> Starter {
        let RunOptions { prepare, until_caught_up, outbox, ends_before } = options;
        let outbox = outbox.unwrap_or_else(|| config.postgres.slot.clone());
        Starter {
            config,
            connector,
            until_caught_up,
            outbox,
            carried: ResumeState::new(holder()),
            prepare,
            said_no_record: false,
            said_row_filter: false,
            is_divided: false,
            said_no_parking: false,
            is_older: false,
            placed: 0,
            version: None,
            seen_slot: None,
            until: ends_before,
            ends_before,
        }
    }

    /// The slot as the last look found it, if there was a look since this was last asked.
    pub fn take_seen_slot(&mut self) -> Option<Option<SlotFacts>> {
        self.seen_slot.take()
    }

    /// Of the server as last seen: `17.5`; empty where none was.
    pub fn server_version(&self) -> String {
        self.version.map(|version| format!("{}.{}", version / 10_000, version % 10_000)).unwrap_or_default()
    }

    /// Takes over what a session has left.
    pub fn keep(&mut self, left: Left) {
        self.carried.keep(left, self.config.window.messages.saturating_mul(2));
    }

    /// Looks, judges, takes the slot. Changes nothing in Postgres before the slot is ours, but for what `--setup` makes.
    pub async fn start(&mut self, kafka_cluster: Option<&str>) -> Result<Start, StartBlocked> {
        let control = self.connector.sql(control::APPLICATION_NAME).await.map_err(connect)?;
        let seeing = self.look(&control).await?;
        let verdict = self.judge(&seeing, kafka_cluster);
        let holder = seeing.slot.as_ref().and_then(SlotFacts::held_by);
        if let (Verdict::PublicationChanged { .. }, Some(Some(record)), None) = (&verdict, &seeing.record, &holder) {
            // Undoing it brings no row back. Where it cannot be noted, the state is said all the same. Who holds the slot looks
            // for itself: it may be this relay that is set up for another publication.
            let _ = checkpoint::mark_changed(&control, &record.slot_name, &record.fingerprint).await;
        }
        let from = accept(&verdict)?;
        // After the judgement: a publication that was in order when the epoch began has cost rows since.
        if let Some((reason, remedy)) = seeing.problem {
            return Err(blocked(reason, remedy));
        }
        if let Some(holder) = holder {
            return Err(held(&self.config.postgres.slot, &holder));
        }

        if seeing.record.as_ref().and_then(Option::as_ref).is_some_and(Checkpoint::is_unused) {
            older::warn_of_backlog(&control, &self.config.postgres.slot, &seeing.table).await?;
        }

        let mut replication = Connection::connect(&self.connector, APPLICATION_NAME).await.map_err(connect)?;
        replication.ask_for_messages(self.config.messages.prefix.is_some());
        let system = replication.identify_system().await.map_err(connect)?;
        if (&system.system_identifier, Some(system.timeline))
            != (&seeing.identity.system_identifier, seeing.identity.timeline)
        {
            // What was judged is not what would be read.
            return Err(StartBlocked::Trouble {
                kind: ErrorKind::Other,
                text: format!("two connections to {} reached two servers", self.connector.describe()),
                remedy: "nothing after a failover, walpost tries again; else list only hosts of one cluster, with \
                         target_session_attrs=read-write"
                    .to_owned(),
            });
        }
        let postgres = &self.config.postgres;
        let stream = match replication.start_replication(&postgres.slot, &postgres.publication, from).await {
            Ok(stream) => stream,
            Err(error) if error.kind() == ErrorKind::SlotInUse => return Err(self.standby(&control).await?),
            Err(error) => return Err(connect(error)),
        };

        let taking_over = async {
            // The slot is ours, but another relay may have had it between the look and now.
            let again = self.look(&control).await?;
            let verdict = self.judge(&again, kafka_cluster);
            if accept(&verdict)? != from {
                let text = "the slot was moved while it was being taken over".to_owned();
                return Err(StartBlocked::Trouble {
                    kind: ErrorKind::SlotInUse,
                    text,
                    remedy: "nothing: it is tried again".to_owned(),
                });
            }
            if let Some((reason, remedy)) = again.problem {
                return Err(blocked(reason, remedy));
            }
            self.begin(control, stream, again, &verdict, kafka_cluster).await
        };
        match timeout(TAKE_OVER_WITHIN, taking_over).await {
            Ok(outcome) => outcome,
            Err(_) => Err(take_over_hangs(&self.connector, TAKE_OVER_WITHIN).await),
        }
    }

    /// Who is it that holds the slot?
    async fn standby(&self, control: &Session) -> Result<StartBlocked, StartBlocked> {
        let slot = slot::facts(control, &self.config.postgres.slot).await.map_err(catalog_trouble)?;
        let holder = slot.as_ref().and_then(SlotFacts::held_by);
        Ok(held(&self.config.postgres.slot, holder.as_deref().unwrap_or("a session that has just ended")))
    }

    async fn look(&mut self, client: &Session) -> Result<Seeing, StartBlocked> {
        let config = self.config.clone();
        let postgres = &config.postgres;
        let version = catalog::server_version(client).await.map_err(catalog_trouble)?;
        self.version = Some(version);
        let identity = catalog::identity(client).await.map_err(catalog_trouble)?;
        if identity.timeline.is_none() {
            return Err(StartBlocked::Trouble {
                kind: ErrorKind::ReadOnly,
                text: format!("{} is a standby in recovery", self.connector.describe()),
                remedy:
                    "connect to the primary: list all hosts with target_session_attrs=read-write; after a failover \
                         walpost goes on by itself"
                        .to_owned(),
            });
        }
        let name = TableName::parse(&postgres.table)
            .map_err(|error| blocked(error.text(), "mend postgres.table (--table)"))?;
        if let Some(prepare) = self.prepare.take() {
            let prepared = prepare.prepare(client).await;
            if let Err(not_prepared) = prepared {
                self.prepare = Some(prepare);
                return Err(not_prepared);
            }
        }
        let closes_at = self.duty(client).await?;
        if self.is_divided && config.messages.prefix.is_some() {
            return Err(blocked(
                "logical messages pass every slot, so each shard would publish them".to_owned(),
                "write events to the table, without messages.prefix; or bring the outbox together, `walpost setup --shards 1`",
            ));
        }
        let lookup = catalog::table(client, &name).await.map_err(catalog_trouble)?;
        let (table, unusable) = match (setup_plan::usable(&name, &lookup), &lookup) {
            (Ok(table), _) => (table.clone(), None),
            // It may have been in the log when the epoch began; that is judged first.
            (
                Err(problem @ (TableProblem::NotInWal { .. } | TableProblem::PartitionsNotInWal { .. })),
                TableLookup::Found(table),
            ) => (table.as_ref().clone(), Some(split(&problem.text()))),
            (Err(problem), _) => return Err(split_remedy(&problem.text())),
        };
        // As it is now; rows in the log may have other columns, and are looked at when they come.
        if config.further.is_empty()
            && let Err(error) = setup_plan::mapped_columns(&self.config, &table)
        {
            let remedy =
                "mend the setting that the reason names, and restart walpost; a setting may list several names";
            return Err(blocked(error.text(), remedy));
        }
        let publication = catalog::publication(client, version, &postgres.publication, Some(&table));
        let publication = publication.await.map_err(catalog_trouble)?.map(|found| found.knowing(&postgres.others));
        let mut problem =
            unusable.or_else(|| publication::problem(publication.as_ref(), &postgres.publication, &table));
        let mut tables = KnownTables::only(&table);
        if problem.is_none() && !config.further.is_empty() {
            match publication::of_several(client, version, &config, &table).await? {
                Ok(known) => tables = KnownTables { tables: known, any_name: false },
                Err(found) => problem = Some(found),
            }
        }
        let filter = publication.as_ref().and_then(PublicationFacts::row_filter);
        if problem.is_none() && filter.is_none() && !self.config.route.row_filter.is_empty() {
            let reason =
                format!("the publication {} has no row filter, and route.row_filter names one", postgres.publication);
            return Err(blocked(reason, "run `walpost setup`, which adds it"));
        }
        if let Some(filter) = filter
            && self.config.route.row_filter.is_empty()
            && !self.is_divided
            && reopened(filter) == filter
            && !std::mem::replace(&mut self.said_row_filter, true)
        {
            tracing::warn!(
                "the publication {} leaves out every row for which {filter} is not true: those rows are never published",
                postgres.publication
            );
        }
        let fingerprint = catalog::fingerprint(client, version, &postgres.publication, &table.schema, &table.name);
        let fingerprint = fingerprint.await.map_err(catalog_trouble)?;
        // The slot before the record: an active relay moves the record first, so this order never sees the slot ahead.
        let slot = slot::facts(client, &postgres.slot).await.map_err(catalog_trouble)?;
        self.seen_slot = Some(slot.clone());
        let unrecorded = Unrecorded {
            config: &config,
            version,
            slot: slot.as_ref(),
            identity: &identity,
            table_oid: table.oid,
            fingerprint: &fingerprint,
        };
        let record = match checkpoint::read(client, &postgres.slot).await {
            Ok(record) => Some(self.recorded_or_lacking(client, unrecorded, record).await?),
            Err(error) if error.is_absent() => {
                if !std::mem::replace(&mut self.said_no_record, true) {
                    tracing::warn!(
                        "there is no record of confirmed positions ({}): gap detection is off, and a slot that is moved \
                         or made anew goes unnoticed; `walpost setup` makes it",
                        error.text()
                    );
                    older::warn(client, unrecorded).await?;
                }
                None
            }
            Err(error) => return Err(checkpoint_trouble(error)),
        };
        // Once more, behind the record: else a position that was recorded meanwhile looks as if the log had lost its end.
        let identity = catalog::identity(client).await.map_err(catalog_trouble)?;
        Ok(Seeing { version, identity, table, tables, problem, fingerprint, record, slot, closes_at })
    }

    fn judge(&mut self, seeing: &Seeing, kafka_cluster: Option<&str>) -> Verdict {
        self.carried.judge(Seen {
            relay: &self.config.name,
            slot_name: &self.config.postgres.slot,
            slot: seeing.slot.as_ref(),
            record: seeing.record.as_ref().and_then(Option::as_ref),
            identity: &seeing.identity,
            memory: None,
            fingerprint: Some(&seeing.fingerprint),
            kafka_cluster_id: kafka_cluster.filter(|id| !id.is_empty()),
        })
    }

    async fn begin(
        &mut self,
        control: Session,
        stream: crate::postgres::replication::stream::Stream,
        seeing: Seeing,
        verdict: &Verdict,
        kafka_cluster: Option<&str>,
    ) -> Result<Start, StartBlocked> {
        let Seeing { version, identity, table, tables, problem: _, fingerprint, record, slot, closes_at } = seeing;
        let config = self.config.clone();
        let postgres = &config.postgres;
        let slot_at = slot.and_then(|slot| slot.confirmed_flush_lsn).unwrap_or(Lsn::INVALID);
        let kept = record.is_some();
        let record = record.flatten();
        let kafka_cluster_id = kafka_cluster.filter(|id| !id.is_empty());
        let beginning = || Beginning {
            slot: &postgres.slot,
            relay: &config.name,
            identity: &identity,
            table_oid: table.oid,
            kafka_cluster_id,
            fingerprint: &fingerprint,
            state: RecordState::Streaming,
            replaces: Replaces::seen(record.as_ref()),
        };

        let same_history = matches!(verdict, Verdict::Resume { .. });
        let (epoch, confirmed) = match (&record, same_history) {
            (Some(record), true) => {
                if let (None, Some(id)) = (&record.kafka_cluster_id, kafka_cluster_id) {
                    checkpoint::set_kafka_cluster(&control, &postgres.slot, id).await.map_err(checkpoint_trouble)?;
                }
                (record.epoch, self.carried.confirmed(record.confirmed_lsn))
            }
            (None, true) => {
                let confirmed = self.carried.memory().map_or(slot_at, |memory| memory.confirmed);
                (self.carried.epoch().unwrap_or_else(unix_seconds), confirmed)
            }
            (_, false) if kept => {
                let begun = checkpoint::begin(&control, beginning()).await.map_err(checkpoint_trouble)?;
                (begun.epoch, begun.confirmed_lsn)
            }
            (_, false) => {
                (self.carried.epoch().map_or_else(unix_seconds, |epoch| unix_seconds().max(epoch + 1)), slot_at)
            }
        };
        match verdict {
            Verdict::NewEpoch { why } => {
                tracing::warn!(epoch, from = %slot_at, "a new epoch begins, and some rows may come again: {why}");
            }
            Verdict::FirstUse { streams_from } => tracing::info!(
                epoch,
                from = %streams_from,
                "the slot {:?} is used for the first time: it streams what committed after {streams_from}; rows that were \
                 in the table before are not published",
                postgres.slot
            ),
            _ => tracing::info!(epoch, from = %confirmed, "streaming goes on after {confirmed}"),
        }
        let (identity, record, now) = (&identity, record.as_ref(), Instant::now());
        self.carried.begin(&Taken { identity, record, kept, same_history, epoch, confirmed, now });

        let keeping = if kept {
            let names = (table.schema.as_str(), table.name.as_str());
            let recorder =
                Recorder::new(version, &postgres.publication, names, &postgres.slot, epoch, self.carried.holder());
            // Also so that this commit flushes every one before it, of sessions that do not wait for theirs.
            checkpoint::make_durable(&control).await.map_err(checkpoint_trouble)?;
            if !recorder.sign_on(&control, Some(&fingerprint)).await.map_err(checkpoint_trouble)? {
                let text = "the record was changed while the slot was being taken over".to_owned();
                let remedy = "nothing: it is tried again".to_owned();
                return Err(StartBlocked::Trouble { kind: ErrorKind::SlotInUse, text, remedy });
            }
            Checkpointing::Record(recorder)
        } else {
            Checkpointing::Nowhere {
                publication: postgres.publication.clone(),
                schema: table.schema.clone(),
                table: table.name.clone(),
                fingerprint,
                version,
            }
        };
        let (lot, queues) = if kept {
            self.parked(
                &control,
                &tables,
                ParkedStore {
                    slot: postgres.slot.clone(),
                    system_identifier: identity.system_identifier.clone(),
                    epoch,
                    holder: Some(self.carried.holder().to_owned()),
                },
            )
            .await?
        } else {
            (None, None)
        };
        if self.until_caught_up && self.until.is_none() {
            // After the record's own commit everything that was committed before is on disk, below this position.
            self.until = Some(catalog::identity(&control).await.map_err(catalog_trouble)?.flush_lsn);
        }
        Ok(Start {
            stream,
            control: Control::start(
                self.connector.clone(),
                control,
                postgres.slot.clone(),
                identity.clone(),
                table.oid,
                keeping,
                lot,
            ),
            epoch: epoch.unsigned_abs(),
            confirmed,
            remembered: self.carried.remembered().clone(),
            quiet_until: self.carried.quiet_until(Instant::now()),
            until: self.until,
            ends_before: self.ends_before,
            closes_at,
            tables,
            queues,
            parked_first: self.carried.parked_first(),
        })
    }
}

/// Host, process and start: no two holders have the same.
fn holder() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let started = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    format!("{} pid {} {}", host.trim(), std::process::id(), started.as_nanos())
}

fn unix_seconds() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}
