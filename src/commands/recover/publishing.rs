//! The rows of all tables on their way to Kafka. The order of the whole is `recover`'s own.

use super::further::Further;
use super::plan::Found;
use super::{RecoverError, Recovery, replication};
use crate::kafka::KafkaSink;
use crate::relay::republish::{Asides, Preparer, publish};
use crate::table::reader::TableReader;
use crate::units::Lsn;

impl Recovery<'_> {
    /// Publishes the rows that are open, and then those of the other tables, in the same transaction and so up to the same point. `made`: the
    /// consistent point of the slot that was made for it, which has to stay.
    pub(super) async fn publish_all(
        &self,
        others: &[Further],
        reader: &mut TableReader,
        mut preparer: Preparer,
        sink: &mut KafkaSink,
        mut asides: Option<Asides<'_>>,
        made: Option<Lsn>,
    ) -> Result<Preparer, RecoverError> {
        tokio::select! {
            published = publish(self.config, reader, &mut preparer, sink, asides.as_mut()) => published?,
            gone = self.watch_slot(made) => return Err(gone),
        }
        for further in others {
            further.rows.open(&further.found, reader).await?;
            let parked = preparer.take_parked();
            let mut own = Preparer::new(&further.config, &further.rows.relation, self.options.origin(), parked)?;
            tokio::select! {
                published = publish(&further.config, reader, &mut own, sink, asides.as_mut()) => published?,
                gone = self.watch_slot(made) => return Err(gone),
            }
            own.tally.add(&preparer.tally);
            preparer = own;
        }
        reader.end().await.map_err(replication)?;
        Ok(preparer)
    }

    pub(super) async fn note_that_all_rows_are_ours(&self, found: &Found, others: &[Further]) {
        found.note_that_all_rows_are_ours(self.control, self.config).await;
        for further in others {
            further.found.note_that_all_rows_are_ours(self.control, &further.config).await;
        }
    }
}
