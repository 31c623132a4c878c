//! Publishes the rows of a replay, one table after another and in batches that Kafka confirms.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep_until};

use super::{APPLICATION_NAME, ChosenRows, ReplayArgs, SlotLock};
use crate::commands::progress::bar;
use crate::config::{OnPoison, Outbox, Settings};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::KafkaSink;
use crate::message::router::TableReadingCommand;
use crate::operations::{connect, shards};
use crate::postgres::{Connector, SqlSession};
use crate::relay::receipts::ReceiptPolicy;
use crate::relay::shutdown::Shutdown;
use crate::relay::table_publisher::{RowCounts, TablePublisher, ValidatedTable};
use crate::store::checkpoint;
use crate::store::parked::recognition::ParkedRows;
use crate::table::reader::TableReader;
use crate::table::recovery;

const KAFKA_WITHIN: Duration = Duration::from_secs(30);
/// The number of rows that are confirmed together. An interrupted replay duplicates at most this many.
const BATCH_ROWS: usize = 5_000;

/// A replay that the user has confirmed.
pub(super) struct Replay<'a> {
    pub args: &'a ReplayArgs,
    pub connector: &'a Connector,
    pub session: &'a SqlSession,
    pub shutdown: Shutdown,
    /// This is set if the rows go to their own topics.
    pub lock: Option<SlotLock>,
}

impl Replay<'_> {
    pub(super) async fn run(mut self, outbox: &Outbox, chosen: &ChosenRows) -> Fallible<RowCounts> {
        let Replay { args, session, .. } = self;
        let shards = shards::of(session, &outbox.with_all_shards()).await?;
        let first_shard = shards.first().unwrap_or(outbox);
        let replaying = outbox.with_settings(|settings| {
            settings.read_back = false;
            // A row that was unsendable before is not in Kafka, and should not stop the replay.
            if matches!(settings.on_poison, OnPoison::Park | OnPoison::Stop) {
                settings.on_poison = OnPoison::Skip;
            }
        });
        let mut sink = KafkaSink::start(replaying.settings())?;
        let cluster = connect::kafka_cluster_id(&mut sink, KAFKA_WITHIN).await?;
        let is_evidence = self.lock.is_some() && is_relays_cluster(session, first_shard, &cluster).await?;
        let mut publisher = TablePublisher::new(TableReadingCommand::Replay);
        publisher.to = args.to.as_deref().map(Arc::from);
        let slots: Vec<String> = shards.iter().map(|shard| shard.postgres.slot.clone()).collect();
        publisher.parked_rows = ParkedRows::read(session, &slots).await?;
        let mut reader = TableReader::connect(self.connector, APPLICATION_NAME).await?;
        let progress = bar("replayed", chosen.count());
        let step = args.rate.map_or(BATCH_ROWS, |rate| BATCH_ROWS.min(rate as usize));
        for part in chosen.tables.iter().filter(|part| !part.rows.ids.is_empty()) {
            let (table, facts) = (replaying.for_table(&part.table.listed), &part.outbox.table);
            // The publications of all shards include the same columns.
            let Some(publication) = part.outbox.publications.first().and_then(|it| it.facts.as_ref()) else {
                let reason = format!("there is no publication {}", first_shard.postgres.publication);
                return Err(Failure::new(FailureKind::Configuration, reason, "run `walpost setup`"));
            };
            let columns = recovery::columns(session, facts.oid).await?;
            let relation =
                Arc::new(recovery::streamed_relation(facts, &columns, publication, session.server_version()));
            let mut source = ValidatedTable::new(&table, facts, &relation)?;
            if is_evidence {
                let policy = ReceiptPolicy::read(session, &table, facts, publication.row_filter()).await?;
                publisher.keep_receipts(session, &table, vec![Arc::new(policy)]).await?;
            }
            let mut after = part.after.clone().or_else(|| part.rows.before_first());
            for ids in part.rows.ids.chunks(step) {
                let began = Instant::now();
                let batch = async {
                    reader.begin().await?;
                    // For a cursor, Postgres would walk a whole index on the creation time to avoid sorting.
                    reader.prefer_index(false).await?;
                    reader.open(&part.rows.select(facts, &relation, ids), relation.clone()).await?;
                    publisher.publish(&mut source, &mut reader, &mut sink).await?;
                    Ok(reader.end().await?)
                };
                self.unless_stopped(batch, chosen.how_to_resume(part, after.as_deref())).await?;
                after = ids.last().cloned();
                progress.inc(ids.len() as u64);
                if let Some(rate) = args.rate {
                    let pause = sleep_until(began + Duration::from_secs_f64(ids.len() as f64 / f64::from(rate)));
                    self.unless_stopped(pause.map(Ok), chosen.how_to_resume(part, after.as_deref())).await?;
                }
            }
        }
        progress.finish_and_clear();
        if let Some(lock) = &self.lock {
            lock.sign_off(session).await;
        }
        Ok(publisher.tally)
    }

    /// Runs one step of the replay. If it fails or is interrupted, the error has this remedy.
    async fn unless_stopped(&mut self, step: impl Future<Output = Fallible>, remedy: String) -> Fallible {
        let reason = |reason| Err(Failure::new(FailureKind::Temporary, reason, ""));
        let result = tokio::select! {
            biased;
            () = self.shutdown.asked() => reason("interrupted"),
            () = SlotLock::lost(&mut self.lock) => reason("the connection that held the slot was lost, so a relay may \
                be streaming; stop that relay"),
            result = step => result.map_err(|error| error.context("not all rows were published")),
        };
        result.map_err(|error| Failure::new(error.kind(), error.to_string(), remedy))
    }
}

/// Returns false if the relay publishes to another Kafka cluster. A record here is then no evidence for cleanup.
async fn is_relays_cluster(session: &SqlSession, settings: &Settings, cluster: &str) -> Fallible<bool> {
    let recorded = checkpoint::read(session, &settings.postgres.slot).await?.and_then(|it| it.kafka_cluster_id);
    let Some(relays) = recorded.filter(|recorded| recorded != cluster) else { return Ok(true) };
    tracing::warn!(
        "the rows go to the Kafka cluster {cluster} instead of the relay's, {relays}, so cleanup ignores them"
    );
    Ok(false)
}
