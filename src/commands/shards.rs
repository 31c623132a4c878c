//! On a sharded outbox, a command that works on one slot takes each shard in turn, or the one that `--shard` names.

use crate::config::Config;
use crate::postgres::{Client, Connector, QueryError};
use crate::store::shard_layout::{self, ShardState};

/// The settings of each open or closing shard. Those of the outbox itself if it is not sharded, or if Postgres cannot be asked:
/// the command then reports why.
pub async fn each(config: &Config) -> Vec<Config> {
    let shards = async {
        let session = Connector::new(&config.postgres).ok()?.sql("walpost").await.ok()?;
        of(&session, config).await.ok()
    };
    shards.await.unwrap_or_else(|| vec![config.clone()])
}

/// The same over an open session.
pub async fn of(client: &Client, config: &Config) -> Result<Vec<Config>, QueryError> {
    let division = shard_layout::read(client, &config.postgres.slot).await?;
    if !division.is_divided() {
        return Ok(vec![config.clone()]);
    }
    let used = division.places.iter().filter(|shard| matches!(shard.state, ShardState::Open | ShardState::Closing));
    let selected = used.filter(|shard| config.shard.is_none_or(|only| shard.index == only));
    Ok(selected.map(|shard| shard.config(config)).collect())
}
