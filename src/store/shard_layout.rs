//! How an outbox is divided among slots: the rows of `walpost.shards`. One division takes over from another without a gap
//! and without a relay having to stop anywhere in particular:
//!
//! ```text
//!  prepared ──▶ open ──▶ closing ──▶ closed
//!               │            └ its publication passes nothing any more; its relay sends what came before, then drops the slot
//!               └ its publication passes its rows; its relay begins when no former shard is closing any more
//! ```
//!
//! The step from `prepared` to `open` and the one from `open` to `closing` are one transaction, which changes all the
//! publications while nobody writes to the table. Slots read the catalog as of each row, so every row passes exactly one
//! division, whenever it is read. That the new relays wait for the old ones keeps the order of each key.

use serde::Deserialize;

use crate::catalog;
use crate::config::Config;
use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

const SHARDS: &str = "walpost.shards";

/// What a shard does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardState {
    /// Its slot and publication are being made, and pass nothing.
    Prepared,
    Open,
    /// Another division has taken over; what came before has yet to be published.
    Closing,
    /// Its slot is gone; its publication is left for `setup` to drop.
    Closed,
}

/// One shard, and where it is.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ShardSlot {
    pub slot: String,
    pub publication: String,
    pub generation: u32,
    pub index: u32,
    /// The number of shards in its generation.
    pub count: u32,
    pub state: ShardState,
    /// Of one that is closing: once this is confirmed, everything is. None: nobody has asked yet.
    pub closes_at: Option<Lsn>,
}

impl ShardSlot {
    /// The settings of the relay of this shard, where `config` is that of the outbox.
    pub fn config(&self, config: &Config) -> Config {
        let mut config = config.clone();
        config.postgres.sharded_slot = Some(config.postgres.outbox().to_owned());
        config.postgres.slot.clone_from(&self.slot);
        config.postgres.publication.clone_from(&self.publication);
        config
    }
}

/// All shards of an outbox, in the order of their divisions and numbers. None of them: it is not divided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardLayout {
    pub places: Vec<ShardSlot>,
}

/// What the relay of a slot is to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ShardTask {
    /// Stream as usual.
    Stream,
    /// Stream what is left, then drop the slot.
    Close,
    /// Not yet: these slots have rows that come first.
    Wait { former: Vec<String> },
    /// Nothing: the outbox is divided among other slots.
    Gone,
}

impl ShardLayout {
    pub fn is_divided(&self) -> bool {
        self.in_state(ShardState::Open).next().is_some()
    }

    /// The settings of the relay that has the whole outbox; None: several shards share it.
    pub fn whole(&self, config: &Config) -> Option<Config> {
        let mut open = self.in_state(ShardState::Open);
        match (open.next(), open.next()) {
            (None, _) => Some(config.clone()),
            (Some(only), None) => Some(only.config(config)),
            _ => None,
        }
    }

    pub fn in_state(&self, state: ShardState) -> impl Iterator<Item = &ShardSlot> {
        self.places.iter().filter(move |place| place.state == state)
    }

    /// Of the slot that this relay was told to read.
    pub fn duty(&self, slot: &str) -> ShardTask {
        if !self.is_divided() {
            return ShardTask::Stream;
        }
        match self.places.iter().find(|place| place.slot == slot).map(|place| place.state) {
            Some(ShardState::Closing) => ShardTask::Close,
            Some(ShardState::Open) => {
                let former: Vec<String> = self.in_state(ShardState::Closing).map(|place| place.slot.clone()).collect();
                if former.is_empty() { ShardTask::Stream } else { ShardTask::Wait { former } }
            }
            Some(ShardState::Prepared | ShardState::Closed) | None => ShardTask::Gone,
        }
    }

    /// The shards that a process has to relay: all, or the one of its number. Those that are closing are shared out among the
    /// numbers that there are now, because nobody else may be left who had them.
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

    /// The number of the newest division.
    pub fn generation(&self) -> u32 {
        self.places.iter().map(|place| place.generation).max().unwrap_or(0)
    }
}

/// Whether any outbox of this database was ever divided.
pub async fn is_known(client: &Client) -> Result<bool, QueryError> {
    catalog::has_own_table(client, "shards").await
}

/// How the outbox is divided whose slot in the settings is `outbox`.
pub async fn read(client: &Client, outbox: &str) -> Result<ShardLayout, QueryError> {
    if !is_known(client).await? {
        return Ok(ShardLayout::default());
    }
    let places: Option<_> = query::read(client, SHARDS).json(statement!(shard_layout, read), &[&outbox]).await?;
    Ok(ShardLayout { places: places.unwrap_or_default() })
}

