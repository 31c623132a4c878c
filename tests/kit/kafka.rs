//! A real Apache Kafka cluster, and the administrative requests that tests make of it. A test that stops or
//! reconfigures the brokers starts its own cluster. One that freezes or delays them takes a turn, and all others share one.

use std::fs::File;
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, NewPartitions, NewTopic, ResourceSpecifier, TopicReplication,
};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::metadata::MetadataPartition;
use rdkafka::types::RDKafkaErrorCode::TopicAlreadyExists;
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use super::audit;
use super::broker::Broker;
use super::certs::CertificateAuthority;
use super::jvm::{JvmProfile, java};
use super::kafka_builder::{AUTHORIZER, KafkaBuilder, REPLICAS_MAX, SCRAM_USER};
use super::run::new_dir;
use super::sql::block_on;
use super::wait::{seconds, wait_for, wait_some};

mod acls;
mod clients;
pub(super) mod leftovers;
mod turns;
mod users;

const SHARED: &str = "kafka";
const WITHOUT_AUTO_CREATE: &str = "kafka-without-auto-create";
const WITH_SCRAM: &str = "kafka-with-scram";

/// A function that returns a shared broker, and starts it if necessary.
type SharedBroker = fn() -> &'static Kafka;

const SHARED_BROKERS: [(&str, SharedBroker); 3] = [
    (SHARED, Kafka::shared),
    (WITHOUT_AUTO_CREATE, Kafka::shared_without_auto_create),
    (WITH_SCRAM, Kafka::shared_with_scram),
];

/// A running Kafka cluster.
pub struct Kafka {
    pub(super) brokers: Vec<Broker>,
    /// The lock on a cluster on which tests take turns. It is released after the brokers' proxies have stopped.
    _turn: Option<File>,
}

