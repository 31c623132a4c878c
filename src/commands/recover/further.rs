//! Further tables of the relay: what they have at risk is published in the same transaction as the rows of the first one.

use super::plan::{Found, Plan, Rows};
use super::{RecoverError, RecoverOptions};
use crate::catalog::fingerprint;
use crate::config::Config;
use crate::postgres::Client;
use crate::table::recovery::{self, AtRisk, Storage};

pub(super) struct Further {
    pub config: Config,
    pub found: Found,
    pub rows: Rows,
    pub storage: Storage,
}

/// Looks at each of them.
pub(super) async fn look(
    client: &Client,
    config: &Config,
    options: &RecoverOptions,
    plan: &Plan,
) -> Result<Vec<Further>, RecoverError> {
    let mut all = Vec::new();
    for config in &config.further {
        let found = Found::look(client, config).await?;
        if plan.at_risk != AtRisk::All && !fingerprint::names(&plan.record.fingerprint, found.table.oid) {
            let table = found.table.sql();
            return Err(RecoverError::Refused {
                reason: format!("{table} is not the table that was recorded, so the ages of its rows say nothing"),
                remedy: "`walpost recover --all-rows` publishes every row of all tables; or heal without it (take its section \
                         out of the settings), and add it afterwards"
                    .to_owned(),
            });
        }
        let rows = found.rows(config, options, plan.at_risk)?;
        let storage = recovery::storage(client, found.table.oid).await?;
        all.push(Further { config: config.clone(), found, rows, storage });
    }
    Ok(all)
}
