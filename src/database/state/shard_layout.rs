//! The shard layout of an outbox, which is stored in `walpost.shards`. One generation of shards takes over from another
//! without a gap, and no relay has to stop at a particular position:
//!
//! `prepared` → `open` → `closing` → `closed`
//!
//! The publication of an open shard passes its rows, but its relay starts only when no former shard is still closing.
//! That preserves the order of each key. The publication of a closing shard passes no new rows, and its relay sends the
//! remaining ones and then drops the slot.
//!
//! One transaction opens the new shards and closes the old ones, by changing all publications while the table is locked
//! against writes. Slots see the catalog as it was at each row, so every row passes exactly one generation.

use serde::Deserialize;

use crate::config::Outbox;
use crate::database::encoding;
use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

const SHARDS: &str = "walpost.shards";

/// The stage of a shard's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardState {
    /// Its slot and publication are being created, and pass no rows.
    Prepared,
    Open,
    /// Another generation has taken over, but earlier rows have yet to be published.
    Closing,
    /// Its slot was dropped. `setup` later drops its publication.
    Closed,
}

/// A row of `walpost.shards`, which gives the slot, the publication and the state of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ShardSlot {
    pub slot: String,
    pub publication: String,
    pub generation: u32,
    pub index: u32,
    /// The number of shards in its generation.
    pub count: u32,
    pub state: ShardState,
    /// The position up to which a closing shard must confirm. `None` until it has been determined.
    pub closes_at: Option<Lsn>,
}

impl ShardSlot {
    /// Derives the settings for this shard's relay from those of the outbox.
    pub fn outbox(&self, outbox: &Outbox) -> Outbox {
        outbox.with_settings(|settings| {
            settings.postgres.sharded_slot = Some(outbox.postgres.outbox_name().to_owned());
            settings.postgres.slot.clone_from(&self.slot);
            settings.postgres.publication.clone_from(&self.publication);
        })
    }
}

/// All shards of an outbox, sorted by generation and index. The list is empty if the outbox is not sharded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardLayout {
    pub places: Vec<ShardSlot>,
}

/// What the relay of a slot must do under the current layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardRelayNextStep {
    /// Stream as usual.
    Stream,
    /// Stream the remaining rows, then drop the slot.
    Close,
    /// Wait until these slots, whose rows come first, are drained.
    Wait { former: Vec<String> },
    /// Stop, because other slots now serve the outbox.
    Gone,
}

impl ShardLayout {
    pub fn is_divided(&self) -> bool {
        self.in_state(ShardState::Open).next().is_some()
    }

    /// Returns the settings of the relay that serves the whole outbox, or `None` if several shards share it.
    pub fn whole(&self, outbox: &Outbox) -> Option<Outbox> {
        let mut open = self.in_state(ShardState::Open);
        match (open.next(), open.next()) {
            (None, _) => Some(outbox.clone()),
            (Some(only), None) => Some(only.outbox(outbox)),
            _ => None,
        }
    }

    /// Returns the number of shards in the generation of `slot`, which is 1 for the slot of an unsharded outbox.
    pub fn shard_count(&self, slot: &str) -> u32 {
        self.places.iter().find(|place| place.slot == slot).map_or(1, |place| place.count)
    }

    pub fn in_state(&self, state: ShardState) -> impl Iterator<Item = &ShardSlot> {
        self.places.iter().filter(move |place| place.state == state)
    }

    /// Returns the task of the relay that reads `slot`.
    pub fn next_step(&self, slot: &str) -> ShardRelayNextStep {
        if !self.is_divided() {
            return ShardRelayNextStep::Stream;
        }
        match self.places.iter().find(|place| place.slot == slot).map(|place| place.state) {
            Some(ShardState::Closing) => ShardRelayNextStep::Close,
            Some(ShardState::Open) => {
                let former: Vec<String> = self.in_state(ShardState::Closing).map(|place| place.slot.clone()).collect();
                if former.is_empty() { ShardRelayNextStep::Stream } else { ShardRelayNextStep::Wait { former } }
            }
            Some(ShardState::Prepared | ShardState::Closed) | None => ShardRelayNextStep::Gone,
        }
    }

    /// Returns the shards that a process must relay, which are all of them unless `shard` selects one. Closing shards
    /// are distributed among the current indexes, because their former processes may no longer exist.
    pub fn served_by(&self, shard: Option<u32>) -> Vec<&ShardSlot> {
        let count = u32::try_from(self.in_state(ShardState::Open).count()).unwrap_or(u32::MAX).max(1);
        let is_mine = |place: &&ShardSlot| match (shard, place.state) {
            (_, ShardState::Prepared | ShardState::Closed) => false,
            (None, _) => true,
            (Some(shard), ShardState::Open) => place.index == shard,
            (Some(shard), ShardState::Closing) => place.index % count == shard,
        };
        self.places.iter().filter(is_mine).collect()
    }

    /// Returns the number of the newest generation.
    pub fn generation(&self) -> u32 {
        self.places.iter().map(|place| place.generation).max().unwrap_or(0)
    }
}

/// Returns whether any outbox in this database has ever been sharded.
pub async fn is_known(client: &Client) -> Result<bool, QueryError> {
    encoding::has_table(client, "shards").await
}

