//! The failovers that an outbox has been through, and their phantoms. Both are notes of the checkpoint, so they reach a
//! promoted server in the WAL, and outlive relays and recoveries. All times are Unix milliseconds on a relay's clock.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::database::catalog;
use crate::database::state::notes::{self, Note};
use crate::database::state::shard_layout::{self, ShardState};
use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

const FAILOVERS_MAX: usize = 5;
/// Only the last epochs of a timeline can reach its end.
const EPOCHS_MAX: usize = 4;

/// A timeline from which a relay has streamed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StreamedTimeline {
    pub system_identifier: String,
    pub timeline: u32,
    pub epochs: BTreeSet<u64>,
    /// When the first session began.
    pub began_ms: i64,
    /// When the checkpoint was last written on this timeline, if a relay saw that on the next one.
    pub checkpoint_ms: Option<i64>,
}

/// A change from one timeline to the next one that was streamed.
#[derive(Clone, Debug)]
pub(crate) struct Failover {
    pub old: StreamedTimeline,
    pub new: StreamedTimeline,
    /// `None` until a relay has searched Kafka.
    pub count: Option<PhantomCount>,
}

/// The result of a search for the phantoms of one failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PhantomCount {
    /// The timeline that was left, and where.
    pub timeline: u32,
    pub fork: Lsn,
    /// No lost transaction committed before this time.
    pub since_ms: i64,
    pub records: u64,
    /// The topic, partition, first offset and end of each range with phantoms. `None` if there are too many.
    pub ranges: Option<Vec<(String, i32, i64, i64)>>,
    /// Why there may be more phantoms.
    pub error: Option<String>,
    /// Whether the relays have stopped searching.
    pub is_final: bool,
}

/// Adds what is `known` to the timelines of a slot, and returns whether it has been through a failover. The last entry
/// of `known` is the current timeline.
pub(crate) async fn note(client: &Client, slot: &str, known: Vec<StreamedTimeline>) -> Result<bool, QueryError> {
    let stored: Vec<StreamedTimeline> = notes::read(client, slot, Note::Timelines).await?.unwrap_or_default();
    let now = known.last().cloned().unwrap_or_default();
    let is_ancestor =
        |it: &StreamedTimeline| it.system_identifier == now.system_identifier && it.timeline <= now.timeline;
    if !stored.iter().all(is_ancestor) {
        // After an upgrade or a move, the numbers of the timelines are used again.
        notes::write(client, slot, Note::Phantoms, &json!([])).await?;
    }
    let mut timelines = merged(stored.iter().cloned().chain(known).filter(is_ancestor));
    for timeline in &mut timelines {
        timeline.epochs = timeline.epochs.iter().rev().take(EPOCHS_MAX).copied().collect();
    }
    if timelines != stored {
        notes::write(client, slot, Note::Timelines, &timelines).await?;
    }
    Ok(timelines.len() > 1)
}

/// Returns one entry for each of the last timelines, in order.
fn merged(entries: impl IntoIterator<Item = StreamedTimeline>) -> Vec<StreamedTimeline> {
    let mut timelines = BTreeMap::new();
    for entry in entries {
        let known = timelines.entry(entry.timeline).or_insert_with(|| entry.clone());
        known.checkpoint_ms = known.checkpoint_ms.max(entry.checkpoint_ms);
        known.epochs.extend(entry.epochs);
    }
    let excess = timelines.len().saturating_sub(FAILOVERS_MAX + 1);
    timelines.into_values().skip(excess).collect()
}

/// The last failovers of all slots of an outbox.
pub(crate) struct FailoverHistory {
    /// The slot whose leader counts for all shards. They may have equal epochs, so their records cannot be told apart.
    pub counting_slot: String,
    pub is_sharded: bool,
    pub slots: Vec<String>,
    /// The topics that only rows have named.
    pub topics: BTreeSet<String>,
    /// The oldest comes first. `None` if no relay has noted a timeline.
    pub failovers: Option<Vec<Failover>>,
}

