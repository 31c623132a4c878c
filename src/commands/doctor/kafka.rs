//! Checks that the brokers respond, and that the topics accept records and store them durably.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::commands::doctor::{CheckResult, CheckSeverity, ServerCheckResults};
use crate::config::{ProducerKind, Settings, TopicsCreate};
use crate::features::used_topics;
use crate::kafka::admin::client::AdminClient;
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::admin::description::TopicAccess;
use crate::kafka::direct;
use crate::kafka::metadata::TopicInfo;
use crate::kafka::reading::sample::{SampleSize, TopicSample, TopicSampler};
use crate::kafka::refusal::{TopicProblem, is_missing};
use crate::units::counted;

mod access;
mod election;
mod missing;
mod replicas;

use access::TopicPattern;
pub(super) use replicas::UsedTopics;

/// At most this many topics are checked.
const TOPICS_MAX: usize = 20;
/// One producer writes to all topics, so a few of them show how it assigns keys to partitions.
const READ_MAX: usize = 3;

/// Runs the Kafka checks on a separate thread, because each request blocks.
pub(super) async fn look(settings: &Settings, used: UsedTopics) -> ServerCheckResults {
    let settings = settings.clone();
    let looked = tokio::task::spawn_blocking(move || check_cluster(&settings, &used)).await;
    looked.unwrap_or_else(|error| {
        vec![CheckResult::skip("kafka.reach", format!("the Kafka checks were aborted: {error}"))].into()
    })
}

fn check_cluster(settings: &Settings, used: &UsedTopics) -> ServerCheckResults {
    let brokers = settings.kafka.brokers.as_deref().unwrap_or_default();
    let admin = match AdminClient::alone(settings) {
        Ok(admin) => admin,
        Err(refused) => {
            let why = "no record can be published";
            return vec![CheckResult::fail("kafka.settings", refused.to_string(), why, "fix kafka.properties")].into();
        }
    };
    let cluster = match AdminClient::overview(settings) {
        Ok(cluster) => cluster,
        Err(error) => {
            admin.close_in_background();
            let why = "Postgres retains the rows and their WAL until a broker responds";
            let check = match error.remedy.is_empty() {
                true => CheckResult::fail(
                    "kafka.reach",
                    format!("no broker at {brokers} responds: {}", error.reason),
                    why,
                    "start the brokers, or correct kafka.brokers (--brokers); set security.protocol, sasl.* and ssl.* \
                     with --kafka name=value or in [kafka.properties]",
                ),
                false => CheckResult::fail("kafka.reach", error.reason, why, error.remedy),
            };
            return vec![check, CheckResult::skip("kafka.topics", "no broker responds")].into();
        }
    };
    let mut checks = vec![CheckResult::ok(
        "kafka.reach",
        format!("{}, cluster {}", counted(cluster.identity.brokers as u64, "broker"), cluster.identity.id),
    )];
    if !cluster.unreachable.is_empty() {
        checks.push(CheckResult::fail(
            "kafka.advertised",
            format!(
                "{brokers} responds, but advertises addresses that are unreachable from this host: {}",
                cluster.unreachable.join("; ")
            ),
            "each record is sent to the advertised address of its partition's leader, so rows for these brokers are \
             blocked",
            "correct advertised.listeners on these brokers, or make them reachable from this host",
        ));
    }
    if cluster.unreachable.is_empty() && settings.kafka.producer == ProducerKind::Direct {
        checks.push(direct_producer(settings));
    }
    if cluster.unreachable.len() < cluster.identity.brokers {
        let single = replicas::of_outbox(settings, used, &used.among(settings, &cluster.unreplicated));
        checks.extend(replicas::checks(settings, &single, |topic| admin.requires_replicas(topic)));
        if let Some(problem) = used_topics::added_partitions(&used_topics::grown(&used.noted, &cluster.partitions)) {
            let why = "the added partitions receive no keyed events, and other producers put the same keys elsewhere";
            checks.push(CheckResult::of(CheckSeverity::Warn, "kafka.partitions", why, problem));
        }
        checks.extend(topics(settings, &used.among(settings, &cluster.topics), &used.of_recent_rows, &admin));
    } else {
        // Each request would time out, and librdkafka would reconnect without a pause until then.
        checks.push(CheckResult::skip("kafka.topics", "no advertised address is reachable"));
    }
    // Some compatible brokers have no id.
    ServerCheckResults { checks, kafka_cluster_id: Some(cluster.identity.id).filter(|id| !id.is_empty()) }
}

