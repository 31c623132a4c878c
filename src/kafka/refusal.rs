//! Classifies Kafka's errors. An error is the fault of the record (*poison*), of the topic (*route*), or of neither,
//! and the last kind is always retried. An error for a whole batch proves that a record is poison only if it was alone
//! in the batch, or if the broker's message identifies it.

use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};

use crate::diagnosis::Diagnosis;
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::cluster::OTHER_CLUSTER_REMEDY;

pub const TOO_LARGE: &str = "too_large";
/// The error of a client that has reached another cluster than the sink's.
pub const OTHER_CLUSTER: Code = Code::Conflict;
/// walpost's own refusal of a topic with a single replica. No request that it sends is answered with this code.
pub const SINGLE_REPLICA: Code = Code::InvalidReplicaAssignment;
/// The alternative to more replicas.
pub const ALLOW_SINGLE_REPLICA: &str = "set topics.allow_single_replica = true (WALPOST_TOPICS_ALLOW_SINGLE_REPLICA) if \
                                        the cluster keeps records in object storage or you accept their loss";
/// Event Hubs reports heavy throttling, which ends by itself, with an error that is permanent elsewhere.
pub(super) const EVENT_HUBS_THROTTLES: &str = "Event Hubs throttles the namespace: PolicyViolation";
/// The broker's message for the valid records of a rejected batch contains this text.
const PART_OF_A_BATCH: &str = "part of a batch which had";

/// Introduces a broker's own words about a record, which come last.
pub(super) const BROKER_SAYS: &str = "; the broker says: ";

/// Returns the part of a record's error that may appear in the log and the status. A broker that validates records may
/// quote them.
pub fn without_broker_text(error: &str) -> &str {
    error.split_once(BROKER_SAYS).map_or(error, |(own_words, _)| own_words)
}

/// Describes a cluster that answers the request for a producer id with `error`.
pub(super) fn no_producer_id(error: impl std::fmt::Display) -> Diagnosis {
    Diagnosis::new(
        format!("the cluster refuses to assign a producer id ({error})"),
        "use a cluster or a plan that supports idempotent producers, which walpost needs to keep the order of records",
    )
}

/// Why a delivery failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureCause {
    /// The record can never be stored as it is. The value is the metric label.
    Poison(&'static str),
    /// One record of the batch is poison, and sending them one by one will show which.
    PoisonInBatch,
    /// The topic does not accept records now.
    Route,
    /// The record's timestamp is too far from the broker's time. A retry has a new one.
    Clock,
    /// The record was purged, or was in a batch with a rejected record.
    NotAtFault,
    /// The producer, the connection or the broker has a problem.
    Transient,
}

impl FailureCause {
    /// The metric label of the producer restart that it causes.
    pub fn label(self) -> &'static str {
        match self {
            FailureCause::Poison(reason) => reason,
            FailureCause::Route => "route",
            FailureCause::PoisonInBatch | FailureCause::NotAtFault => "batch",
            FailureCause::Clock | FailureCause::Transient => "producer",
        }
    }
}

/// `alone` means that no other record was in the batch. `detail` is the broker's message about this record.
pub fn classify(code: Code, alone: bool, detail: Option<&str>) -> FailureCause {
    let proven = |reason| if alone { FailureCause::Poison(reason) } else { FailureCause::PoisonInBatch };
    match code {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge | Code::InvalidMessageSize => proven(TOO_LARGE),
        Code::InvalidTimestamp => FailureCause::Clock,
        Code::InvalidRecord => match detail {
            Some(text) if text.contains(PART_OF_A_BATCH) => FailureCause::NotAtFault,
            Some(text) if !text.is_empty() => FailureCause::Poison("invalid_record"),
            _ => proven("invalid_record"),
        },
        Code::InvalidDifferentRecord | Code::PurgeQueue | Code::PurgeInflight => FailureCause::NotAtFault,
        Code::InvalidTopic | SINGLE_REPLICA => FailureCause::Route,
        _ if is_missing(code) || is_denied(code) || is_unsupported(code) => FailureCause::Route,
        // This includes codes that librdkafka adds later, because a retry is always safe.
        _ => FailureCause::Transient,
    }
}

pub fn code_of(error: &KafkaError) -> Code {
    error.rdkafka_error_code().unwrap_or(Code::Unknown)
}

pub fn is_missing(code: Code) -> bool {
    matches!(code, Code::UnknownTopic | Code::UnknownTopicOrPartition | Code::UnknownPartition)
}

pub fn is_denied(code: Code) -> bool {
    matches!(code, Code::TopicAuthorizationFailed | Code::ClusterAuthorizationFailed)
}

pub fn is_unreachable(code: Code) -> bool {
    code == OTHER_CLUSTER
        || matches!(code, Code::OperationTimedOut | Code::BrokerTransportFailure | Code::AllBrokersDown | Code::Resolve)
}

pub(super) fn is_unsupported(code: Code) -> bool {
    matches!(code, Code::PolicyViolation | Code::UnsupportedCompressionType | Code::UnsupportedForMessageFormat)
}

/// Why a topic cannot be written, read or created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicProblem {
    pub code: Code,
    pub obstacle: Option<CreationObstacle>,
    pub text: String,
}

/// Why a missing topic is not created. The error code does not show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CreationObstacle {
    NotAuthorized,
    /// The name collides with this topic, because Kafka treats `.` and `_` as equal.
    NameCollision(String),
}

impl From<Code> for TopicProblem {
    fn from(code: Code) -> TopicProblem {
        TopicProblem::new(code, code)
    }
}

