//! Commands that speak of one slot, where an outbox is divided among several: they take each in turn, or the one that `--shard`
//! names.

use crate::catalog;
use crate::config::Config;
use crate::postgres::{Client, Connector};
use crate::store::division::{self, Division, ShardState};

/// The settings of each shard that is in use or on its way out. Those of the outbox itself where it is not divided, and where
/// Postgres cannot be asked: the command then says why.
pub async fn each(config: &Config) -> Vec<Config> {
    let asked = async {
        let session = Connector::new(&config.postgres).ok()?.sql("walpost").await.ok()?;
        of(&session, config).await.ok()
    };
    asked.await.unwrap_or_else(|| vec![config.clone()])
}

/// The same over a session that is open.
pub async fn of(client: &Client, config: &Config) -> Result<Vec<Config>, catalog::CatalogError> {
    let division = division::read(client, &config.postgres.slot).await?;
    Ok(configs(&division, config))
}

fn configs(division: &Division, config: &Config) -> Vec<Config> {
    if !division.is_divided() {
        return vec![config.clone()];
    }
    let used = division.places.iter().filter(|place| matches!(place.state, ShardState::Open | ShardState::Closing));
    let wanted = used.filter(|place| config.shard.is_none_or(|shard| place.index == shard));
    wanted.map(|place| place.config(config)).collect()
}
