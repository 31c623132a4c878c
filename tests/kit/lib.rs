//! The test kit: real servers, the built binary, workloads, and the comparison of what was committed with what arrived.
//! Nothing of walpost's library is used here, so that the tests see only what a user sees.

mod audit;
mod broker;
mod browser;
mod numbered;
mod certs;
mod channel;
mod clock;
mod copies;
mod disk;
pub mod http;
mod jvm;
mod kafka;
mod kafka_builder;
mod murmur2;
mod outbox;
mod patroni;
mod postgres;
mod producer;
mod programs;
mod proxy;
mod read;
mod run;
mod fixture;
mod shared;
mod skip;
mod sql;
mod text_outbox;
mod upgrade;
mod verify;
mod wait;
mod walpost;
mod web;
mod workload;

pub use audit::disable_audit;
pub use broker::Broker;
pub use browser::{Browser, RenderedPage};
pub use certs::{Certificate, CertificateAuthority};
pub use channel::HeldPoint;
pub use clock::IdleOnlyStopwatch;
pub use copies::ARCHIVING;
pub use disk::SmallDisk;
pub use fixture::OutboxFixture;
pub use jvm::{JvmProfile, java};
pub use kafka::{Kafka, alter_topic};
pub use kafka_builder::{AUTHORIZER, OAUTHBEARER, SCRAM_PASSWORD, SCRAM_USER};
pub use murmur2::partition;
pub use numbered::NumberedOutbox;
pub use outbox::{DAILY_TABLE, OutboxRow, TABLES, TablePreset, insert};
pub use patroni::Patroni;
pub use postgres::{Postgres, ShutdownMode, children_of, listening};
pub use producer::Producer;
pub use programs::{
    MAJOR, MAJORS, binary, kafka_classpath, postgres_bindir, preloaded_library, repository, target_dir,
};
pub use proxy::Proxy;
pub use read::ConsumedRecord;
pub use run::{Process, free_port, log_tail, new_dir, unique};
pub use skip::skip;
pub use sql::{Sql, block_on, explain};
pub use text_outbox::{EVENT_COLUMNS, PUBLISHED_TABLES, ShortPayloadOutbox, unfollowed_rename};
pub use verify::{ExpectedRecord, POLLER, PositionToken, RecordClassification, VerificationReport, Verifier, verify};
pub use wait::{hold, pace, seconds, wait_count, wait_for, wait_some};
pub use walpost::{CommandOutput, DoctorCheck, Walpost, WalpostCommand, walpost};
pub use web::{HttpRequest, serve, serve_tls};
pub use workload::{Random, RunningWorkload, WorkloadSettings, noise};

/// A test program ends with C's `exit` while Kafka clients are still closing in the background. OpenSSL would then free
/// what they use, unless its first initialization is this one, which installs no exit handler.
#[cfg(target_os = "linux")]
#[used]
#[unsafe(link_section = ".init_array")]
static INITIALIZE_OPENSSL: extern "C" fn() = {
    extern "C" fn initialize() {
        openssl::init();
    }
    initialize
};