impl From<KafkaError> for TopicProblem {
    fn from(error: KafkaError) -> TopicProblem {
        TopicProblem::new(code_of(&error), error)
    }
}

impl TopicProblem {
    pub fn new(code: Code, text: impl ToString) -> TopicProblem {
        TopicProblem { code, obstacle: None, text: text.to_string() }
    }

    #[cfg(test)]
    pub(crate) fn missing() -> TopicProblem {
        Code::UnknownTopicOrPartition.into()
    }

    /// Returns what the user must change so that the topic accepts records.
    pub fn fix(&self, topic: &str, commands: &AdminCommands) -> String {
        let grant = |operation| commands.grant(&[operation], topic, false);
        let create = commands.create(topic);
        match (&self.obstacle, self.code) {
            (Some(CreationObstacle::NameCollision(other)), _) => format!(
                "send these rows to a topic with another name: change route.topic or the value that the application \
                 writes, and restart walpost; on_route_error = \"park\" parks the rows in the meantime. Alternatively, \
                 delete the topic {other:?}"
            ),
            (Some(CreationObstacle::NotAuthorized), _) => {
                format!("let walpost's principal create it: {}; or create it: {create}", grant("Create"))
            }
            (_, code) if is_missing(code) => format!("create the topic: `{create}`"),
            (_, Code::TopicAuthorizationFailed) => {
                format!("grant walpost's principal Write on the topic: {}", grant("Write"))
            }
            // A broker denies a producer id to a principal that may write to no topic at all.
            (_, Code::ClusterAuthorizationFailed) => format!(
                "grant walpost's principal Write on the topic: {}; brokers before 2.8 also require IdempotentWrite on \
                 the cluster",
                grant("Write")
            ),
            (_, Code::InvalidTimestamp) => format!(
                "correct the clock of walpost's host: records are timestamped when sent, and the topic {topic:?} \
                 rejects timestamps further from its broker's time than message.timestamp.after.max.ms and \
                 message.timestamp.before.max.ms allow"
            ),
            (_, Code::InvalidReplicationFactor) => format!(
                "start the missing brokers, or set topics.create to a replication that does not exceed the number of \
                 brokers and restart walpost, or create the topic {topic:?} yourself"
            ),
            (_, Code::InvalidPartitions | Code::InvalidConfig) => format!(
                "correct topics.create or topics.config and restart walpost, or create the topic {topic:?} yourself"
            ),
            (_, SINGLE_REPLICA) => format!(
                "give every partition of the topic {topic:?} more replicas (kafka-reassign-partitions.sh), or create \
                 the topic anew if it has no records ({create} --replication-factor 3); or {ALLOW_SINGLE_REPLICA}, \
                 and restart walpost"
            ),
            (_, OTHER_CLUSTER) => OTHER_CLUSTER_REMEDY.to_owned(),
            (_, Code::PolicyViolation) => format!("change the broker's policy for {topic:?}, or the record"),
            (_, Code::UnsupportedForMessageFormat) => format!(
                "raise message.format.version of the topic {topic:?} to 0.11.0 or later, which idempotence and headers \
                 require, or to 2.1.0 or later for compression.type zstd"
            ),
            (_, code) if is_unsupported(code) => {
                format!("set compression.type to one that the broker of {topic:?} supports, and restart walpost")
            }
            _ => format!("check the broker's log for the topic {topic:?}"),
        }
    }

    /// Whether a retry succeeds after [`TopicProblem::fix`] is applied, without a change of settings or records.
    pub fn retry_suffices(&self) -> bool {
        !matches!(self.obstacle, Some(CreationObstacle::NameCollision(_))) && !is_unsupported(self.code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_batch_does_not_identify_the_poison_record() {
        assert_eq!(classify(Code::MessageSizeTooLarge, true, None), FailureCause::Poison("too_large"));
        assert_eq!(classify(Code::MessageSizeTooLarge, false, None), FailureCause::PoisonInBatch);
        assert_eq!(classify(Code::InvalidRecord, false, None), FailureCause::PoisonInBatch);
    }

    #[test]
    fn the_brokers_message_identifies_the_poison_record() {
        let culprit = "Compacted topic cannot accept message without key in topic partition a-0.";
        let innocent = "Failed to append record because it was part of a batch which had one more more invalid records";
        assert_eq!(classify(Code::InvalidRecord, false, Some(culprit)), FailureCause::Poison("invalid_record"));
        assert_eq!(classify(Code::InvalidRecord, false, Some(innocent)), FailureCause::NotAtFault);
        assert_eq!(classify(Code::InvalidDifferentRecord, true, None), FailureCause::NotAtFault);
    }

    #[test]
    fn an_old_message_format_is_named() {
        let fix = TopicProblem::from(Code::UnsupportedForMessageFormat).fix("orders", &AdminCommands::default());
        assert!(fix.contains("message.format.version"), "{fix}");
    }

    #[test]
    fn a_temporary_error_is_never_poison() {
        assert_eq!(classify(Code::InvalidTimestamp, true, Some("Timestamp is out of range")), FailureCause::Clock);
        for code in [
            Code::NetworkException,
            Code::UnknownProducerId,
            Code::OutOfOrderSequenceNumber,
            Code::Fatal,
            Code::GaplessGuarantee,
            Code::ThrottlingQuotaExceeded,
            Code::MessageTimedOut,
            Code::Unknown,
        ] {
            assert_eq!(classify(code, true, Some("text")), FailureCause::Transient, "{code:?}");
        }
        assert_eq!(classify(Code::PurgeQueue, true, None), FailureCause::NotAtFault);
        assert_eq!(classify(Code::TopicAuthorizationFailed, true, None), FailureCause::Route);
    }
}