fn direct_producer(settings: &Settings) -> CheckResult {
    const NAME: &str = "kafka.producer";
    const REMEDY: &str = "fix the cause that the error reports, or set kafka.producer to \"librdkafka\"";
    match direct::check_connections(settings) {
        Ok(brokers) => {
            CheckResult::ok(NAME, format!("the direct producer connects to {}", counted(brokers as u64, "broker")))
        }
        Err(error) => CheckResult::fail(
            NAME,
            format!("the direct producer cannot connect: {}", error.reason),
            "rows for the partitions of that broker are blocked",
            if error.remedy.is_empty() { REMEDY } else { error.remedy.as_str() },
        ),
    }
}

/// Checks that the brokers belong to the cluster in the checkpoint. Returns `None` if either cluster is unknown.
pub(crate) fn same_cluster(
    slot: &str,
    postgres: &ServerCheckResults,
    kafka: &ServerCheckResults,
) -> Option<CheckResult> {
    let recorded = postgres.kafka_cluster_id.as_ref()?;
    let answering = kafka.kafka_cluster_id.as_ref()?;
    let name = "kafka.cluster";
    if recorded == answering {
        return Some(CheckResult::ok(name, format!("the slot {slot} publishes to this cluster")));
    }
    Some(CheckResult::fail(
        name,
        format!(
            "the slot {slot} publishes to Kafka cluster {recorded}, but these brokers belong to cluster {answering}"
        ),
        "the earlier records are in the other cluster, so `walpost run` refuses to continue",
        "correct kafka.brokers (--brokers), or run `walpost setup --adopt` if the old cluster is retired",
    ))
}

/// The requests that the topic checks make. Tests provide their own implementation.
trait TopicCheckKafkaCalls {
    fn describe(&self, topic: &str) -> Result<TopicInfo, TopicProblem>;
    /// Returns recent records, or an empty sample if the topic cannot be read.
    fn sample(&self, settings: &Settings, topic: &str) -> TopicSample;
    fn access(&self, topic: &str) -> TopicAccess;
    fn defaults_to_unclean_election(&self) -> bool;
    fn validate_creation(&self, topic: &str, shape: TopicsCreate) -> Result<(), TopicProblem>;
}

impl TopicCheckKafkaCalls for AdminClient {
    fn describe(&self, topic: &str) -> Result<TopicInfo, TopicProblem> {
        AdminClient::describe(self, topic)
    }

    fn sample(&self, settings: &Settings, topic: &str) -> TopicSample {
        TopicSampler::default().read(settings, topic, SampleSize::SMALL).unwrap_or_default()
    }

    fn access(&self, topic: &str) -> TopicAccess {
        AdminClient::access(self, topic)
    }

    fn defaults_to_unclean_election(&self) -> bool {
        AdminClient::defaults_to_unclean_election(self)
    }

    fn validate_creation(&self, topic: &str, shape: TopicsCreate) -> Result<(), TopicProblem> {
        AdminClient::validate_creation(self, topic, shape)
    }
}