impl Kafka {
    /// Returns the broker that all tests of a run share. Tests must not disrupt it, and must use unique topic names.
    pub fn shared() -> &'static Kafka {
        static BROKER: LazyLock<Kafka> = LazyLock::new(|| {
            let compaction =
                "log.cleaner.enable=true\nlog.cleaner.backoff.ms=500\nlog.cleaner.dedupe.buffer.size=2097152";
            Kafka::builder().heap("1g").property(compaction).start_shared(SHARED).keeping_clients()
        });
        &BROKER
    }

    /// Returns a shared broker that does not create topics automatically.
    pub fn shared_without_auto_create() -> &'static Kafka {
        static BROKER: LazyLock<Kafka> = LazyLock::new(|| {
            Kafka::builder()
                .property("auto.create.topics.enable=false")
                .start_shared(WITHOUT_AUTO_CREATE)
                .keeping_clients()
        });
        &BROKER
    }

    /// Returns a shared broker with TLS and SCRAM, whose CA is [`CertificateAuthority::shared`]. [`SCRAM_USER`] may do
    /// everything, and a user from [`Kafka::add_user`] only what was granted.
    pub fn shared_with_scram() -> &'static Kafka {
        static BROKER: LazyLock<Kafka> = LazyLock::new(|| {
            let authority = CertificateAuthority::shared();
            let builder = Kafka::builder().secure(authority.issue(&["localhost"]), &authority);
            let authorizer = format!("{AUTHORIZER};User:{SCRAM_USER}");
            builder.property(&authorizer).start_shared(WITH_SCRAM).keeping_clients()
        });
        &BROKER
    }

    /// Starts a broker for this test only, with the kit's default properties.
    pub fn start_own() -> Kafka {
        Kafka::builder().start()
    }

    /// Returns a handle that can only be a client of the broker on this plaintext port.
    pub(super) fn at(port: u16) -> Kafka {
        let mut broker = Broker::new(1, new_dir("client"), "", JvmProfile::Quick, false, "");
        broker.port = port;
        Kafka::of(vec![broker])
    }

    pub(super) fn of(brokers: Vec<Broker>) -> Kafka {
        Kafka { brokers, _turn: None }
    }

    pub fn builder() -> KafkaBuilder {
        KafkaBuilder::default()
    }

    pub fn brokers(&self) -> &[Broker] {
        &self.brokers
    }

    /// Returns the broker at this zero-based index.
    pub fn broker(&mut self, index: usize) -> &mut Broker {
        &mut self.brokers[index]
    }

    pub fn bootstrap(&self) -> String {
        self.addresses("127.0.0.1", |broker| broker.port)
    }

    /// The address of the TLS listener, whose certificate must name `localhost`.
    pub fn secure_bootstrap(&self) -> String {
        self.addresses("localhost", |broker| broker.secure_port)
    }

    /// The addresses of the proxies. A client that bootstraps from them reaches every broker through its proxy.
    pub fn proxied_bootstrap(&self) -> String {
        self.addresses("127.0.0.1", |broker| broker.proxy.as_ref().expect("a Kafka built with proxies").port)
    }

    fn addresses(&self, host: &str, port: impl Fn(&Broker) -> u16) -> String {
        let addresses: Vec<String> = self.brokers.iter().map(|broker| format!("{host}:{}", port(broker))).collect();
        let addresses = addresses.join(",");
        audit::settings::note_cluster(&addresses, self.brokers[0].port);
        addresses
    }

    /// Starts or restarts the brokers, and waits until they are ready.
    pub fn start(&mut self) {
        self.start_without_waiting();
        self.wait_ready();
    }

    /// Starts a broker from [`KafkaBuilder::start_first`].
    pub fn add_broker(&mut self, mut broker: Broker) {
        broker.start();
        self.brokers.push(broker);
    }

    pub fn start_without_waiting(&mut self) {
        self.brokers.iter_mut().for_each(Broker::start_without_waiting);
    }

    pub fn wait_ready(&self) {
        self.brokers.iter().for_each(Broker::wait_ready);
    }

    /// Shuts the brokers down gracefully.
    pub fn stop(&mut self) {
        self.brokers.iter_mut().for_each(Broker::stop);
    }

    pub fn kill9(&mut self) {
        self.brokers.iter_mut().for_each(Broker::kill9);
    }

    /// Freezes the brokers with SIGSTOP. Their sockets stay open, but they do not respond.
    pub fn pause(&self) {
        self.brokers.iter().for_each(Broker::pause);
    }

    pub fn resume(&self) {
        self.brokers.iter().for_each(Broker::resume);
    }

    /// Returns a client configuration for the plaintext listener.
    pub fn client_config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.bootstrap()).set("log_level", "3");
        config
    }

    /// Creates a topic, and waits until every partition has a leader.
    #[track_caller]
    pub fn create_topic(&self, name: &str, partitions: i32, configs: &[(&str, &str)]) {
        let replicas = self.brokers.len().min(REPLICAS_MAX) as i32;
        self.create(name, partitions, TopicReplication::Fixed(replicas), configs);
    }

    /// Creates a topic with a replica of each partition on each of `brokers`, some of which may be stopped.
    #[track_caller]
    pub fn create_topic_on(&self, name: &str, partitions: usize, brokers: &[i32]) {
        self.create_topic_with_replicas(name, &vec![brokers; partitions]);
    }

    /// Creates a topic with one partition for each list of brokers.
    #[track_caller]
    pub fn create_topic_with_replicas(&self, name: &str, partitions: &[&[i32]]) {
        self.create(name, partitions.len() as i32, TopicReplication::Variable(partitions), &[]);
    }

    #[track_caller]
    fn create(&self, name: &str, partitions: i32, replicas: TopicReplication<'_>, configs: &[(&str, &str)]) {
        let mut topic = NewTopic::new(name, partitions, replicas);
        topic.config = configs.to_vec();
        let admin = self.admin();
        // A repeated request must not hide a topic that existed before.
        assert!(self.brokers.len() == 1 || !self.topics().contains(&name.to_owned()), "the topic {name} exists");
        let created = block_on(admin.create_topics([&topic], &options())).expect("an answer from Kafka");
        // After the election of a new controller, a broker repeats the request, which may already have been committed.
        let was_repeated = self.brokers.len() > 1 && matches!(created[..], [Err((_, TopicAlreadyExists))]);
        assert!(was_repeated || created.iter().all(Result::is_ok), "creating the topic {name}: {created:?}");
        wait_for(seconds(30), "leaders of the new topic", || {
            let metadata = admin.inner().fetch_metadata(Some(name), seconds(5));
            metadata.is_ok_and(|metadata| {
                metadata.topics().iter().any(|topic| {
                    topic.partitions().len() == partitions as usize
                        && topic.partitions().iter().all(|partition| partition.leader() >= 0)
                })
            })
        });
    }

    /// Deletes a topic, and waits until the broker no longer lists it.
    #[track_caller]
    pub fn delete_topic(&self, name: &str) {
        let deleted = block_on(self.admin().delete_topics(&[name], &options())).expect("an answer from Kafka");
        assert!(deleted.iter().all(Result::is_ok), "deleting the topic {name}: {deleted:?}");
        wait_for(seconds(30), "the topic to be gone", || !self.topics().contains(&name.to_owned()));
    }

    /// Grows the topic to `partitions`, and waits until the leader of each one responds.
    #[track_caller]
    pub fn add_partitions(&self, name: &str, partitions: usize) {
        let more = NewPartitions::new(name, partitions);
        let added = block_on(self.admin().create_partitions([&more], &options())).expect("an answer from Kafka");
        assert!(added.iter().all(Result::is_ok), "adding partitions to {name}: {added:?}");
        wait_for(seconds(30), "the new partitions", || self.partition_count(name) as usize >= partitions);
        self.count(&[name]);
    }

    /// Replaces the topic's own settings.
    #[track_caller]
    pub fn alter_topic(&self, name: &str, configs: &[(&str, &str)]) {
        alter_with(&self.admin(), name, configs).unwrap_or_else(|error| panic!("changing the topic {name}: {error}"));
    }

    /// Returns whether every partition of the non-internal topics has a leader and all replicas in sync. Returns false
    /// if no broker responds within two seconds.
    pub fn is_in_sync(&self) -> bool {
        let Ok(metadata) = self.admin().inner().fetch_metadata(None, seconds(2)) else { return false };
        let whole = |partition: &MetadataPartition| {
            partition.leader() >= 0 && partition.isr().len() == partition.replicas().len()
        };
        let topics = metadata.topics().iter().filter(|topic| !topic.name().starts_with("__"));
        topics.flat_map(|topic| topic.partitions()).all(whole)
    }

    /// Deletes the records of a partition that precede `offset`.
    #[track_caller]
    pub fn delete_records(&self, topic: &str, partition: i32, offset: i64) {
        let mut before = TopicPartitionList::new();
        before.add_partition_offset(topic, partition, Offset::Offset(offset)).expect("an offset");
        let cut = block_on(self.admin().delete_records(&before, &options())).expect("an answer from Kafka");
        assert!(cut.elements().iter().all(|part| part.error().is_ok()), "cutting {topic}: {cut:?}");
    }

    /// Builds the `java` command for one of Kafka's tools, which shares most of its classes with the broker.
    pub(super) fn tool(&self, heap: &str) -> Command {
        let mut command = java(heap);
        command.args(&self.brokers[0].class_archive);
        command
    }

    /// Runs `kafka-acls.sh` with space-separated arguments. This is for commands that walpost or the manual prints, because
    /// [`Kafka::grant`] needs no JVM.
    #[track_caller]
    pub fn acl(&self, arguments: &str) {
        let mut command = self.tool("128m");
        command.arg("org.apache.kafka.tools.AclCommand").args(["--bootstrap-server", &self.bootstrap()]);
        let output = command.args(arguments.split_whitespace()).output().expect("java");
        let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && !said.contains("Error"), "kafka-acls {arguments}: {said}");
    }

    /// Runs `kafka-configs.sh --alter --add-config CONFIG` for a user or a client.
    #[track_caller]
    pub fn configure(&self, entity_type: &str, name: &str, config: &str) {
        let mut command = self.tool("128m");
        command.arg("kafka.admin.ConfigCommand").args(["--bootstrap-server", &self.bootstrap(), "--alter"]);
        super::postgres::checked(command.args([
            "--entity-type",
            entity_type,
            "--entity-name",
            name,
            "--add-config",
            config,
        ]));
    }

    /// Runs `kafka-reassign-partitions.sh`, which puts the replicas of a topic's only partition on these brokers.
    #[track_caller]
    pub fn reassign(&self, topic: &str, brokers: &[i32]) {
        let plan = serde_json::json!({ "partitions": [{ "topic": topic, "partition": 0, "replicas": brokers }] });
        let file = new_dir("reassignment").join("replicas.json");
        std::fs::write(&file, plan.to_string()).expect("a writable folder");
        let mut command = self.tool("128m");
        command.arg("org.apache.kafka.tools.reassign.ReassignPartitionsCommand");
        command.args(["--bootstrap-server", &self.bootstrap(), "--execute", "--reassignment-json-file"]);
        super::postgres::checked(command.arg(file));
    }

    /// Returns the number of replicas of each partition.
    pub fn replica_counts(&self, topic: &str) -> Vec<usize> {
        let metadata = self.admin().inner().fetch_metadata(Some(topic), seconds(20)).expect("an answer from Kafka");
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
        partitions.map(|partition| partition.replicas().len()).collect()
    }

    /// Returns the value that a setting has for a topic.
    pub fn topic_setting(&self, topic: &str, name: &str) -> String {
        let resource = [ResourceSpecifier::Topic(topic)];
        let described = block_on(self.admin().describe_configs(&resource, &options())).expect("an answer from Kafka");
        described[0].as_ref().expect("the settings").get(name).and_then(|entry| entry.value.clone()).expect("a value")
    }

    /// Lists the topics, except for internal ones, whose names begin with two underscores.
    pub fn topics(&self) -> Vec<String> {
        let metadata = wait_some(seconds(120), "the list of topics", || {
            self.admin().inner().fetch_metadata(None, seconds(20)).ok()
        });
        let names = metadata.topics().iter().map(|topic| topic.name().to_owned());
        names.filter(|name| !name.starts_with("__")).collect()
    }
}

/// Replaces a topic's own settings, using the given client configuration.
pub fn alter_topic(client: &ClientConfig, name: &str, configs: &[(&str, &str)]) -> KafkaResult<()> {
    alter_with(&client.create()?, name, configs)
}

fn alter_with(admin: &AdminClient<DefaultClientContext>, name: &str, configs: &[(&str, &str)]) -> KafkaResult<()> {
    let mut change = AlterConfig::new(ResourceSpecifier::Topic(name));
    for (key, value) in configs {
        change = change.set(key, value);
    }
    let altered = block_on(admin.alter_configs([&change], &options()))?;
    altered.into_iter().try_for_each(|of_topic| of_topic.map(drop).map_err(|(_, code)| KafkaError::AdminOp(code)))
}

fn options() -> AdminOptions {
    AdminOptions::new().operation_timeout(Some(Duration::from_secs(20))).request_timeout(Some(Duration::from_secs(20)))
}
