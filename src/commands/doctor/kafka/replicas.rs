//! Reports the topics that have a single replica in a cluster of several brokers.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::access::SAMPLE;
use crate::commands::doctor::{CheckResult, CheckSeverity};
use crate::config::{OnPoison, Settings, TopicsCreate};
use crate::database::state::topics;
use crate::features::used_topics;
use crate::kafka::refusal::ALLOW_SINGLE_REPLICA;

const NAME: &str = "kafka.replicas";
const WHY: &str = "the failure of one disk would lose acknowledged records, so walpost publishes to such a topic only \
                   if it has done so before, and the events for any other wait";

/// The topics that are known to receive records.
pub(crate) struct UsedTopics {
    pub of_recent_rows: BTreeSet<Arc<str>>,
    /// The topics to which a relay has published. Their rows may have been deleted.
    pub noted: topics::UsedTopics,
}

impl UsedTopics {
    fn contains(&self, topic: &str) -> bool {
        self.of_recent_rows.contains(topic) || self.noted.contains_key(topic)
    }

    /// Returns the `topics` without those that belong to other services. These are the topics outside `topics.prefix`.
    /// Without a prefix, all services share the default template, so only its use makes such a topic this outbox's own.
    pub(super) fn among(&self, settings: &Settings, topics: &[Arc<str>]) -> Vec<Arc<str>> {
        let prefix = &settings.topics.prefix;
        let default_template = Settings::default().main.topic;
        // Before the first row, any topic of the template may have been created for this outbox.
        let knows_topics = !self.of_recent_rows.is_empty() || !self.noted.is_empty();
        let is_shared = prefix.is_empty() && settings.main.topic == default_template && knows_topics;
        let is_of_a_neighbor = |topic: &str| is_shared && fits(&default_template, topic) && !self.contains(topic);
        topics.iter().filter(|topic| topic.starts_with(prefix) && !is_of_a_neighbor(topic)).cloned().collect()
    }
}

/// Returns those of the `topics` to which the outbox may publish.
pub(super) fn of_outbox(settings: &Settings, used: &UsedTopics, topics: &[Arc<str>]) -> Vec<Arc<str>> {
    let tables = [&settings.main].into_iter().chain(settings.sections.iter());
    let templates = Vec::from_iter(tables.map(|table| settings.topics.prefixed(&table.topic)));
    let is_ours = |topic: &&Arc<str>| {
        let takes_dead_letters =
            settings.on_poison == OnPoison::DeadLetter && ***topic == *settings.dead_letter_topic();
        used.contains(topic) || takes_dead_letters || templates.iter().any(|template| fits(template, topic))
    };
    topics.iter().filter(is_ours).cloned().collect()
}

/// A template that consists only of columns says nothing about its topics.
fn fits(template: &str, topic: &str) -> bool {
    let (Some((prefix, _)), Some((_, suffix))) = (template.split_once('{'), template.rsplit_once('}')) else {
        return topic == template;
    };
    let has_text = !prefix.is_empty() || !suffix.is_empty();
    has_text && topic.starts_with(prefix) && topic.ends_with(suffix)
}

/// `single` has the outbox's topics with a single replica. `requires_replicas` asks the cluster about a topic.
pub(super) fn checks(
    settings: &Settings,
    single: &[Arc<str>],
    requires_replicas: impl Fn(&str) -> bool,
) -> Vec<CheckResult> {
    let mut checks = Vec::new();
    if let Some(problem) = used_topics::single_replica(single)
        && single.first().is_some_and(|topic| requires_replicas(topic))
    {
        checks.push(CheckResult::of(CheckSeverity::Fail, NAME, WHY, problem));
    }
    let prefix = settings.topics.prefixed(settings.main.topic.split('{').next().unwrap_or_default());
    let creates_single = matches!(settings.topics.create, TopicsCreate::Create { replication: 1, .. });
    if creates_single && requires_replicas(&format!("{prefix}{SAMPLE}")) {
        checks.push(CheckResult::fail(
            NAME,
            "the cluster has several brokers, but topics.create gives new topics a single replica",
            WHY,
            format!("raise the replication in topics.create, or {ALLOW_SINGLE_REPLICA}"),
        ));
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TableSettings;

    #[test]
    fn every_topic_that_can_receive_records_is_checked_and_no_other() {
        let mut settings = Settings { on_poison: OnPoison::DeadLetter, ..Settings::default() };
        settings.dead_letter.topic = "dead".into();
        let section = |topic: &str| TableSettings { topic: topic.to_owned(), ..settings.main.clone() };
        settings.sections = [section("{region}.refunds"), section("invoices"), section("{topic}")].into();
        let used = UsedTopics {
            of_recent_rows: ["recent".into()].into(),
            noted: [("earlier".into(), Default::default())].into(),
        };
        let ours = ["outbox.event.order", "eu.refunds", "invoices", "dead", "recent", "earlier"].map(Arc::from);
        let others = ["invoices.old", "payments", "__consumer_offsets"].map(Arc::from);
        assert_eq!(of_outbox(&settings, &used, &[&ours[..], &others].concat()), ours);
    }
}
