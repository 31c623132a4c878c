//! Reads the ids of topics, and the operations that walpost's principal may perform on them. It uses DescribeTopics,
//! which the `rdkafka` crate does not wrap.

use std::ffi::CString;
use std::time::Duration;

use rdkafka::bindings::{self as native, rd_kafka_AclOperation_t as Operation, rd_kafka_admin_op_t as AdminOp};
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::kafka::ffi::{self, OwnedPointer};

/// Whether a topic exists, and what walpost's principal may do with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TopicAccess {
    Exists(TopicPermissions),
    /// The principal could see it if it existed.
    Missing,
    /// The principal has no ACL for the topic, whether it exists or not.
    Hidden,
    /// The broker did not respond, or does not report the authorized operations.
    Unknown,
}

/// The operations on a topic that the ACLs allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TopicPermissions {
    pub write: bool,
    pub read: bool,
    pub describe_configs: bool,
}

/// Returns whether the topic exists, and what the principal may do with it.
pub(super) fn access(client: &Client<impl ClientContext>, topic: &str, timeout: Duration) -> Option<TopicAccess> {
    describe(client, &[topic], true, timeout, |topic| {
        // SAFETY: the description is alive during this call, and owns what these functions return.
        unsafe {
            // The code of a null error is "no error".
            match native::rd_kafka_error_code(native::rd_kafka_TopicDescription_error(topic)).into() {
                Code::NoError => {}
                Code::UnknownTopicOrPartition | Code::UnknownTopic => return Some(TopicAccess::Missing),
                Code::TopicAuthorizationFailed => return Some(TopicAccess::Hidden),
                _ => return None,
            }
            // The operations are read as numbers, because a newer broker may know more of them.
            let mut count = 0;
            let granted = native::rd_kafka_TopicDescription_authorized_operations(topic, &raw mut count).cast::<u32>();
            if granted.is_null() || count == 0 {
                return None;
            }
            let granted = std::slice::from_raw_parts(granted, count);
            let may = |operation: Operation| granted.contains(&(operation as u32));
            Some(TopicAccess::Exists(TopicPermissions {
                write: may(Operation::RD_KAFKA_ACL_OPERATION_WRITE),
                read: may(Operation::RD_KAFKA_ACL_OPERATION_READ),
                describe_configs: may(Operation::RD_KAFKA_ACL_OPERATION_DESCRIBE_CONFIGS),
            }))
        }
    })?
    .pop()
}

/// Returns the name and the id of each topic for which the cluster reports one.
pub(super) fn ids(client: &Client<impl ClientContext>, topics: &[&str], timeout: Duration) -> Vec<(String, String)> {
    let ids = describe(client, topics, false, timeout, |topic| {
        // SAFETY: the description is alive during this call, and owns what these functions return.
        let (name, id) = unsafe {
            let id = native::rd_kafka_TopicDescription_topic_id(topic).as_ref()?;
            let id =
                (native::rd_kafka_Uuid_most_significant_bits(id), native::rd_kafka_Uuid_least_significant_bits(id));
            (ffi::string(native::rd_kafka_TopicDescription_name(topic))?, id)
        };
        if id == (0, 0) { None } else { Some((name, format!("{:016x}{:016x}", id.0, id.1))) }
    });
    ids.unwrap_or_default()
}

/// Describes topics without creating them, and collects what `read` makes of each.
fn describe<T>(
    client: &Client<impl ClientContext>,
    topics: &[&str],
    with_operations: bool,
    timeout: Duration,
    read: impl Fn(*const native::rd_kafka_TopicDescription_t) -> Option<T>,
) -> Option<Vec<T>> {
    let client = client.native_ptr();
    let names: Vec<CString> = topics.iter().map(|name| CString::new(*name).ok()).collect::<Option<_>>()?;
    let mut pointers = Vec::from_iter(names.iter().map(|name| name.as_ptr()));
    // SAFETY: the client outlives everything created here, and the result belongs to the event.
    unsafe {
        let topics = native::rd_kafka_TopicCollection_of_topic_names(pointers.as_mut_ptr(), pointers.len());
        let topics = OwnedPointer::new(topics, native::rd_kafka_TopicCollection_destroy)?;
        let event = ffi::admin_request(client, AdminOp::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS, timeout, |options, queue| {
            let error =
                native::rd_kafka_AdminOptions_set_include_authorized_operations(options, with_operations.into());
            drop(OwnedPointer::new(error, native::rd_kafka_error_destroy));
            native::rd_kafka_DescribeTopics(client, topics.ptr(), options, queue);
        });
        let event = event.ok()?;
        let result = native::rd_kafka_event_DescribeTopics_result(event.ptr()).as_ref()?;
        let mut count = 0;
        let described = native::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        Some((0..count).filter_map(|index| read(*described.add(index))).collect())
    }
}
