//! `setup --accept-partitions` lets the keys of a topic move to the partitions that were added to it. It takes no other
//! step of the setup, so it needs only the relay's privileges.

use std::io::Write as _;

use super::APPLICATION_NAME;
use crate::commands::Console;
use crate::config::Settings;
use crate::connect;
use crate::database::encoding::Schema;
use crate::database::state::topics;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::used_topics::some_of;

/// The options that ask for other steps.
pub(super) const OTHER_STEPS: [&str; 11] = [
    "print",
    "print_schema",
    "create_table",
    "grants",
    "all_columns",
    "adopt",
    "adopt_parked",
    "accept_gap",
    "failover",
    "install",
    "shards",
];

/// Without a name, this concerns all topics of the outbox.
pub(super) async fn accept(settings: &Settings, named: &[String], out: &mut Console<'_>) -> Fallible {
    let (_, session) = connect::postgres(settings, APPLICATION_NAME).await?;
    Schema::read(&session).await?.require_usable()?;
    let outbox_name = settings.postgres.outbox_name();
    let used = Vec::from_iter(topics::read(&session, outbox_name).await?.into_keys().map(|name| name.to_string()));
    if used.is_empty() {
        let reason = format!("slot {outbox_name} has not published to any topic");
        return Err(Failure::new(FailureKind::Usage, reason, "if the relay has another slot, name it with --slot"));
    }
    if let Some(unknown) = named.iter().find(|name| !used.contains(name)) {
        let reason = format!("slot {outbox_name} has not published to the topic {unknown:?}");
        return Err(Failure::new(
            FailureKind::Usage,
            reason,
            format!("name one of its topics: {}", some_of(used.iter())),
        ));
    }
    let accepted = if named.is_empty() { &used } else { named };
    topics::accept_partitions(&session, outbox_name, &Vec::from_iter(accepted.iter().map(String::as_str))).await?;
    Ok(writeln!(
        out,
        "the keys of {} will be hashed over all partitions, as soon as the relay has noticed this",
        some_of(accepted.iter())
    )?)
}
