//! What `walpost setup` tells an outbox's first relay about the rows from before the slot. It is a note of the slot's
//! checkpoint, so a teardown removes it.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::checkpoint::{self, Checkpoint, HoldingCommand};
use super::notes::{self, Note};
use super::shard_layout::{self, ShardState};
use crate::config::Outbox;
use crate::postgres::{Client, QueryError};

/// The facts about the rows from before one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FirstStartNote {
    /// The snapshot in which the slot was created. The slots that a resharding has created have none.
    pub snapshot: Option<String>,
    /// The number of rows in that snapshot, by the table's OID. It is `None` if they were not counted to the end. A
    /// table without rows is omitted.
    pub rows: BTreeMap<u32, Option<u64>>,
    /// Whether an operator has decided that the relay starts without those rows.
    pub is_accepted: bool,
}

impl FirstStartNote {
    pub(crate) async fn read(client: &Client, slot: &str) -> Result<FirstStartNote, QueryError> {
        Ok(notes::read(client, slot, Note::FirstStart).await?.unwrap_or_default())
    }

    pub(crate) async fn write(&self, client: &Client, slot: &str) -> Result<(), QueryError> {
        notes::write(client, slot, Note::FirstStart, self).await.map(drop)
    }
}

/// A slot from which nothing has been published, and about whose earlier rows nobody has decided.
pub(crate) struct UnstartedSlot {
    /// The settings of the slot's own relay.
    pub outbox: Outbox,
    pub checkpoint: Option<Checkpoint>,
    pub note: FirstStartNote,
}

/// Returns the outbox's slot, or those of its shards, if they have yet to start. The slot need not exist.
pub(crate) async fn unstarted_slots(client: &Client, outbox: &Outbox) -> Result<Vec<UnstartedSlot>, QueryError> {
    let layout = shard_layout::read(client, &outbox.postgres.slot).await?;
    if !layout.is_divided() {
        return Ok(Vec::from_iter(unstarted(client, outbox.clone()).await?));
    }
    let mut slots = Vec::new();
    for shard in layout.in_state(ShardState::Open) {
        let slot = unstarted(client, shard.outbox(outbox)).await?;
        slots.extend(slot.filter(|slot| slot.note.snapshot.is_some()));
    }
    Ok(slots)
}

async fn unstarted(client: &Client, outbox: Outbox) -> Result<Option<UnstartedSlot>, QueryError> {
    let slot = &outbox.postgres.slot;
    let checkpoint = match checkpoint::read(client, slot).await {
        Err(QueryError::NotSetUp { .. }) => None,
        checkpoint => checkpoint?,
    };
    let Some(checkpoint) = checkpoint else {
        return Ok(Some(UnstartedSlot { outbox, checkpoint: None, note: FirstStartNote::default() }));
    };
    let was_recovered =
        checkpoint.was_set_by(HoldingCommand::Backfill) || checkpoint.was_set_by(HoldingCommand::Recover);
    if was_recovered || !checkpoint.is_unused() {
        return Ok(None);
    }
    // `setup --adopt` can make the checkpoint of an idle outbox look unused.
    let has_streamed = notes::read::<IgnoredAny>(client, slot, Note::Timelines).await?.is_some();
    let note = FirstStartNote::read(client, slot).await?;
    if has_streamed || note.is_accepted {
        return Ok(None);
    }
    Ok(Some(UnstartedSlot { outbox, checkpoint: Some(checkpoint), note }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::released;

    #[test]
    fn a_released_note_is_read_and_written_unchanged() {
        let notes = released::assert_round_trip::<FirstStartNote>("first_start");
        assert_eq!(notes[0].rows, BTreeMap::from([(16385, Some(2)), (16390, None)]));
    }
}