/// Reads the layout of the outbox whose configured slot is `outbox_name`.
pub async fn read(client: &Client, outbox_name: &str) -> Result<ShardLayout, QueryError> {
    if !is_known(client).await? {
        return Ok(ShardLayout::default());
    }
    let places: Option<_> = query::read(client, SHARDS).json(statement!(shard_layout, read), &[&outbox_name]).await?;
    Ok(ShardLayout { places: places.unwrap_or_default() })
}

/// Returns the position at which this slot's shard ends, or `None` if it is not closing. `walpost.shards` must exist.
pub async fn closes_at(client: &Client, slot: &str) -> Result<Option<Lsn>, QueryError> {
    let read = query::read(client, SHARDS);
    let statement = statement!(shard_layout, closes_at);
    let end: Option<Option<Lsn>> = read.first(statement, &[&slot]).await?;
    if end != Some(None) {
        return Ok(end.flatten());
    }
    // `setup` was interrupted right after the switch. The first process to notice sets the end position.
    execute(client, statement!(shard_layout, say_end), &[&slot]).await?;
    read.first(statement, &[&slot]).await
}

/// Records that the shard's slot was dropped. Returns false if the shard was not closing.
pub async fn closed(client: &Client, slot: &str) -> Result<bool, QueryError> {
    Ok(query::write(client, SHARDS).execute(statement!(shard_layout, closed), &[&slot]).await? > 0)
}

/// Gives the open shards a later epoch than the closing `slot`, which may have begun a new one since the switch.
pub async fn follow_epoch(client: &Client, outbox_name: &str, slot: &str) -> Result<(), QueryError> {
    execute(client, statement!(shard_layout, follow_epoch), &[&outbox_name, &slot]).await
}

/// Records a shard that is about to be created.
pub async fn prepare(client: &Client, outbox_name: &str, place: &ShardSlot) -> Result<(), QueryError> {
    let ShardSlot { slot, publication, .. } = place;
    let [generation, index, count] = [place.generation, place.index, place.count].map(i64::from);
    execute(client, statement!(shard_layout, prepare), &[slot, &outbox_name, publication, &generation, &index, &count])
        .await
}

/// Switches to the prepared generation. It must run in the transaction that changes the publications.
pub async fn switch(client: &Client, outbox_name: &str, generation: u32) -> Result<(), QueryError> {
    execute(client, statement!(shard_layout, switch), &[&outbox_name, &i64::from(generation)]).await
}

/// Records the slot of an unsharded outbox, so that shards can take over from it.
pub async fn note_undivided(client: &Client, slot: &str, publication: &str) -> Result<(), QueryError> {
    execute(client, statement!(shard_layout, undivided), &[&slot, &publication]).await
}

/// Deletes the row of a shard that no longer exists.
pub async fn forget(client: &Client, slot: &str) -> Result<(), QueryError> {
    execute(client, statement!(shard_layout, forget), &[&slot]).await
}

async fn execute(client: &Client, statement: &str, params: query::Params<'_>) -> Result<(), QueryError> {
    query::write(client, SHARDS).execute(statement, params).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(slot: &str, generation: u32, (index, count): (u32, u32), state: ShardState) -> ShardSlot {
        ShardSlot {
            slot: slot.to_owned(),
            publication: slot.to_owned(),
            generation,
            index,
            count,
            state,
            closes_at: None,
        }
    }

    fn slots(places: Vec<&ShardSlot>) -> Vec<&str> {
        places.into_iter().map(|place| place.slot.as_str()).collect()
    }

    #[test]
    fn the_shard_layout_determines_the_task_of_each_relay() {
        use ShardState::*;
        assert_eq!(ShardLayout::default().next_step("w"), ShardRelayNextStep::Stream);
        let preparing = vec![place("w_1_0", 1, (0, 1), Prepared)];
        assert_eq!(ShardLayout { places: preparing }.next_step("w"), ShardRelayNextStep::Stream);

        let mut places = vec![place("w", 0, (0, 1), Closing)];
        places.extend((0..2).map(|index| place(&format!("w_1_{index}"), 1, (index, 2), Open)));
        let mut layout = ShardLayout { places };
        assert_eq!(layout.next_step("w"), ShardRelayNextStep::Close);
        assert_eq!(layout.next_step("w_1_1"), ShardRelayNextStep::Wait { former: vec!["w".into()] });
        layout.places[0].state = Closed;
        assert_eq!(layout.next_step("w_1_1"), ShardRelayNextStep::Stream);
        assert_eq!(
            (layout.next_step("w"), layout.next_step("w_1_2")),
            (ShardRelayNextStep::Gone, ShardRelayNextStep::Gone)
        );
    }

    #[test]
    fn every_shard_is_served_by_exactly_one_current_process() {
        use ShardState::*;
        for (before, now) in [(1, 2), (2, 5), (5, 2), (3, 1)] {
            let mut places: Vec<ShardSlot> = Vec::new();
            places.extend((0..before).map(|index| place(&format!("a{index}"), 1, (index, before), Closing)));
            places.extend((0..now).map(|index| place(&format!("b{index}"), 2, (index, now), Open)));
            places.push(place("old", 0, (0, 1), Closed));
            let layout = ShardLayout { places };
            let mut all = slots(layout.served_by(None));
            assert_eq!(all.len() as u32, before + now);
            let mut shared: Vec<&str> = (0..now).flat_map(|shard| slots(layout.served_by(Some(shard)))).collect();
            shared.sort_unstable();
            all.sort_unstable();
            assert_eq!(shared, all, "{before} to {now}");
            assert!(layout.served_by(Some(now)).is_empty());
        }
    }
}
