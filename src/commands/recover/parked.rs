//! What is parked for the slot.

use super::RecoverError;
use super::plan::{Found, Plan};
use crate::catalog::setup_plan::ColumnsError;
use crate::config::Config;
use crate::message::router::Router;
use crate::names::TableName;
use crate::pgoutput::Relation;
use crate::postgres::Client;
use crate::relay::republish::Parked;
use crate::store::checkpoint;
use crate::store::parked::{self, ParkedError, ParkedStore};
use crate::store::parking::again;

/// Where rows are parked that cannot be sent.
pub(super) fn lot(config: &Config, found: &Found, plan: &Plan) -> ParkedStore {
    ParkedStore {
        slot: config.postgres.slot.clone(),
        system_identifier: found.identity.system_identifier.clone(),
        epoch: plan.record.epoch,
        holder: None,
    }
}

/// What is parked; None: nothing can be. Under `settings` rows that were parked as they are first get the place that these give them.
pub(super) async fn load(
    client: &Client,
    lot: &ParkedStore,
    settings: Option<&Config>,
) -> Result<Option<Parked>, RecoverError> {
    let version = checkpoint::schema_version(client).await?;
    if version.is_none_or(|version| version < parked::SINCE_VERSION) {
        return Ok(None);
    }
    let mut placing = settings
        .map(|config| Ok::<_, RecoverError>((config, Router::new(config).map_err(ColumnsError::from)?)))
        .transpose()?;
    let loaded = async {
        if let Some((config, router)) = &mut placing {
            let called = |was: &Relation| Some(TableName { schema: Some(was.schema.clone()), name: was.name.clone() });
            lot.place(client, &mut 0, |row| again::unit(row, config, router, called)).await?;
        }
        Ok(Parked { queues: lot.load(client).await?, message_ids: lot.message_ids(client).await? })
    };
    match loaded.await {
        Ok(parked) => Ok(Some(parked)),
        Err(error @ ParkedError::Failed { .. }) if error.sqlstate() == Some("42501") => {
            tracing::warn!(
                "the role may not use walpost.parked_messages (walpost setup --grants), so nothing can be parked"
            );
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}