fn topics(
    settings: &Settings,
    existing: &[Arc<str>],
    in_use: &BTreeSet<Arc<str>>,
    brokers: &impl TopicCheckKafkaCalls,
) -> Vec<CheckResult> {
    let (configured, of_rows) = (settings.topics.prefixed(&settings.main.topic), settings.topics.prefixed("{topic}"));
    let mut template = configured.as_str();
    let mut prefix = template.split_once('{').map_or(template, |(before, _)| before);
    if !in_use.is_empty() && !in_use.iter().any(|topic| topic.starts_with(prefix)) {
        // The rows name their topics, so those of the template are somebody else's.
        (template, prefix) = (&of_rows, &settings.topics.prefix);
    }
    let names = TopicPattern { prefix, is_literal: prefix.len() == template.len() };
    let fits = |topic: &&Arc<str>| {
        if names.is_literal { &***topic == prefix } else { topic.starts_with(prefix) && !prefix.is_empty() }
    };
    let mut ours: Vec<&Arc<str>> = existing.iter().filter(|topic| fits(topic) || in_use.contains(*topic)).collect();
    ours.sort_by_key(|topic| !in_use.contains(*topic));
    let future = if names.is_literal { prefix.to_owned() } else { format!("{prefix}{}", access::SAMPLE) };
    let may_be_created = settings.topics.create != TopicsCreate::Never && (!names.is_literal || ours.is_empty());
    let obstacle = || brokers.validate_creation(&future, settings.topics.create).err();
    let uncreated = || access::to_create(settings, &names, &obstacle()?).filter(|_| may_be_created);
    let has_future_topics = !names.is_literal || ours.is_empty();
    let future_election = || {
        has_future_topics.then(|| election::of_future_topics(settings, || brokers.defaults_to_unclean_election()))?
    };
    if ours.is_empty() {
        if let Some(check) = access::of_none(settings, &names, brokers.access(&future)).or_else(uncreated) {
            return vec![check];
        }
        let check = missing::of_rows(settings, existing, in_use).unwrap_or_else(|| {
            let saw = match prefix {
                "" => format!("the topics of {template} depend only on the rows, so they cannot be checked"),
                _ => format!("no topic that walpost's principal can see matches {template} yet"),
            };
            missing::check(settings, saw)
        });
        return [check].into_iter().chain(future_election()).collect();
    }
    let mut checks = Vec::from_iter(missing::of_rows(settings, existing, in_use));
    for (index, topic) in ours.iter().take(TOPICS_MAX).enumerate() {
        match brokers.describe(topic) {
            Ok(info) => {
                checks.push(topic_check(topic, &info, settings));
                checks.extend(election::of_topic(settings, topic, &info));
                if index < READ_MAX {
                    checks.extend(super::placement::check(settings, topic, &brokers.sample(settings, topic)));
                }
            }
            Err(problem) if is_missing(problem.code) => {
                checks.push(CheckResult::skip("kafka.topic", format!("{topic} is being created or deleted")));
            }
            Err(problem) => checks.push(CheckResult::fail(
                "kafka.topic",
                format!("{topic}: {}", problem.text),
                "the topic's rows are blocked, and eventually block all later rows",
                format!(
                    "make sure that all partitions of {topic} have a leader (kafka-topics.sh --describe --topic \
                     {topic})"
                ),
            )),
        }
    }
    let seen: Vec<(Arc<str>, TopicAccess)> =
        ours.iter().take(TOPICS_MAX).map(|topic| ((*topic).clone(), brokers.access(topic))).collect();
    checks.extend(access::of_topics(settings, &names, &seen));
    checks.extend(uncreated());
    checks.extend(future_election());
    if ours.len() > TOPICS_MAX {
        let rest = counted((ours.len() - TOPICS_MAX) as u64, "more topic");
        checks.push(CheckResult::skip("kafka.topics", format!("{rest} matching {template}")));
    }
    checks
}

