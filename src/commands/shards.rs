//! Lists the shards for a command that works on one slot at a time. `--shard` restricts the list to one shard.

use crate::config::Config;
use crate::postgres::{Client, Connector, QueryError};
use crate::store::shard_layout::{self, ShardState};

/// Returns the settings of each open or closing shard. It returns the outbox's own settings if the outbox is not
/// sharded, or if Postgres is unavailable, in which case the command reports the error later.
pub async fn each(config: &Config) -> Vec<Config> {
    let shards = async {
        let session = Connector::new(&config.postgres).ok()?.sql("walpost").await.ok()?;
        of(&session, config).await.ok()
    };
    shards.await.unwrap_or_else(|| vec![config.clone()])
}

/// Does the same as [`each`] over an open session.
pub async fn of(client: &Client, config: &Config) -> Result<Vec<Config>, QueryError> {
    let layout = shard_layout::read(client, &config.postgres.slot).await?;
    if !layout.is_divided() {
        return Ok(vec![config.clone()]);
    }
    let used = layout.places.iter().filter(|shard| matches!(shard.state, ShardState::Open | ShardState::Closing));
    let selected = used.filter(|shard| config.shard.is_none_or(|only| shard.index == only));
    Ok(selected.map(|shard| shard.config(config)).collect())
}
