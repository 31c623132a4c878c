//! Reports the slot's lag and retained WAL while the relay waits for Kafka at startup. No session exists yet, but the
//! slot of an earlier run is retaining WAL, and the alerts about WAL depend on these metrics.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::start::SetupHook;
use crate::config::Settings;
use crate::database::catalog::slot::{self, SlotFacts};
use crate::database::state::shard_layout;
use crate::postgres::{Connector, ErrorKind};
use crate::relay::control;
use crate::status::{ConnectionStatus, Target, Telemetry};
use crate::stream::session;

/// The pause before each query. Kafka normally responds sooner, so a normal start runs no query.
const PAUSE: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(250);
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Updates the slot's status and metrics until the future is dropped.
pub(super) async fn run(connector: &Connector, settings: &Settings, telemetry: &Telemetry) -> Infallible {
    loop {
        sleep(PAUSE).await;
        let slot = timeout(QUERY_TIMEOUT, read(connector, settings)).await.ok().flatten();
        if slot.is_some() {
            telemetry.connected(Target::Postgres, ConnectionStatus::connected());
        } else {
            telemetry.connected(Target::Postgres, ConnectionStatus { connected: None, error: None });
        }
        session::show_slot(telemetry, slot.as_ref());
    }
}

/// Reads the slot. If the outbox is sharded, it returns an invalidated slot, or else the one that retains the most WAL.
/// Errors are not reported here, because the relay reports them when it starts its first session.
async fn read(connector: &Connector, settings: &Settings) -> Option<SlotFacts> {
    let client = connector.sql(control::APPLICATION_NAME).await.ok()?;
    let outbox = &settings.postgres.slot;
    let mut slots = Vec::from_iter(slot::facts(&client, outbox).await.ok()?);
    for shard in shard_layout::read(&client, outbox).await.into_iter().flat_map(|layout| layout.places) {
        slots.extend(slot::facts(&client, &shard.slot).await.ok()?);
    }
    slots.into_iter().max_by_key(|slot| (slot.lost().is_some(), slot.retained_bytes()))
}

/// Lets the hook look at the database as soon as it responds, because a migration may finish before Kafka has started.
pub(super) async fn look_for_tables(connector: &Connector, mut hook: Option<&mut Box<dyn SetupHook>>) -> Infallible {
    while let Some(hook) = &mut hook {
        sleep(LOOK_EVERY).await;
        match connector.sql(control::APPLICATION_NAME).await.map_err(|error| error.kind()) {
            Ok(session) => hook.look(Some(&session)).await,
            Err(ErrorKind::NoDatabase) => hook.look(None).await,
            Err(ErrorKind::Unreachable | ErrorKind::ShuttingDown) => continue,
            Err(_) => {}
        }
        break;
    }
    std::future::pending().await
}
