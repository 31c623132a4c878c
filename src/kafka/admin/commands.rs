//! Builds the command lines for Kafka's own tools that remedies suggest.

use crate::config::Settings;
use crate::kafka::properties::request_bytes;

/// The bytes that are added to a suggested size limit, because the key, the headers and the framing also count.
const HEADROOM: u64 = 16 << 10;

const ACLS_TOOL: &str = "kafka-acls.sh";
const CONFIGS_TOOL: &str = "kafka-configs.sh";
const TOPICS_TOOL: &str = "kafka-topics.sh";
/// The programs with which the commands begin.
pub(crate) const TOOLS: [&str; 3] = [ACLS_TOOL, CONFIGS_TOOL, TOPICS_TOOL];

/// Builds commands in which walpost's brokers and principal are already filled in.
#[derive(Clone, Debug, Default)]
pub struct AdminCommands {
    brokers: String,
    principal: String,
    /// Whether the cluster uses AWS IAM, whose policies take the place of ACLs.
    aws_iam: bool,
    /// The producer's `message.max.bytes`.
    request_bytes: usize,
}

impl AdminCommands {
    pub fn new(settings: &Settings) -> AdminCommands {
        let property = |name: &str| settings.kafka.properties.get(name).map(|value| value.expose().trim());
        let principal = match (property("sasl.username"), property("security.protocol")) {
            (Some(user), _) => user,
            // The principal is the name in a certificate, which the broker may have shortened.
            (None, Some(protocol)) if !protocol.eq_ignore_ascii_case("plaintext") => "PRINCIPAL",
            (None, _) => "ANONYMOUS",
        };
        let brokers = settings.kafka.brokers.clone().unwrap_or_default();
        AdminCommands {
            brokers,
            request_bytes: request_bytes(settings),
            principal: format!("User:{principal}"),
            aws_iam: settings.kafka.token.aws_iam,
        }
    }

    /// Grants operations on a topic, or on all whose names begin with it.
    pub fn grant(&self, operations: &[&str], topic: &str, is_prefix: bool) -> String {
        if self.aws_iam {
            return iam_grant(operations, topic, is_prefix);
        }
        let operations: String = operations.iter().map(|operation| format!(" --operation {operation}")).collect();
        let pattern = if is_prefix { " --resource-pattern-type prefixed" } else { "" };
        self.command(
            ACLS_TOOL,
            &format!("--add --allow-principal {}{operations} --topic {topic}{pattern}", quote(&self.principal)),
        )
    }

    /// Grants what is needed to read the offsets and the members of a consumer group.
    pub fn grant_group(&self, group: &str) -> String {
        let (principal, group) = (quote(&self.principal), quote(group));
        if self.aws_iam {
            return format!("in the IAM policy, allow kafka-cluster:DescribeGroup on the group {group}");
        }
        self.command(ACLS_TOOL, &format!("--add --allow-principal {principal} --operation Describe --group {group}"))
    }

    pub fn create(&self, topic: &str) -> String {
        self.command(TOPICS_TOOL, &format!("--create --topic {topic}"))
    }

    /// Returns what must be raised for a record of this size, and the command for the topic.
    pub fn raise_limit(&self, topic: &str, bytes: u64) -> (String, String) {
        let limit = (bytes + HEADROOM).next_multiple_of(1 << 20);
        let advice = if bytes + HEADROOM > self.request_bytes as u64 {
            format!(
                "give the relay the Kafka property message.max.bytes={limit}; if the topic's limit is lower, raise it"
            )
        } else {
            "raise the topic's limit".to_owned()
        };
        (advice, self.set(topic, &format!("max.message.bytes={limit}")))
    }

    /// Changes a setting of a topic.
    pub fn set(&self, topic: &str, setting: &str) -> String {
        self.command(
            CONFIGS_TOOL,
            &format!("--alter --entity-type topics --entity-name {topic} --add-config {setting}"),
        )
    }

    fn command(&self, tool: &str, arguments: &str) -> String {
        format!("{tool} --bootstrap-server {} {arguments}", quote(&self.brokers))
    }
}

fn iam_grant(operations: &[&str], topic: &str, is_prefix: bool) -> String {
    let action = |operation: &&str| match *operation {
        "Write" => ", kafka-cluster:WriteData",
        "Read" => ", kafka-cluster:ReadData",
        "Create" => ", kafka-cluster:CreateTopic",
        "DescribeConfigs" => ", kafka-cluster:DescribeTopicDynamicConfiguration",
        _ => "",
    };
    let actions = String::from_iter(operations.iter().map(action));
    let wildcard = if is_prefix { "*" } else { "" };
    let cluster =
        if operations.contains(&"Write") { ", and kafka-cluster:WriteDataIdempotently on the cluster" } else { "" };
    format!("in the IAM policy, allow kafka-cluster:DescribeTopic{actions} on the topic {topic}{wildcard}{cluster}")
}

/// Quotes a shell argument if necessary.
fn quote(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-:,@/+=".contains(c);
    match !text.is_empty() && text.chars().all(plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    #[test]
    fn the_producers_size_limit_is_named_if_a_record_exceeds_it() {
        let mut settings = Settings::default();
        let advice = |settings: &Settings, bytes| AdminCommands::new(settings).raise_limit("orders", bytes).0;
        assert_eq!(advice(&settings, 50_000), "raise the topic's limit");
        assert!(advice(&settings, 100_000_000).contains("message.max.bytes=100663296"));
        settings.kafka.properties.insert("message.max.bytes".to_owned(), Secret::new("20000"));
        assert!(advice(&settings, 50_000).contains("message.max.bytes=1048576"));
    }

    #[test]
    fn commands_can_be_pasted_as_they_are() {
        let mut settings = Settings::default();
        settings.kafka.brokers = Some("a:9092,b:9092".to_owned());
        let commands = AdminCommands::new(&settings);
        assert_eq!(
            commands.raise_limit("orders", 1_900_000).1,
            "kafka-configs.sh --bootstrap-server a:9092,b:9092 --alter --entity-type topics --entity-name orders \
             --add-config max.message.bytes=2097152"
        );
        assert!(
            commands.grant(&["Write"], "orders", false).contains("--allow-principal User:ANONYMOUS --operation Write")
        );
        settings.kafka.properties.insert("sasl.username".to_owned(), Secret::new("o'relay $1"));
        let grant = AdminCommands::new(&settings).grant(&["Read", "Write"], "o.", true);
        assert!(
            grant.ends_with(
                r"'User:o'\''relay $1' --operation Read --operation Write --topic o. --resource-pattern-type prefixed"
            ),
            "{grant}"
        );
        settings.kafka.token.aws_iam = true;
        let grant = AdminCommands::new(&settings).grant(&["Write"], "o.", true);
        assert!(grant.contains("WriteData on the topic o.*") && grant.contains("WriteDataIdempotently"), "{grant}");
    }
}
