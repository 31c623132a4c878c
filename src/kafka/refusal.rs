//! What an error on a delivery report means. Three classes: the record's own fault (*poison*), the topic's (*route*), and
//! everything else, which is fed again and never set aside. A refusal that came back for a whole batch names its culprit
//! only where the record was alone in it, or where the broker's own sentence tells it from its neighbours.

use rdkafka::types::RDKafkaErrorCode;

use crate::kafka::admin_commands::AdminCommands;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The record can never be stored as it is. The name is the label of the metric.
    Poison(&'static str),
    /// One record of the batch is poison, and nothing tells which: they must be sent one by one.
    Suspect,
    /// The topic does not take records now.
    Route,
    /// The time of its sending lies too far from the broker's. Sent again it has another one.
    Clock,
    /// Came back because we asked for it, or because a neighbour was refused: not at fault.
    Innocent,
    /// The producer, the connection or the broker: passing, or mended by a new producer.
    Passing,
}

/// How the broker's log layer excuses the innocent records of a refused batch.
const PART_OF_A_BATCH: &str = "part of a batch which had";

/// `alone`: no other record was in the batch. `sentence`: the broker's own text for this record, if it sent one.
pub fn classify(code: RDKafkaErrorCode, alone: bool, sentence: Option<&str>) -> Refusal {
    use RDKafkaErrorCode as Code;
    let proven = |reason| if alone { Refusal::Poison(reason) } else { Refusal::Suspect };
    match code {
        Code::MessageSizeTooLarge | Code::MessageBatchTooLarge | Code::InvalidMessageSize => proven("too_large"),
        Code::InvalidTimestamp => Refusal::Clock,
        Code::InvalidRecord => match sentence {
            Some(text) if text.contains(PART_OF_A_BATCH) => Refusal::Innocent,
            Some(text) if !text.is_empty() => Refusal::Poison("invalid_record"),
            _ => proven("invalid_record"),
        },
        Code::InvalidDifferentRecord | Code::PurgeQueue | Code::PurgeInflight => Refusal::Innocent,
        Code::UnknownTopic
        | Code::UnknownTopicOrPartition
        | Code::UnknownPartition
        | Code::InvalidTopic
        | Code::TopicAuthorizationFailed
        | Code::ClusterAuthorizationFailed
        | Code::PolicyViolation
        | Code::UnsupportedForMessageFormat
        | Code::UnsupportedCompressionType => Refusal::Route,
        // New codes of librdkafka land here too: to feed a record again is always safe.
        _ => Refusal::Passing,
    }
}

/// What is known of a refusing topic beside the code of the refusal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    #[default]
    Code,
    /// It does not exist, and walpost's principal may not create it.
    MayNotCreate,
    /// Kafka does not let it exist beside this one: it takes `.` and `_` for the same.
    Collides(String),
}

/// What a person can do about a topic that does not take records.
pub fn route_remedy(code: RDKafkaErrorCode, cause: &Cause, topic: &str, commands: &AdminCommands) -> String {
    use RDKafkaErrorCode as Code;
    match (cause, code) {
        (Cause::Collides(other), _) => {
            format!(
                "send these rows to a topic of another name: change route.topic, or what the application writes, and restart walpost; \
                 on_route_error = \"park\" sets them aside meanwhile. Or delete the topic {other:?}"
            )
        }
        (Cause::MayNotCreate, _) => format!(
            "let walpost's principal create it: {}; or create it: {}",
            commands.grant(&["Create"], topic, false),
            commands.create(topic)
        ),
        (_, Code::UnknownTopic | Code::UnknownTopicOrPartition | Code::UnknownPartition) => format!(
            "create the topic {topic:?} ({}), or let walpost do it with topics.create = {{ partitions = 6, replication = 3 }}",
            commands.create(topic)
        ),
        (_, Code::TopicAuthorizationFailed) => {
            format!("grant walpost's principal Write on the topic: {}", commands.grant(&["Write"], topic, false))
        }
        // A broker refuses a producer's id to who may write to no topic at all.
        (_, Code::ClusterAuthorizationFailed) => format!(
            "grant walpost's principal Write on the topic: {}; brokers before 2.8 want IdempotentWrite on the cluster, too",
            commands.grant(&["Write"], topic, false)
        ),
        (_, Code::InvalidTimestamp) => format!(
            "correct the clock of walpost's host: a record has the time of its sending, and the topic {topic:?} refuses times that are further \
             from its broker's than message.timestamp.after.max.ms and message.timestamp.before.max.ms allow"
        ),
        (_, Code::PolicyViolation) => {
            format!("the broker's policy refuses records for {topic:?}: change it or the record")
        }
        (_, Code::UnsupportedCompressionType | Code::UnsupportedForMessageFormat) => {
            format!("set compression.type to one that the broker of {topic:?} knows, and restart walpost")
        }
        _ => format!("look at the broker's log for the topic {topic:?}"),
    }
}

/// Whether a retry succeeds once [`route_remedy`] is applied, without a change of settings or records.
pub fn retry_suffices(code: RDKafkaErrorCode, cause: &Cause) -> bool {
    use RDKafkaErrorCode as Code;
    !matches!(cause, Cause::Collides(_))
        && !matches!(code, Code::PolicyViolation | Code::UnsupportedCompressionType | Code::UnsupportedForMessageFormat)
}

#[cfg(test)]
mod tests {
    use super::*;
    use RDKafkaErrorCode as Code;

    #[test]
    fn a_refused_batch_names_no_culprit_by_itself() {
        assert_eq!(classify(Code::MessageSizeTooLarge, true, None), Refusal::Poison("too_large"));
        assert_eq!(classify(Code::MessageSizeTooLarge, false, None), Refusal::Suspect);
        assert_eq!(classify(Code::InvalidRecord, false, None), Refusal::Suspect);
    }

    #[test]
    fn the_brokers_sentence_tells_the_culprit_from_its_neighbours() {
        let culprit = "Compacted topic cannot accept message without key in topic partition a-0.";
        let innocent = "Failed to append record because it was part of a batch which had one more more invalid records";
        assert_eq!(classify(Code::InvalidRecord, false, Some(culprit)), Refusal::Poison("invalid_record"));
        assert_eq!(classify(Code::InvalidRecord, false, Some(innocent)), Refusal::Innocent);
        assert_eq!(classify(Code::InvalidDifferentRecord, true, None), Refusal::Innocent);
    }

    #[test]
    fn what_may_pass_is_never_poison() {
        assert_eq!(classify(Code::InvalidTimestamp, true, Some("Timestamp is out of range")), Refusal::Clock);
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
            assert_eq!(classify(code, true, Some("text")), Refusal::Passing, "{code:?}");
        }
        assert_eq!(classify(Code::PurgeQueue, true, None), Refusal::Innocent);
        assert_eq!(classify(Code::TopicAuthorizationFailed, true, None), Refusal::Route);
    }
}
