//! Applies the [`FirstStartGate`](crate::relay::first_start::FirstStartGate) to the relay of `walpost run`.

use super::blocked::start_position;
use super::{SessionStarter, StartBlocked};
use crate::database::catalog::Inspection;
use crate::diagnosis::Diagnosis;
use crate::features::recovery::new_tables;
use crate::postgres::{Client, ErrorKind};
use crate::relay::first_start::FirstStart;

impl SessionStarter {
    /// Fails while the rows from before the slot are neither published nor given up. A sharded outbox has no `inspection`.
    pub(super) async fn require_first_rows(
        &mut self,
        client: &Client,
        inspection: Option<&mut Inspection>,
        kafka_cluster: Option<&str>,
    ) -> Result<(), StartBlocked> {
        // Only the hook can publish the rows. The relay that has it checks all shards before their relays start.
        if self.prepare.is_none() || self.outbox.is_development {
            return Ok(());
        }
        let next = self.first_start.check(client, &self.outbox, kafka_cluster).await?;
        if let Some(inspection) = inspection
            && inspection.checkpoint.is_none()
            && !matches!(next, FirstStart::Stream)
        {
            // The slot may be older than its publication, which only its stream shows. It then needs a recovery instead.
            inspection.infer_checkpoint(client, &self.outbox, true).await?;
            if inspection.checkpoint.is_some() {
                new_tables::forget_outbox(client, &self.outbox).await?;
                start_position(&inspection.verdict(&self.outbox, kafka_cluster))?;
            }
        }
        match next {
            FirstStart::Stream => Ok(()),
            FirstStart::PublishFirstRows => {
                let reason = "walpost is about to publish the rows that preceded the slot";
                Err(StartBlocked::Unfinished(Diagnosis::new(reason, "")))
            }
            FirstStart::Retry(why) => Err(StartBlocked::Transient(ErrorKind::Other, why)),
            FirstStart::Refuse(why) => Err(StartBlocked::Misconfigured(why)),
        }
    }
}
