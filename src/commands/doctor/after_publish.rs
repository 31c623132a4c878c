//! Whether published rows can be marked or deleted, where the settings ask for it: a relay would only say so in its log.

use super::Check;
use crate::commands::prune;
use crate::config::Config;
use crate::diagnosis::ErrorText as _;
use crate::postgres::Session;
use crate::table::cleanup::{Cleaner, CleanupMode};

const NAME: &str = "after_publish";

/// The check, where there is something to check.
pub(super) async fn check(session: &Session, config: &Config) -> Option<Check> {
    let modes = CleanupMode::asked_for(config);
    if modes.is_empty() {
        return None;
    }
    Some(match check_modes(session, config, &modes).await {
        Ok(table) => Check::ok(NAME, format!("published rows of {table} can be marked or deleted as the settings ask")),
        Err(saw) => Check::fail(
            NAME,
            saw,
            "rows that are in Kafka stay as they are, so unmarked rows pile up",
            "fix what it names; rights: walpost setup --grants ROLE, as the owner and with the same settings",
        ),
    })
}

/// The table, or what is in the way.
async fn check_modes(session: &Session, config: &Config, modes: &[CleanupMode]) -> Result<String, String> {
    let outbox = prune::find(session, config).await.map_err(|error| error.text())?;
    let table = outbox.table.sql();
    for mode in modes {
        let cleaner = Cleaner::new(&outbox, *mode).map_err(|error| error.to_string())?;
        if !cleaner.is_permitted(session).await.map_err(|error| error.text())? {
            return Err(format!("the role may not {} {table}", mode.verb()));
        }
    }
    Ok(table)
}
