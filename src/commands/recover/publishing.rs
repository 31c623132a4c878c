//! The rows of all tables on their way to Kafka. The order of the whole is `recover`'s own.

use super::further::Further;
use super::plan::{Found, Plan};
use super::{RecoverError, Recovery, replication};
use crate::config::Config;
use crate::kafka::KafkaSink;
use crate::relay::table_publisher::{TablePublisher, TableSource};
use crate::store::parked::ParkedStore;
use crate::table::reader::TableReader;
use crate::units::Lsn;

impl Recovery<'_> {
    /// Publishes the rows that are open, and then those of the other tables, in the same transaction and so up to the same point. `made`: the
    /// consistent point of the slot that was made for it, which has to stay.
    pub(super) async fn publish_all(
        &self,
        others: &[Further],
        reader: &mut TableReader,
        mut source: TableSource<'_>,
        sink: &mut KafkaSink,
        publisher: &mut TablePublisher<'_>,
        made: Option<Lsn>,
    ) -> Result<(), RecoverError> {
        tokio::select! {
            published = publisher.publish(&mut source, reader, sink) => published?,
            gone = self.watch_slot(made) => return Err(gone),
        }
        for further in others {
            further.rows.open(&further.found, reader).await?;
            let mut source = TableSource::new(&further.config, &further.rows.relation)?;
            tokio::select! {
                published = publisher.publish(&mut source, reader, sink) => published?,
                gone = self.watch_slot(made) => return Err(gone),
            }
        }
        reader.end().await.map_err(replication)
    }

    pub(super) async fn note_that_all_rows_are_ours(&self, found: &Found, others: &[Further]) {
        found.note_that_all_rows_are_ours(self.control, self.config).await;
        for further in others {
            further.found.note_that_all_rows_are_ours(self.control, &further.config).await;
        }
    }
}

pub(super) fn parked_store(config: &Config, found: &Found, plan: &Plan) -> ParkedStore {
    let (slot, system_identifier) = (config.postgres.slot.clone(), found.identity.system_identifier.clone());
    ParkedStore { slot, system_identifier, epoch: plan.record.epoch, holder: None }
}