/// Where the shard of this slot ends; None: it does not. Only where outboxes are divided.
pub async fn closes_at(client: &Client, slot: &str) -> Result<Option<Lsn>, QueryError> {
    let (read, statement) = (query::read(client, SHARDS), statement!(shard_layout, closes_at));
    let end: Option<Option<Lsn>> = read.first(statement, &[&slot]).await?;
    if end != Some(None) {
        return Ok(end.flatten());
    }
    // Setup was interrupted right after the switch. The first process to notice sets the end.
    execute(client, statement!(shard_layout, say_end), &[&slot]).await?;
    read.first(statement, &[&slot]).await
}

/// Says that the shard's slot is gone for good. False: it was not closing.
pub async fn closed(client: &Client, slot: &str) -> Result<bool, QueryError> {
    Ok(query::write(client, SHARDS).execute(statement!(shard_layout, closed), &[&slot]).await? > 0)
}

/// Notes a shard that is about to be made.
pub async fn prepare(client: &Client, outbox: &str, place: &ShardSlot) -> Result<(), QueryError> {
    let ShardSlot { slot, publication, .. } = place;
    let [generation, index, count] = [place.generation, place.index, place.count].map(i64::from);
    execute(client, statement!(shard_layout, prepare), &[slot, &outbox, publication, &generation, &index, &count]).await
}

/// Has the prepared division take over. Only within the transaction that changes the publications.
pub async fn switch(client: &Client, outbox: &str, generation: u32) -> Result<(), QueryError> {
    execute(client, statement!(shard_layout, switch), &[&outbox, &i64::from(generation)]).await
}

/// Notes the slot of an outbox that was not divided so far, so that a division can take over from it.
pub async fn note_undivided(client: &Client, slot: &str, publication: &str) -> Result<(), QueryError> {
    execute(client, statement!(shard_layout, undivided), &[&slot, &publication]).await
}

/// Nothing is left of the shard.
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
        let (slot, publication) = (slot.to_owned(), slot.to_owned());
        ShardSlot { slot, publication, generation, index, count, state, closes_at: None }
    }

    fn slots(places: Vec<&ShardSlot>) -> Vec<&str> {
        places.into_iter().map(|place| place.slot.as_str()).collect()
    }

    #[test]
    fn a_relay_streams_closes_waits_or_has_gone_as_the_divisions_say() {
        use ShardState::*;
        assert_eq!(ShardLayout::default().duty("w"), ShardTask::Stream);
        let preparing = vec![place("w_1_0", 1, (0, 1), Prepared)];
        assert_eq!(ShardLayout { places: preparing }.duty("w"), ShardTask::Stream);

        let mut places = vec![place("w", 0, (0, 1), Closing)];
        places.extend((0..2).map(|index| place(&format!("w_1_{index}"), 1, (index, 2), Open)));
        let mut division = ShardLayout { places };
        assert_eq!(division.duty("w"), ShardTask::Close);
        assert_eq!(division.duty("w_1_1"), ShardTask::Wait { former: vec!["w".into()] });
        division.places[0].state = Closed;
        assert_eq!(division.duty("w_1_1"), ShardTask::Stream);
        assert_eq!((division.duty("w"), division.duty("w_1_2")), (ShardTask::Gone, ShardTask::Gone));
    }

    #[test]
    fn every_shard_is_served_by_exactly_one_of_the_processes_that_there_are_now() {
        use ShardState::*;
        for (before, now) in [(1, 2), (2, 5), (5, 2), (3, 1)] {
            let mut places: Vec<ShardSlot> = Vec::new();
            places.extend((0..before).map(|index| place(&format!("a{index}"), 1, (index, before), Closing)));
            places.extend((0..now).map(|index| place(&format!("b{index}"), 2, (index, now), Open)));
            places.push(place("old", 0, (0, 1), Closed));
            let division = ShardLayout { places };
            let mut all = slots(division.served_by(None));
            assert_eq!(all.len() as u32, before + now);
            let mut shared: Vec<&str> = (0..now).flat_map(|shard| slots(division.served_by(Some(shard)))).collect();
            shared.sort_unstable();
            all.sort_unstable();
            assert_eq!(shared, all, "{before} to {now}");
            assert!(division.served_by(Some(now)).is_empty());
        }
    }
}
