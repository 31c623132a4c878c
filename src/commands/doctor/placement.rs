//! Reports whether walpost continues the existing topics as the previous producer has written them.

use super::Check;
use crate::commands::connect;
use crate::config::Config;
use crate::kafka::sample::TopicSample;
use crate::relay::continuity::{self, Finding, Severity, compare};
use crate::store::definition;

const WHY: &str = "consumers may notice that the producer has changed";

/// Checks the partitions of a topic that only its name connects with the outbox. None if the sample is too small.
pub(super) fn check(config: &Config, topic: &str, sample: &TopicSample) -> Option<Check> {
    compare::placement(config, topic, sample).map(Check::from)
}

/// Checks the topics that the rows of the tables go to. Other checks report a database that cannot be reached.
pub(super) async fn of_rows(config: &Config) -> Vec<Check> {
    let Ok((_, session)) = connect::postgres(config, "walpost doctor").await else { return Vec::new() };
    let Ok(config) = definition::apply(&session, config).await else { return Vec::new() };
    continuity::check_tables(&session, &config).await.into_iter().map(Check::from).collect()
}

/// Whether `check` comes from a topic's name alone, and `of_rows` has a result for the same topic.
pub(super) fn is_superseded(check: &Check, of_rows: &[Check]) -> bool {
    let topic = |check: &Check| check.saw.split_once(": ").map(|(topic, _)| topic.to_owned());
    let is_about_keys = |check: &&Check| ["kafka.partitioner", "kafka.key"].contains(&check.name);
    is_about_keys(&check) && of_rows.iter().filter(is_about_keys).any(|other| topic(other) == topic(check))
}

impl From<Finding> for Check {
    fn from(Finding { check, severity, diagnosis }: Finding) -> Check {
        match severity {
            Severity::Match => Check::ok(check, diagnosis.reason),
            Severity::Unchecked => Check::skip(check, diagnosis.reason),
            Severity::Differs => Check::warn(check, diagnosis.reason, WHY, diagnosis.remedy),
            Severity::KeysMove => Check::fail(check, diagnosis.reason, WHY, diagnosis.remedy),
        }
    }
}
