//! Adds SCRAM users through librdkafka, whose request the `rdkafka` crate does not wrap.

use std::ffi::CString;
use std::ptr;

use rdkafka::ClientConfig;
use rdkafka::bindings::{self as native, rd_kafka_ScramMechanism_t as Mechanism};
use rdkafka::producer::{BaseProducer, Producer};
use rdkafka::types::RDKafkaErrorCode;

use super::Kafka;
use super::acls::ANSWER_WITHIN_MS;
use crate::{CertificateAuthority, SCRAM_PASSWORD, seconds, unique, wait_for};

/// The least number that Kafka accepts.
const ITERATIONS: i32 = 4096;

impl Kafka {
    /// Adds a user without ACLs to [`Kafka::shared_with_scram`], and returns its name once it can log in with
    /// [`SCRAM_PASSWORD`].
    #[track_caller]
    pub fn add_user(&self) -> String {
        let user = format!("user-{}", unique());
        let name = CString::new(user.as_str()).expect("no zero byte");
        let admin = self.admin();
        let client = admin.inner().native_ptr();
        // SAFETY: the client and the strings outlive these calls, and each object is destroyed once, after its last use.
        let error = unsafe {
            let mut credential = native::rd_kafka_UserScramCredentialUpsertion_new(
                name.as_ptr(),
                Mechanism::RD_KAFKA_SCRAM_MECHANISM_SHA_256,
                ITERATIONS,
                SCRAM_PASSWORD.as_ptr(),
                SCRAM_PASSWORD.len(),
                ptr::null(),
                0,
            );
            let queue = native::rd_kafka_queue_new(client);
            native::rd_kafka_AlterUserScramCredentials(client, &raw mut credential, 1, ptr::null(), queue);
            let event = native::rd_kafka_queue_poll(queue, ANSWER_WITHIN_MS);
            assert!(!event.is_null(), "Kafka did not answer");
            let error = RDKafkaErrorCode::from(native::rd_kafka_event_error(event));
            native::rd_kafka_event_destroy(event);
            native::rd_kafka_queue_destroy(queue);
            native::rd_kafka_UserScramCredentialAlteration_destroy(credential);
            error
        };
        assert_eq!(error, RDKafkaErrorCode::NoError, "adding the user {user}");

        let authority = CertificateAuthority::shared();
        let mut login = ClientConfig::new();
        login.set("bootstrap.servers", self.secure_bootstrap()).set("security.protocol", "SASL_SSL");
        login.set("sasl.mechanism", "SCRAM-SHA-256").set("sasl.username", &user).set("sasl.password", SCRAM_PASSWORD);
        login.set("ssl.ca.location", authority.path.to_str().expect("a plain path")).set("log_level", "0");
        let producer: BaseProducer = login.create().expect("a producer");
        wait_for(seconds(60), "the new user's login", || producer.client().fetch_metadata(None, seconds(5)).is_ok());
        user
    }
}
