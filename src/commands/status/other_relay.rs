//! Notices that the relay that has responded is not the configured one.

use tokio::time::timeout;

use super::SLOT_WITHIN;
use crate::config::Settings;
use crate::database::catalog::{self, slot};
use crate::database::state::shards::index_in_name;
use crate::failure::Fallible;
use crate::postgres::Connector;
use crate::status::client::StatusResponse;
use crate::status::{State, Status};

/// Returns a warning if the relay reads another slot or another database.
pub(super) async fn note(settings: &Settings, answer: &StatusResponse) -> Option<String> {
    let difference = match other_slot(settings, &answer.status) {
        Some(difference) => difference,
        None => other_database(settings, &answer.status).await?,
    };
    Some(format!("the relay at {} {difference}. Pass the address of the intended relay with --http.", answer.from))
}

fn other_slot(settings: &Settings, status: &Status) -> Option<String> {
    let slot = status.slot.name.as_ref().filter(|slot| !is_configured(settings, slot))?;
    Some(format!(
        "reads slot {slot:?} instead of the configured slot {:?} (postgres.slot, --slot), so this is the status of \
         another relay",
        settings.postgres.slot
    ))
}

/// Whether `slot` is the configured slot or one of its shards, whose names end with a generation and an index.
fn is_configured(settings: &Settings, slot: &str) -> bool {
    let index = index_in_name(&settings.postgres.slot, slot);
    slot == settings.postgres.slot || index.is_some_and(|index| settings.shard.is_none_or(|own| own == index))
}

/// A database can have several addresses, so Postgres is asked if they differ. A health check with the relay's own
/// settings therefore needs no connection.
async fn other_database(settings: &Settings, status: &Status) -> Option<String> {
    let has_variable = ["PGHOST", "PGDATABASE"].iter().any(|name| std::env::var_os(name).is_some());
    if settings.postgres.url.is_none() && !has_variable {
        return None;
    }
    let connector = Connector::new(&settings.postgres).ok()?;
    let (own, other) = (connector.place(), status.database.as_deref()?);
    if own == other || other.is_empty() {
        return None;
    }
    let conclusion = match timeout(SLOT_WITHIN, serves(&connector, status)).await {
        Ok(Ok(true)) => return None,
        Ok(Ok(false)) => "so this is the status of another relay",
        Ok(Err(_)) | Err(_) => "which could not be reached to compare the two",
    };
    Some(format!("reads the database {other} instead of the configured {own}, {conclusion}"))
}

/// Returns whether the relay serves the database of `connector`.
async fn serves(connector: &Connector, status: &Status) -> Fallible<bool> {
    let session = connector.sql("walpost status").await?;
    let identity = catalog::identity(&session).await?;
    if status.database_id.as_ref().is_some_and(|id| *id != identity.id()) {
        return Ok(false);
    }
    let (State::Streaming | State::Standby, Some(name)) = (status.state, &status.slot.name) else { return Ok(true) };
    // A copy of a server has the same id, but nothing reads its slot.
    let slot = slot::facts(&session, name).await?;
    Ok(slot.is_some_and(|slot| slot.active && slot.database == Some(identity.database)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_of_one_shard_matches_the_configured_slot() {
        let settings = Settings { shard: Some(1), ..Settings::default() };
        let slots = ["walpost", "walpost_3_1", "walpost_3_0", "walpost_eu_1", "walpost2_3_1"];
        assert_eq!(slots.map(|slot| is_configured(&settings, slot)), [true, true, false, false, false]);
    }
}
