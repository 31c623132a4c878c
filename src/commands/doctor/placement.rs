//! Checks that walpost's records match those that the previous producer wrote to the existing topics.

use super::CheckResult;
use super::report::CheckedObject;
use crate::config::{OnMovedKeys, Settings};
use crate::connect;
use crate::database::state::definition;
use crate::features::predecessor::continuity::{self, MismatchSeverity, TopicFinding, compare};
use crate::kafka::reading::sample::TopicSample;

const WHY: &str = "consumers may notice that the producer has changed";

/// Checks the partitioning of a topic whose name matches the template. Returns `None` if the sample is too small.
pub(super) fn check(settings: &Settings, topic: &str, sample: &TopicSample) -> Option<CheckResult> {
    compare::placement(settings, topic, sample).map(|finding| result(settings, finding))
}

/// Checks the topics of the rows that are in the tables. Other checks report an unreachable database.
pub(super) async fn of_rows(settings: &Settings) -> Vec<CheckResult> {
    let Ok((_, session)) = connect::postgres(settings, "walpost doctor").await else { return Vec::new() };
    let Ok(outbox) = definition::apply(&session, settings).await else { return Vec::new() };
    continuity::check_tables(&session, &outbox).await.into_iter().map(|finding| result(&outbox, finding)).collect()
}

/// Returns whether `check` is based only on a topic's name, and `of_rows` has a result for the same topic.
pub(super) fn is_superseded(check: &CheckResult, of_rows: &[CheckResult]) -> bool {
    let is_about_keys = |check: &&CheckResult| ["kafka.partitioner", "kafka.key"].contains(&check.name);
    is_about_keys(&check)
        && of_rows.iter().filter(is_about_keys).any(|other| other.layout.object == check.layout.object)
}

/// A check fails only if the finding would also stop the relay.
fn result(settings: &Settings, TopicFinding { check, topic, severity, diagnosis }: TopicFinding) -> CheckResult {
    let result = match severity {
        MismatchSeverity::Match => CheckResult::ok(check, diagnosis.reason),
        MismatchSeverity::Unchecked => CheckResult::skip(check, diagnosis.reason),
        MismatchSeverity::KeysMove if settings.route.on_moved_keys == OnMovedKeys::Stop => {
            CheckResult::fail(check, diagnosis.reason, WHY, diagnosis.remedy)
        }
        MismatchSeverity::Differs | MismatchSeverity::KeysMove => {
            CheckResult::warn(check, diagnosis.reason, WHY, diagnosis.remedy)
        }
    };
    result.about(CheckedObject::Topic(topic))
}
