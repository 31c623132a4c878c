//! Sends CreateTopics requests, and keeps the broker's explanation of a rejection, which the `rdkafka` crate discards.

use std::collections::BTreeMap;
use std::ffi::{CString, c_char};
use std::ptr;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::bindings::{self as native, rd_kafka_admin_op_t as AdminOp};
use rdkafka::client::{Client, ClientContext};
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::kafka::ffi::{self, OwnedPointer, millis};
use crate::kafka::refusal::TopicProblem;

/// A topic's name, and whether it was created.
type CreationResult = (String, Result<(), TopicProblem>);

/// Creates the topics, and blocks until the broker has responded.
pub(super) fn create_topics(
    client: &Client<impl ClientContext>,
    names: &[Arc<str>],
    (partitions, replication): (i32, i32),
    settings: &BTreeMap<String, String>,
    validate_only: bool,
    timeout: Duration,
) -> Result<Vec<CreationResult>, TopicProblem> {
    let (client, mut error) = (client.native_ptr(), [0 as c_char; 256]);
    // SAFETY: the client outlives everything created here, the request copies the topics, and the results belong to the
    // event.
    unsafe {
        let mut topics = Vec::new();
        for name in names {
            let name = CString::new(&**name).map_err(|_| Code::InvalidTopic)?;
            let topic =
                native::rd_kafka_NewTopic_new(name.as_ptr(), partitions, replication, error.as_mut_ptr(), error.len());
            let topic = OwnedPointer::new(topic, native::rd_kafka_NewTopic_destroy);
            let topic = topic.ok_or_else(|| explained(Code::InvalidArgument, ffi::string(error.as_ptr())))?;
            for (name, value) in settings {
                let text = |text: &str| CString::new(text).map_err(|_| Code::InvalidConfig);
                native::rd_kafka_NewTopic_set_config(topic.ptr(), text(name)?.as_ptr(), text(value)?.as_ptr());
            }
            topics.push(topic);
        }
        let mut pointers = Vec::from_iter(topics.iter().map(OwnedPointer::ptr));
        let event = ffi::admin_request(client, AdminOp::RD_KAFKA_ADMIN_OP_CREATETOPICS, timeout, |options, queue| {
            native::rd_kafka_AdminOptions_set_operation_timeout(options, millis(timeout), ptr::null_mut(), 0);
            native::rd_kafka_AdminOptions_set_validate_only(options, validate_only.into(), ptr::null_mut(), 0);
            native::rd_kafka_CreateTopics(client, pointers.as_mut_ptr(), pointers.len(), options, queue);
        });
        let event = event.map_err(|(code, explanation)| explained(code, explanation))?;
        let result = native::rd_kafka_event_CreateTopics_result(event.ptr()).as_ref().ok_or(Code::Fail)?;
        let mut count = 0;
        let results = native::rd_kafka_CreateTopics_result_topics(result, &raw mut count);
        let outcome = |index| {
            let topic = *results.add(index);
            let outcome = match native::rd_kafka_topic_result_error(topic).into() {
                Code::NoError => Ok(()),
                code => Err(explained(code, ffi::string(native::rd_kafka_topic_result_error_string(topic)))),
            };
            (ffi::string(native::rd_kafka_topic_result_name(topic)).unwrap_or_default(), outcome)
        };
        Ok((0..count).map(outcome).collect())
    }
}

fn explained(code: Code, explanation: Option<String>) -> TopicProblem {
    // Without a message from the broker, librdkafka repeats the description of the code.
    match explanation.filter(|explanation| !code.to_string().contains(explanation)) {
        Some(explanation) => TopicProblem::new(code, format!("{code}: {explanation}")),
        None => code.into(),
    }
}
