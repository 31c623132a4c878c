//! Grants and revokes ACLs through librdkafka, whose requests the `rdkafka` crate does not wrap.

use std::ffi::CString;
use std::ptr;

use rdkafka::bindings::{
    self as native, rd_kafka_AclOperation_t as Operation, rd_kafka_AclPermissionType_t as Permission,
    rd_kafka_ResourcePatternType_t as Pattern, rd_kafka_ResourceType_t as Resource,
};
use rdkafka::types::RDKafkaErrorCode;

use super::Kafka;
use crate::{SCRAM_USER, seconds, wait_for};

pub(super) const ANSWER_WITHIN_MS: i32 = 120_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Create,
    Describe,
    Delete,
}

impl Kafka {
    /// Grants [`SCRAM_USER`] operations on a topic. See [`Kafka::grant`].
    #[track_caller]
    pub fn allow(&self, operations: &str, topic: &str) {
        self.grant(SCRAM_USER, operations, topic);
    }

    /// Grants a user space-separated operations on a topic, or on a prefix that ends with `*`, and waits until they
    /// apply. The broker needs an authorizer: see [`crate::AUTHORIZER`].
    #[track_caller]
    pub fn grant(&self, user: &str, operations: &str, topic: &str) {
        for operation in operations.split_whitespace().map(operation) {
            self.acl_request(Request::Create, user, operation, topic);
            wait_for(seconds(30), "the ACL to apply", || {
                self.acl_request(Request::Describe, user, operation, topic) > 0
            });
        }
    }

    /// Removes everything that [`Kafka::grant`] has given a user on a topic, and waits until that applies.
    #[track_caller]
    pub fn revoke(&self, user: &str, topic: &str) {
        let request = |request| self.acl_request(request, user, Operation::RD_KAFKA_ACL_OPERATION_ANY, topic);
        assert!(request(Request::Describe) > 0, "{user} has no ACL on {topic}");
        request(Request::Delete);
        wait_for(seconds(30), "the ACLs to be gone", || request(Request::Describe) == 0);
    }

    /// Returns the number of ACLs that a description has found, and zero for the other requests.
    #[track_caller]
    fn acl_request(&self, request: Request, user: &str, operation: Operation, topic: &str) -> usize {
        let (name, pattern) = match topic.strip_suffix('*') {
            Some(prefix) => (prefix, Pattern::RD_KAFKA_RESOURCE_PATTERN_PREFIXED),
            None => (topic, Pattern::RD_KAFKA_RESOURCE_PATTERN_LITERAL),
        };
        let [name, principal] = [name, &format!("User:{user}")].map(|text| CString::new(text).expect("no zero byte"));
        let new_binding = if request == Request::Create {
            native::rd_kafka_AclBinding_new
        } else {
            native::rd_kafka_AclBindingFilter_new
        };
        let admin = self.admin();
        let client = admin.inner().native_ptr();
        let mut found = 0;
        // SAFETY: the client and the strings outlive these calls, and each object is destroyed once, after its last use.
        let error = unsafe {
            let mut binding = new_binding(
                Resource::RD_KAFKA_RESOURCE_TOPIC,
                name.as_ptr(),
                pattern,
                principal.as_ptr(),
                c"*".as_ptr(),
                operation,
                Permission::RD_KAFKA_ACL_PERMISSION_TYPE_ALLOW,
                ptr::null_mut(),
                0,
            );
            assert!(!binding.is_null(), "an invalid ACL");
            let queue = native::rd_kafka_queue_new(client);
            match request {
                Request::Create => native::rd_kafka_CreateAcls(client, &raw mut binding, 1, ptr::null(), queue),
                Request::Describe => native::rd_kafka_DescribeAcls(client, binding, ptr::null(), queue),
                Request::Delete => native::rd_kafka_DeleteAcls(client, &raw mut binding, 1, ptr::null(), queue),
            }
            let event = native::rd_kafka_queue_poll(queue, ANSWER_WITHIN_MS);
            assert!(!event.is_null(), "Kafka did not answer");
            let error = RDKafkaErrorCode::from(native::rd_kafka_event_error(event));
            if request == Request::Describe {
                native::rd_kafka_DescribeAcls_result_acls(event, &raw mut found);
            }
            native::rd_kafka_event_destroy(event);
            native::rd_kafka_queue_destroy(queue);
            native::rd_kafka_AclBinding_destroy(binding);
            error
        };
        assert_eq!(error, RDKafkaErrorCode::NoError, "a request about the ACLs of {user} on {topic}");
        found
    }
}

fn operation(name: &str) -> Operation {
    match name {
        "All" => Operation::RD_KAFKA_ACL_OPERATION_ALL,
        "Read" => Operation::RD_KAFKA_ACL_OPERATION_READ,
        "Write" => Operation::RD_KAFKA_ACL_OPERATION_WRITE,
        "Describe" => Operation::RD_KAFKA_ACL_OPERATION_DESCRIBE,
        "DescribeConfigs" => Operation::RD_KAFKA_ACL_OPERATION_DESCRIBE_CONFIGS,
        _ => panic!("the kit does not know the operation {name}"),
    }
}
