//! Checks that no topic can elect a leader that lacks acknowledged records.

use crate::commands::doctor::CheckResult;
use crate::config::{Settings, TopicsCreate};
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::metadata::{TopicInfo, UNCLEAN_ELECTION};

const NAME: &str = "kafka.leader_election";
const WHY: &str = "if the in-sync replicas of a partition fail together, a replica that lacks acknowledged records becomes \
                   the leader, and those records are lost";

/// A topic reports the brokers' default unless it has its own value.
pub(crate) fn of_topic(settings: &Settings, topic: &str, info: &TopicInfo) -> Option<CheckResult> {
    let remedy = AdminCommands::new(settings).set(topic, &format!("{UNCLEAN_ELECTION}=false"));
    info.unclean_election.then(|| CheckResult::warn(NAME, format!("{topic}: {UNCLEAN_ELECTION} is true"), WHY, remedy))
}

/// Checks the topics that do not exist yet. `is_default` asks the brokers.
pub(crate) fn of_future_topics(settings: &Settings, is_default: impl FnOnce() -> bool) -> Option<CheckResult> {
    let (saw, remedy) = match settings.topics.create {
        TopicsCreate::Create { .. } => {
            settings.topics.config.get(UNCLEAN_ELECTION).filter(|value| value.trim().eq_ignore_ascii_case("true"))?;
            ("topics.config", "remove it from topics.config".to_owned())
        }
        TopicsCreate::Broker | TopicsCreate::Never => (
            is_default().then_some("the brokers' configuration")?,
            format!(
                "set {UNCLEAN_ELECTION}=false on the brokers or on each topic, or let walpost create the topics: \
                 topics.create = {{ partitions = 6, replication = 3 }}"
            ),
        ),
    };
    Some(CheckResult::warn(NAME, format!("{saw} sets {UNCLEAN_ELECTION} to true for new topics"), WHY, remedy))
}
