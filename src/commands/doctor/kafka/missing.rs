//! Reports topics that do not exist, and who would create them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::commands::doctor::CheckResult;
use crate::config::{Settings, TopicsCreate};
use crate::units::{counted, list_first};

const NAME: &str = "kafka.topics";
const NAMED_MAX: usize = 10;

/// Names the topics of recent rows that are not among the `existing` ones.
pub(super) fn of_rows(settings: &Settings, existing: &[Arc<str>], in_use: &BTreeSet<Arc<str>>) -> Option<CheckResult> {
    let missing = Vec::from_iter(in_use.iter().filter(|topic| !existing.contains(topic)).map(|topic| &**topic));
    if missing.is_empty() {
        return None;
    }
    let named = list_first(missing.iter(), NAMED_MAX);
    let saw = format!("topics of recent rows do not exist, or are hidden by the ACLs: {named}");
    Some(check(settings, saw))
}

/// `saw` says which topics are missing.
pub(super) fn check(settings: &Settings, saw: String) -> CheckResult {
    match settings.topics.create {
        TopicsCreate::Create { partitions, replication } => {
            let partitions = counted(partitions.into(), "partition");
            CheckResult::ok(
                NAME,
                format!("{saw}; walpost creates each with {partitions} and replication {replication}"),
            )
        }
        TopicsCreate::Broker => CheckResult::warn(
            NAME,
            saw,
            "the broker creates a missing topic with its defaults if auto.create.topics.enable allows it; otherwise, \
             the topic's rows are blocked",
            "create the topics, or let walpost create them: topics.create = { partitions = 6, replication = 3 }",
        ),
        TopicsCreate::Never => CheckResult::warn(
            NAME,
            saw,
            "a row for a missing topic is blocked until the topic is created",
            "create the topics; if a name is mistyped, `walpost parked list` shows how to correct its events",
        ),
    }
}
