//! What walpost's principal may do with a topic, as the brokers tell it beside the topic's description. The crate has no wrapper
//! for it.

use std::ffi::CString;
use std::ptr;
use std::time::{Duration, Instant};

use rdkafka::bindings as native;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::types::RDKafka;

use native::rd_kafka_AclOperation_t as Native;

/// How a topic looks to the principal. To ask creates no topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Exists(Rights),
    /// The principal could see it.
    Missing,
    /// It may exist or not: the principal has no right to it.
    Hidden,
    /// No answer, or one of a broker that does not tell rights.
    Unknown,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    pub write: bool,
    pub read: bool,
    pub create: bool,
    pub describe_configs: bool,
}

/// Asks for one topic.
///
/// # Safety
///
/// `client` must be a client that lives until this returns.
pub(super) unsafe fn of_topic(client: *mut RDKafka, topic: &str, within: Duration) -> Access {
    let Ok(name) = CString::new(topic) else { return Access::Unknown };
    let mut names = [name.as_ptr()];
    let milliseconds = i32::try_from(within.as_millis()).unwrap_or(i32::MAX);
    // SAFETY: the client is alive, by the contract; what is made here is destroyed here, and what an event holds is copied
    // before that.
    unsafe {
        let topics = native::rd_kafka_TopicCollection_of_topic_names(names.as_mut_ptr(), names.len());
        let options =
            native::rd_kafka_AdminOptions_new(client, native::rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS);
        let queue = native::rd_kafka_queue_new(client);
        native::rd_kafka_AdminOptions_set_request_timeout(options, milliseconds, ptr::null_mut(), 0);
        let refused = native::rd_kafka_AdminOptions_set_include_authorized_operations(options, 1);
        if !refused.is_null() {
            native::rd_kafka_error_destroy(refused);
        }
        native::rd_kafka_DescribeTopics(client, topics, options, queue);
        let access = answer(queue, within);
        native::rd_kafka_queue_destroy(queue);
        native::rd_kafka_AdminOptions_destroy(options);
        native::rd_kafka_TopicCollection_destroy(topics);
        access
    }
}

/// # Safety
///
/// The queue must be alive, and must get the answer to one question for one topic.
unsafe fn answer(queue: *mut native::rd_kafka_queue_t, within: Duration) -> Access {
    // The question has a time-out of its own, which comes as an event, too.
    let until = Instant::now() + within + Duration::from_secs(1);
    while Instant::now() < until {
        // SAFETY: the event is ours until it is destroyed.
        unsafe {
            let event = native::rd_kafka_queue_poll(queue, 100);
            if event.is_null() {
                continue;
            }
            let result = native::rd_kafka_event_DescribeTopics_result(event);
            let access = if result.is_null() { Access::Unknown } else { access(result) };
            native::rd_kafka_event_destroy(event);
            return access;
        }
    }
    Access::Unknown
}

/// # Safety
///
/// The result must be alive.
unsafe fn access(result: *const native::rd_kafka_DescribeTopics_result_t) -> Access {
    // SAFETY: all of it belongs to the result. The operations are read as numbers, because a later broker may know more.
    unsafe {
        let mut count = 0;
        let topics = native::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        if topics.is_null() || count == 0 {
            return Access::Unknown;
        }
        let topic = *topics;
        let error = native::rd_kafka_TopicDescription_error(topic);
        if !error.is_null() {
            match RDKafkaErrorCode::from(native::rd_kafka_error_code(error)) {
                RDKafkaErrorCode::NoError => {}
                RDKafkaErrorCode::UnknownTopicOrPartition | RDKafkaErrorCode::UnknownTopic => return Access::Missing,
                RDKafkaErrorCode::TopicAuthorizationFailed => return Access::Hidden,
                _ => return Access::Unknown,
            }
        }
        let operations = native::rd_kafka_TopicDescription_authorized_operations(topic, &raw mut count);
        if operations.is_null() || count == 0 {
            return Access::Unknown;
        }
        let operations = std::slice::from_raw_parts(operations.cast::<u32>(), count);
        let may = |operation: Native| operations.contains(&(operation as u32));
        Access::Exists(Rights {
            write: may(Native::RD_KAFKA_ACL_OPERATION_WRITE),
            read: may(Native::RD_KAFKA_ACL_OPERATION_READ),
            create: may(Native::RD_KAFKA_ACL_OPERATION_CREATE),
            describe_configs: may(Native::RD_KAFKA_ACL_OPERATION_DESCRIBE_CONFIGS),
        })
    }
}
