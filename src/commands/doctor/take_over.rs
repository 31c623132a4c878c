//! Checks that a takeover has finished, and that the replaced connectors have stayed stopped.

use super::{CheckResult, CheckSeverity};
use crate::features::predecessor::debezium::take_over::TakeOver;
use crate::postgres::{Client, QueryError};

pub(crate) async fn checks(client: &Client, take_over: &TakeOver) -> Result<Vec<CheckResult>, QueryError> {
    let why = "no relay can stream until the takeover has finished";
    let unfinished = take_over.unfinished().map(|it| CheckResult::of(CheckSeverity::Fail, "slot.take_over", why, it));
    let name = "slot.connector";
    let connectors = take_over.check_connectors(client).await?.into_iter().map(|(slot, restarted)| match restarted {
        Some(it) => CheckResult::of(CheckSeverity::Warn, name, "events may be published twice and out of order", it),
        None => CheckResult::ok(name, format!("the replaced connector's slot {slot} is unused, but retains WAL")),
    });
    Ok(unfinished.into_iter().chain(connectors).collect())
}
