//! Sends batches of rows to Kafka for a replay, and counts them.

use std::sync::Arc;
use std::time::Duration;

use super::{APPLICATION_NAME, ReplayArgs, TableToReplay};
use crate::config::{OnPoison, Outbox, Settings, Table};
use crate::connect;
use crate::database::rows::reader::TableReader;
use crate::database::state::checkpoint;
use crate::database::state::topics;
use crate::failure::Fallible;
use crate::features::replay::SelectedRow;
use crate::features::republish::table_publisher::{RowCounts, TablePublisher, ValidatedTable};
use crate::features::shards;
use crate::kafka::KafkaSink;
use crate::message::router::TableReadingCommand;
use crate::parking::messages::recognition::ParkedRows;
use crate::pgoutput::Relation;
use crate::postgres::{Connector, SqlSession};
use crate::stream::window::receipts::ReceiptPolicy;

const KAFKA_WITHIN: Duration = Duration::from_secs(30);

/// The connections of a replay. It cannot be used again after an error or a cancellation.
pub(super) struct RowSender<'a> {
    session: &'a SqlSession,
    /// The outbox with the settings that apply to a replay.
    outbox: Outbox,
    sink: KafkaSink,
    reader: TableReader,
    publisher: TablePublisher<'a>,
    /// Whether the records are evidence for cleanup.
    is_evidence: bool,
    /// The number of rows that no longer existed when they were due.
    pub deleted: u64,
    /// The number of rows that could not be sent, apart from those for which that was known and does no harm.
    pub unsendable: u64,
    allows_stale_keys: bool,
}

/// A table whose rows can be sent.
pub(super) struct OpenTable<'a> {
    part: &'a TableToReplay,
    relation: Arc<Relation>,
    source: ValidatedTable<'a>,
}

impl<'a> RowSender<'a> {
    pub(super) async fn connect(
        connector: &Connector,
        session: &'a SqlSession,
        outbox: &Outbox,
        args: &ReplayArgs,
    ) -> Fallible<RowSender<'a>> {
        let (to, allows_stale_keys) = (args.to.as_deref(), args.allow_stale_keys);
        let shards = shards::of(session, &outbox.with_all_shards()).await?;
        let replaying = outbox.with_settings(|settings| {
            settings.read_back = false;
            // The later rows of its key must follow an unsendable row, so the replay fails only at its end.
            if matches!(settings.on_poison, OnPoison::Park | OnPoison::Stop) {
                settings.on_poison = OnPoison::Skip;
            }
        });
        let mut sink = topics::start_sink(session, replaying.settings()).await?;
        let cluster = connect::kafka_cluster_id(&mut sink, KAFKA_WITHIN).await?;
        let is_evidence =
            to.is_none() && is_relays_cluster(session, shards.first().unwrap_or(outbox), &cluster).await?;
        let mut publisher = TablePublisher::new(TableReadingCommand::Replay);
        if let Some(topic) = to {
            publisher.to = Some(Arc::from(topic));
            // Without `--to`, a parked row has already ended the command.
            let slots = Vec::from_iter(shards.iter().map(|shard| shard.postgres.slot.clone()));
            publisher.parked_rows = ParkedRows::read(session, &slots).await?;
        }
        let reader = TableReader::connect(connector, APPLICATION_NAME).await?;
        Ok(RowSender {
            session,
            outbox: replaying,
            sink,
            reader,
            publisher,
            is_evidence,
            deleted: 0,
            unsendable: 0,
            allows_stale_keys,
        })
    }

    /// Returns the table with the settings that apply to a replay.
    pub(super) fn table(&self, part: &TableToReplay) -> Table {
        self.outbox.for_table(&part.table.listed)
    }

    /// Makes `part` the table whose rows are sent. `table` is the result of [`RowSender::table`].
    pub(super) async fn open<'t>(&mut self, part: &'t TableToReplay, table: &'t Table) -> Fallible<OpenTable<'t>> {
        let (session, facts) = (self.session, &part.outbox.table);
        let relation = part.relation(session).await?;
        let source = ValidatedTable::new(table, facts, &relation)?;
        if self.is_evidence {
            let policy = ReceiptPolicy::read(session, table, facts, part.publication()?.row_filter()).await?;
            self.publisher.keep_receipts(session, table, vec![Arc::new(policy)]);
        }
        Ok(OpenTable { part, relation, source })
    }

    /// Sends these rows, and returns when Kafka has acknowledged them.
    pub(super) async fn send(&mut self, table: &mut OpenTable<'_>, rows: &[SelectedRow]) -> Fallible {
        let allows_stale_keys = self.allows_stale_keys;
        let may_fail = |row: &SelectedRow| row.was_withheld && (allows_stale_keys || !row.replaces_older);
        let failures = |tally: &RowCounts| tally.skipped - tally.excluded + tally.set_aside;
        let OpenTable { part, relation, source } = table;
        for rows in rows.chunk_by(|one, next| may_fail(one) == may_fail(next)) {
            let (read_before, failures_before) = (self.reader.rows_read, failures(&self.publisher.tally));
            part.open(&mut self.reader, relation, rows).await?;
            self.publisher.publish(source, &mut self.reader, &mut self.sink).await?;
            self.reader.end().await?;
            self.deleted += (rows.len() as u64).saturating_sub(self.reader.rows_read - read_before);
            if !rows.iter().all(may_fail) {
                self.unsendable += failures(&self.publisher.tally) - failures_before;
            }
        }
        Ok(())
    }

    pub(super) fn into_tally(self) -> RowCounts {
        self.publisher.tally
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
