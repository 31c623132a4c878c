//! `setup --adopt`: the record of a relay or of a Kafka cluster that is no more becomes this relay's.

use std::io::Write;

use super::{Found, SetupError};
use crate::catalog::slot::SlotFacts;
use crate::config::Config;
use crate::postgres::Client;
use crate::store::checkpoint;

/// Takes the record over; the next run stamps it with the cluster that it meets.
pub(super) async fn adopt(
    client: &Client,
    config: &Config,
    found: &mut Found,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let slot = config.postgres.slot.as_str();
    let Some(record) = &mut found.record else {
        writeln!(out, "record of slot {slot}: there is none, so nothing to adopt")?;
        return Ok(());
    };
    if let Some(holder) = found.slot.as_ref().and_then(SlotFacts::held_by) {
        return Err(SetupError::SlotHeld { slot: slot.to_owned(), holder });
    }
    checkpoint::adopt(client, slot, &config.name).await?;
    let cluster = record.kafka_cluster_id.take().unwrap_or_else(|| "none yet".to_owned());
    let before = std::mem::replace(&mut record.relay_name, config.name.clone());
    writeln!(
        out,
        "record of slot {slot}: adopted by {:?} (was {before:?}, Kafka cluster {cluster}); the next run stamps it \
        with the cluster that it meets",
        config.name
    )?;
    Ok(())
}