/// The result includes a failover after which no relay has streamed yet.
pub(crate) async fn read(client: &Client, outbox_name: &str) -> Result<FailoverHistory, QueryError> {
    let layout = shard_layout::read(client, outbox_name).await?;
    let shards = layout.in_state(ShardState::Closing).chain(layout.in_state(ShardState::Open));
    let mut slots = Vec::from_iter(shards.map(|shard| shard.slot.as_str()));
    if slots.is_empty() {
        slots.push(outbox_name);
    }
    let mut entries: Vec<StreamedTimeline> = Vec::new();
    let mut topics = BTreeSet::new();
    for slot in &slots {
        topics.extend(notes::read::<Vec<String>>(client, slot, Note::Topics).await?.unwrap_or_default());
        entries.extend(notes::read::<Vec<StreamedTimeline>>(client, slot, Note::Timelines).await?.unwrap_or_default());
    }
    let is_known = !entries.is_empty();
    let server = catalog::identity(client).await?;
    entries.retain(|entry| entry.system_identifier == server.system_identifier);
    let began_ms = jiff::Timestamp::now().as_millisecond();
    entries.extend(server.timeline.map(|timeline| StreamedTimeline { timeline, began_ms, ..Default::default() }));
    let counts: Vec<PhantomCount> = notes::read(client, slots[0], Note::Phantoms).await?.unwrap_or_default();
    let failover = |pair: &[StreamedTimeline]| {
        let count = counts.iter().find(|count| count.timeline == pair[0].timeline).cloned();
        Failover { old: pair[0].clone(), new: pair[1].clone(), count }
    };
    let failovers = is_known.then(|| merged(entries).windows(2).map(failover).collect());
    Ok(FailoverHistory {
        counting_slot: slots[0].to_owned(),
        is_sharded: slots.len() > 1,
        slots: slots.into_iter().map(str::to_owned).collect(),
        topics,
        failovers,
    })
}

/// Stores a count, which never falls, and returns the number of records that no relay had counted before. Returns
/// `None` if another relay has interfered.
pub(crate) async fn store_count(
    client: &Client,
    slot: &str,
    count: &mut PhantomCount,
) -> Result<Option<u64>, QueryError> {
    let stored: Value = notes::read(client, slot, Note::Phantoms).await?.unwrap_or_default();
    let mut counts = Vec::<PhantomCount>::deserialize(&stored).unwrap_or_default();
    let before = counts.iter().find(|it| it.timeline == count.timeline).map_or(0, |it| it.records);
    if before > count.records {
        (count.records, count.ranges) = (before, None);
    }
    counts.retain(|it| it.timeline != count.timeline);
    counts.push(count.clone());
    counts.sort_by_key(|it| it.timeline);
    let new = json!(counts[counts.len().saturating_sub(FAILOVERS_MAX)..]).to_string();
    let write = query::checkpoint(client, "write");
    let changed = write
        .execute(statement!(failovers, replace_note), &[&slot, &Note::Phantoms.key(), &stored.to_string(), &new])
        .await?;
    Ok((changed > 0).then_some(count.records - before))
}

/// Returns the time of the last transaction before `fork`, if the server still knows it.
pub(crate) async fn last_replayed_ms(client: &Client, fork: Lsn) -> Result<Option<i64>, QueryError> {
    let read = query::read(client, "the time of the last replayed transaction");
    let replayed: Option<i64> = read.one(statement!(failovers, last_replayed), &[&fork]).await?;
    let ahead_ms = catalog::clock_ahead_ms(client).await?;
    Ok(replayed.map(|at| at - ahead_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::released;

    #[test]
    fn released_notes_are_read_and_written_unchanged() {
        released::assert_round_trip::<Vec<StreamedTimeline>>(Note::Timelines.key());
        released::assert_round_trip::<Vec<PhantomCount>>(Note::Phantoms.key());
    }
}
