//! The settings with which the relays of a seed run.

use walpost::config::{OnNullPayload, OnPoison, OnRouteError, Secret, Settings};

use super::NAME;
use crate::plan::SeedPlan;

pub fn of(plan: &SeedPlan, on_poison: OnPoison) -> Settings {
    let mut settings = Settings { name: NAME.to_owned(), ..Settings::default() };
    settings.window.messages = plan.window_messages;
    settings.window.bytes = plan.window_bytes;
    settings.shutdown.timeout = plan.shutdown_timeout;
    settings.on_poison = on_poison;
    settings.on_route_error = if plan.parks_routes { OnRouteError::Park } else { OnRouteError::Wait };
    settings.parked.max_rows = plan.parked_most;
    settings.auto_recover = plan.failover.auto_recover;
    settings.postgres.wait_until_visible = plan.failover.wait_until_visible;
    settings.read_back = plan.read_back;
    settings.kafka.producer = plan.producer;
    settings.main.on_null_payload = OnNullPayload::Skip;
    settings.kafka.properties.insert("batch.size".to_owned(), Secret::new(plan.batch_bytes.to_string()));
    settings
}
