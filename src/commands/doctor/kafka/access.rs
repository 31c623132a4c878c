//! Checks the ACLs of walpost's principal on its topics. Without this check, a missing ACL would appear only when it is
//! needed: at the first row, after a crash, or for a new topic.

use std::sync::Arc;

use crate::commands::doctor::{CheckResult, CheckSeverity};
use crate::config::{Settings, TopicsCreate};
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::admin::description::{TopicAccess, TopicPermissions};
use crate::kafka::refusal::{TopicProblem, is_denied};

const NAME: &str = "kafka.rights";
/// The name that stands for a future topic in requests. This topic is never created.
pub(crate) const SAMPLE: &str = "walpost-doctor";

/// An ACL that walpost needs on its topics, with the consequence of lacking it.
struct RequiredAcl {
    operation: &'static str,
    has: fn(&TopicPermissions) -> bool,
    outcome: CheckSeverity,
    why: &'static str,
}

const REQUIRED_ACLS: [RequiredAcl; 3] = [
    RequiredAcl {
        operation: "Write",
        has: |rights| rights.write,
        outcome: CheckSeverity::Fail,
        why: "the rows for these topics cannot be published",
    },
    RequiredAcl {
        operation: "Read",
        has: |rights| rights.read,
        outcome: CheckSeverity::Warn,
        why: "after a crash, walpost cannot detect which rows are already published, so it publishes duplicates",
    },
    RequiredAcl {
        operation: "DescribeConfigs",
        has: |rights| rights.describe_configs,
        outcome: CheckSeverity::Warn,
        why: "walpost cannot read the topics' limits, so it detects an oversized batch only when the broker rejects \
            it, and cannot check min.insync.replicas",
    },
];

/// The topic names that `route.topic` can produce.
pub(crate) struct TopicPattern<'a> {
    /// The part of the template before its first column.
    pub prefix: &'a str,
    /// Whether the template contains no column.
    pub is_literal: bool,
}

/// Checks the ACLs on existing topics.
pub(crate) fn of_topics(
    settings: &Settings,
    names: &TopicPattern<'_>,
    topics: &[(Arc<str>, TopicAccess)],
) -> Vec<CheckResult> {
    let commands = AdminCommands::new(settings);
    let lacks = |right: &RequiredAcl| {
        let lacking =
            topics.iter().filter(|(_, access)| matches!(access, TopicAccess::Exists(rights) if !(right.has)(rights)));
        let lacking: Vec<&str> = lacking.map(|(topic, _)| &**topic).collect();
        let needed = right.operation != "Read" || settings.read_back;
        (needed && !lacking.is_empty()).then(|| CheckResult {
            name: NAME,
            outcome: right.outcome,
            saw: format!("walpost's principal lacks the ACL {} on {}", right.operation, lacking.join(", ")),
            why: right.why.to_owned(),
            remedy: match lacking.iter().find(|topic| names.prefix.is_empty() || !topic.starts_with(names.prefix)) {
                Some(topic) => commands.grant(&[right.operation], topic, false),
                None => commands.grant(&[right.operation], names.prefix, !names.is_literal),
            },
            layout: Box::default(),
        })
    };
    REQUIRED_ACLS.iter().filter_map(lacks).collect()
}

/// Checks the case that no topic matches, which also happens if the principal may not see the topics. `sample` is the
/// access to a topic that does not exist.
pub(crate) fn of_none(settings: &Settings, names: &TopicPattern<'_>, sample: TopicAccess) -> Option<CheckResult> {
    let template = settings.topics.prefixed(&settings.main.topic);
    (sample == TopicAccess::Hidden && !names.prefix.is_empty()).then(|| {
        CheckResult::fail(
            if names.is_literal { "kafka.topic" } else { "kafka.topics" },
            format!(
                "walpost's principal lacks the ACL Describe on every topic of {template}, so it cannot see whether any \
                 of them exist"
            ),
            "no row can be published",
            AdminCommands::new(settings).grant(&["Write", "Read", "DescribeConfigs"], names.prefix, !names.is_literal),
        )
    })
}

/// Returns the check for the case that the brokers would refuse to create a future topic.
pub(crate) fn to_create(settings: &Settings, names: &TopicPattern<'_>, problem: &TopicProblem) -> Option<CheckResult> {
    let why = "a row for a topic that does not exist is blocked until the topic is created";
    let asked = matches!(settings.topics.create, TopicsCreate::Create { .. });
    let outcome = if asked { CheckSeverity::Fail } else { CheckSeverity::Warn };
    let (saw, remedy) = match is_denied(problem.code) {
        true => (
            "walpost's principal lacks the ACL Create for new topics".to_owned(),
            AdminCommands::new(settings).grant(&["Create"], names.prefix, !names.is_literal),
        ),
        false if asked => (
            format!("the brokers refuse to create topics as specified by topics.create: {}", problem.text),
            "change topics.create".to_owned(),
        ),
        false => return None,
    };
    Some(CheckResult { name: NAME, outcome, saw, why: why.to_owned(), remedy, layout: Box::default() })
}
