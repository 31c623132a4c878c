//! What walpost's principal may do with its topics. A right that lacks shows only when it is needed: at the first row, after a
//! crash, or with the first row of a new kind.

use std::sync::Arc;

use crate::commands::doctor::{Check, Outcome};
use crate::config::{Config, TopicsCreate};
use crate::kafka::admin_client::Refused;
use crate::kafka::admin_commands::AdminCommands;
use crate::kafka::rights::{Access, Rights};

const NAME: &str = "kafka.rights";
/// Stands for a topic that is still to come. It is never created.
pub const SAMPLE: &str = "walpost-doctor";

struct Right {
    operation: &'static str,
    has: fn(&Rights) -> bool,
    outcome: Outcome,
    why: &'static str,
}

const RIGHTS: [Right; 3] = [
    Right {
        operation: "Write",
        has: |rights| rights.write,
        outcome: Outcome::Fail,
        why: "their rows wait, and every row behind them",
    },
    Right {
        operation: "Read",
        has: |rights| rights.read,
        outcome: Outcome::Warn,
        why: "after a crash walpost cannot see what is there already, and repeats it",
    },
    Right {
        operation: "DescribeConfigs",
        has: |rights| rights.describe_configs,
        outcome: Outcome::Warn,
        why: "their limits are not known: a batch that is too large is refused first, and nothing warns of too few replicas",
    },
];

/// What the settings name topics with.
pub struct Names<'a> {
    /// The template up to its first column.
    pub prefix: &'a str,
    /// There is no column in it.
    pub whole: bool,
}

/// Of topics that exist.
pub fn of_topics(config: &Config, names: &Names<'_>, topics: &[(Arc<str>, Access)]) -> Vec<Check> {
    let commands = AdminCommands::new(config);
    let lacks = |right: &Right| {
        let lacking =
            topics.iter().filter(|(_, access)| matches!(access, Access::Exists(rights) if !(right.has)(rights)));
        let lacking: Vec<&str> = lacking.map(|(topic, _)| &**topic).collect();
        let needed = right.operation != "Read" || config.read_back;
        (needed && !lacking.is_empty()).then(|| Check {
            name: NAME,
            outcome: right.outcome,
            saw: format!("walpost's principal has no right to {} on {}", right.operation, lacking.join(", ")),
            why: right.why.to_owned(),
            remedy: commands.grant(&[right.operation], names.prefix, !names.whole),
        })
    };
    RIGHTS.iter().filter_map(lacks).collect()
}

/// Where no topic fits that the principal may see: those that it may not see are in no list. `sample`: one that does not exist.
pub fn of_none(config: &Config, names: &Names<'_>, sample: Access) -> Option<Check> {
    let template = &config.route.topic;
    (sample == Access::Hidden && !names.prefix.is_empty()).then(|| {
        Check::fail(
            if names.whole { "kafka.topic" } else { "kafka.topics" },
            format!("walpost's principal has no right to any topic of {template}, so it sees none, whether there are some or not"),
            "rows wait",
            AdminCommands::new(config).grant(&["Write", "Read", "DescribeConfigs"], names.prefix, !names.whole),
        )
    })
}

/// Of topics that are still to come. `created`: whether the brokers would create one.
pub fn to_create(config: &Config, names: &Names<'_>, created: Result<(), Refused>) -> Option<Check> {
    let Err(refused) = created else { return None };
    let why =
        "a row for a topic that does not exist waits, and every row behind it, until somebody else creates the topic";
    let asked = matches!(config.topics.create, TopicsCreate::Create { .. });
    let outcome = if asked { Outcome::Fail } else { Outcome::Warn };
    let (saw, remedy) = match refused {
        Refused::NotAllowed => (
            "walpost's principal has no right to Create topics".to_owned(),
            AdminCommands::new(config).grant(&["Create"], names.prefix, !names.whole),
        ),
        Refused::Otherwise(text) if asked => (
            format!("the brokers would create no topic as topics.create asks: {text}"),
            "change topics.create".to_owned(),
        ),
        Refused::Otherwise(_) => return None,
    };
    Some(Check { name: NAME, outcome, saw, why: why.to_owned(), remedy })
}