fn topic_check(topic: &str, info: &TopicInfo, settings: &Settings) -> CheckResult {
    let commands = AdminCommands::new(settings);
    let known = |number: Option<usize>| number.map_or_else(|| "unknown".to_owned(), |number| number.to_string());
    let saw = format!(
        "{topic}: {}, replication {}, min.insync.replicas {}, max.message.bytes {}",
        counted(info.partitions.into(), "partition"),
        known(Some(info.replication).filter(|replication| *replication > 0)),
        known(info.min_insync_replicas),
        known(info.max_message_bytes)
    );
    let (why, remedy) = match info.min_insync_replicas {
        // Event Hubs lists no replicas.
        _ if info.replication == 0 => return CheckResult::ok("kafka.topic", saw),
        Some(min) if min > info.replication => (
            "the topic has fewer replicas than min.insync.replicas, so brokers before Kafka 3.7 reject every record",
            format!(
                "raise the replication factor above {min} (kafka-reassign-partitions.sh), or run: {}",
                commands.set(topic, &format!("min.insync.replicas={}", info.replication.saturating_sub(1).max(1)))
            ),
        ),
        _ if info.replication == 1 && settings.topics.allow_single_replica => {
            return CheckResult::ok("kafka.topic", saw);
        }
        _ if info.replication == 1 => (
            "with a single replica, a disk failure loses acknowledged records",
            format!(
                "give {topic} a replication factor of 3 and min.insync.replicas=2 (kafka-reassign-partitions.sh, \
                 kafka-configs.sh)"
            ),
        ),
        Some(..2) => (
            "with min.insync.replicas=1, a record can be acknowledged while only one broker has it",
            commands.set(topic, "min.insync.replicas=2"),
        ),
        Some(min) if min == info.replication => (
            "min.insync.replicas equals the replication factor, so nothing can be published while one broker is down",
            format!("raise the replication factor of {topic} above its min.insync.replicas"),
        ),
        _ => return CheckResult::ok("kafka.topic", saw),
    };
    CheckResult::warn("kafka.topic", saw, why, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(replication: usize, least: Option<usize>) -> TopicInfo {
        TopicInfo {
            partitions: 6,
            key_partitions: 6,
            replication,
            max_message_bytes: Some(1_048_588),
            min_insync_replicas: least,
            unclean_election: false,
        }
    }

    /// The access that every topic reports.
    struct ScriptedTopicRequests {
        info: TopicInfo,
        access: TopicAccess,
        creates: Result<(), TopicProblem>,
    }

    impl TopicCheckKafkaCalls for ScriptedTopicRequests {
        fn describe(&self, _: &str) -> Result<TopicInfo, TopicProblem> {
            match self.access {
                TopicAccess::Missing => Err(TopicProblem::missing()),
                _ => Ok(self.info),
            }
        }

        fn sample(&self, _: &Settings, _: &str) -> TopicSample {
            TopicSample::default()
        }

        fn access(&self, _: &str) -> TopicAccess {
            self.access
        }

        fn defaults_to_unclean_election(&self) -> bool {
            self.info.unclean_election
        }

        fn validate_creation(&self, _: &str, _: TopicsCreate) -> Result<(), TopicProblem> {
            self.creates.clone()
        }
    }

    fn brokers(access: TopicAccess) -> ScriptedTopicRequests {
        ScriptedTopicRequests { info: info(3, Some(2)), access, creates: Ok(()) }
    }

    fn cluster(topics: &[&str]) -> Vec<Arc<str>> {
        topics.iter().map(|topic| (*topic).into()).collect()
    }

    #[test]
    fn a_topic_that_can_lose_acknowledged_records_causes_a_warning_with_a_remedy() {
        for weak in [info(1, Some(1)), info(1, Some(2)), info(3, Some(1)), info(2, Some(2))] {
            let check = topic_check("orders", &weak, &Settings::default());
            assert_eq!(check.outcome, CheckSeverity::Warn, "{weak:?}");
            assert!(check.remedy.contains("orders"), "{check:?}");
        }
        assert_eq!(topic_check("orders", &info(3, Some(2)), &Settings::default()).outcome, CheckSeverity::Ok);
        let unlisted = topic_check("orders", &info(0, Some(1)), &Settings::default());
        assert!(unlisted.outcome == CheckSeverity::Ok && unlisted.saw.contains("replication unknown"), "{unlisted:?}");
    }

    #[test]
    fn unclean_leader_election_causes_a_warning_for_existing_and_future_topics() {
        let unclean = TopicInfo { unclean_election: true, ..info(3, Some(2)) };
        let brokers = ScriptedTopicRequests { info: unclean, ..brokers(TopicAccess::Unknown) };
        let warnings = |settings: &Settings, existing: &[&str]| {
            let checks = topics(settings, &cluster(existing), &[].into(), &brokers).into_iter();
            checks.filter(|check| check.outcome == CheckSeverity::Warn && check.saw.contains("unclean")).count()
        };
        let mut settings = Settings::default();
        assert_eq!([warnings(&settings, &[]), warnings(&settings, &["outbox.event.order"])], [1, 2]);
        settings.topics.create = TopicsCreate::Create { partitions: 6, replication: 3 };
        assert_eq!([warnings(&settings, &[]), warnings(&settings, &["outbox.event.order"])], [0, 1]);
        settings.topics.config.insert("unclean.leader.election.enable".to_owned(), "true".to_owned());
        assert_eq!(warnings(&settings, &[]), 1);
    }

    #[test]
    fn only_topics_that_match_the_template_are_checked() {
        let settings = Settings::default();
        let there = cluster(&["outbox.event.order", "payments", "__consumer_offsets"]);
        let checks = topics(&settings, &there, &[].into(), &brokers(TopicAccess::Unknown));
        assert_eq!(checks.len(), 1);
        assert!(checks.iter().all(|check| check.saw.starts_with("outbox.event.order")), "{checks:?}");
    }

    #[test]
    fn the_topics_that_the_rows_name_are_checked_instead_of_those_of_the_template() {
        let there = cluster(&["outbox.event.other", "payments", "refunds"]);
        let checks = topics(&Settings::default(), &there, &["payments".into()].into(), &brokers(TopicAccess::Unknown));
        assert!(checks.len() == 1 && checks[0].saw.starts_with("payments: "), "{checks:?}");
    }

    #[test]
    fn a_missing_topic_that_a_row_names_is_reported_whether_or_not_others_exist() {
        let in_use = ["outbox.event.order".into(), "ordrs".into()].into();
        for there in [&["outbox.event.order"][..], &[]] {
            let checks = topics(&Settings::default(), &cluster(there), &in_use, &brokers(TopicAccess::Unknown));
            assert!(checks[0].outcome == CheckSeverity::Warn && checks[0].saw.contains("ordrs"), "{checks:?}");
            assert_eq!(checks[0].saw.contains("outbox.event.order"), there.is_empty(), "{checks:?}");
        }
    }

    #[test]
    fn a_topic_that_is_deleted_during_the_checks_is_skipped() {
        let listed = cluster(&["outbox.event.order"]);
        let checks = topics(&Settings::default(), &listed, &[].into(), &brokers(TopicAccess::Missing));
        assert_eq!(Vec::from_iter(checks.iter().map(|check| check.outcome)), [CheckSeverity::Skip]);
    }

    #[test]
    fn an_unauthorized_topic_is_not_reported_as_missing() {
        let mut settings = Settings::default();
        for template in ["orders", "orders.{aggregate_type}"] {
            settings.main.topic = template.into();
            let checks = topics(&settings, &cluster(&[]), &[].into(), &brokers(TopicAccess::Hidden));
            assert_eq!(checks.len(), 1, "{checks:?}");
            assert_eq!(checks[0].outcome, CheckSeverity::Fail);
            assert!(checks[0].remedy.contains("--operation Write"), "{checks:?}");
        }
    }

    #[test]
    fn a_cluster_that_differs_from_the_recorded_cluster_fails() {
        let findings = |id: Option<&str>| ServerCheckResults {
            kafka_cluster_id: id.map(str::to_owned),
            ..ServerCheckResults::default()
        };
        let outcome = |recorded, answering| {
            same_cluster("s", &findings(recorded), &findings(answering)).map(|check| check.outcome)
        };
        assert_eq!(outcome(Some("a"), Some("a")), Some(CheckSeverity::Ok));
        assert_eq!(outcome(Some("a"), Some("b")), Some(CheckSeverity::Fail));
        assert_eq!(outcome(None, Some("b")), None);
        assert_eq!(outcome(Some("a"), None), None);
    }

    #[test]
    fn the_check_of_a_missing_topic_reports_how_it_would_be_created() {
        let mut settings = Settings::default();
        let outcome = |settings: &Settings| {
            topics(settings, &cluster(&[]), &[].into(), &brokers(TopicAccess::Missing)).remove(0).outcome
        };
        assert_eq!(outcome(&settings), CheckSeverity::Warn);
        settings.topics.create = TopicsCreate::Create { partitions: 6, replication: 3 };
        assert_eq!(outcome(&settings), CheckSeverity::Ok);
    }
}
