//! Configures, formats and starts Kafka clusters.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::broker::Broker;
use super::certs::{Certificate, CertificateAuthority};
use super::jvm::{JvmProfile, installation_id, java_as};
use super::kafka::Kafka;
use super::postgres::checked;
use super::programs::{kafka_classpath, kafka_classpath_of, repository};
use super::run::new_dir;
use super::shared;

/// A user of the TLS listener.
pub const SCRAM_USER: &str = "relay";
pub const SCRAM_PASSWORD: &str = "correct horse; battery staple";

/// Properties that enable ACLs. A user of the TLS listener may do only what was granted, and clients of the plaintext
/// listener may do everything.
pub const AUTHORIZER: &str = "\
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS";

/// Properties with which the TLS listener accepts unsigned JSON web tokens.
pub const OAUTHBEARER: &str = "sasl.enabled.mechanisms=OAUTHBEARER\n\
    listener.name.secure.oauthbearer.sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule \
    required unsecuredLoginStringClaim_sub=\"broker\";";

/// The configuration of a Kafka cluster that has not yet been started.
pub struct KafkaBuilder {
    brokers: usize,
    heap: &'static str,
    jvm: JvmProfile,
    classpath: String,
    proxied: bool,
    properties: Vec<String>,
    secure: Option<(Certificate, String)>,
    cluster_id: &'static str,
    advertised_host: &'static str,
    zookeeper_port: Option<u16>,
    /// The number of brokers that are also controllers, if not all are.
    controllers: Option<usize>,
}

const CLUSTER_ID: &str = "d2FscG9zdC10ZXN0LTAwMQ";

impl Default for KafkaBuilder {
    fn default() -> KafkaBuilder {
        KafkaBuilder {
            brokers: 1,
            heap: "512m",
            jvm: JvmProfile::Quick,
            classpath: kafka_classpath().to_owned(),
            proxied: false,
            properties: Vec::new(),
            secure: None,
            cluster_id: CLUSTER_ID,
            advertised_host: "127.0.0.1",
            zookeeper_port: None,
            controllers: None,
        }
    }
}

impl KafkaBuilder {
    /// Sets the number of brokers, each of which is also a controller. Topics get a replica on up to three of them.
    pub fn brokers(mut self, count: usize) -> Self {
        self.brokers = count;
        self
    }

    /// Sets the maximum heap size of each broker, in the syntax of `-Xmx`.
    pub fn heap(mut self, heap: &'static str) -> Self {
        self.heap = heap;
        self
    }

    /// Sets the JVM options of each broker. The default favors a fast start.
    pub fn jvm(mut self, jvm: JvmProfile) -> Self {
        self.jvm = jvm;
        self
    }

    /// Selects another release of Apache Kafka, which is downloaded on first use.
    pub fn version(mut self, version: &str) -> Self {
        self.classpath = kafka_classpath_of(version);
        self
    }

    /// Builds a `java` command with the jars of the selected release.
    pub fn java(&self) -> Command {
        java_as(JvmProfile::Quick, "128m", &self.classpath)
    }

    /// Makes the brokers keep their metadata in the ZooKeeper on this port, which requires a release before 4.0.
    pub fn zookeeper(mut self, port: u16) -> Self {
        self.zookeeper_port = Some(port);
        self
    }

    /// Makes the TLS listener accept the OAUTHBEARER tokens that this URL accepts. See `TokenValidator.java`.
    pub fn token_validator(mut self, url: &str) -> Self {
        let classes = shared::once_per_run("token-validator", |dir| {
            let source = repository().join("tests/kit/TokenValidator.java");
            let options = ["-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", kafka_classpath(), "-d"];
            checked(Command::new("javac").args(options).arg(dir).arg(source));
        });
        self.classpath += &format!(":{}", classes.display());
        self.property(&format!(
            "sasl.enabled.mechanisms=OAUTHBEARER\n\
             listener.name.secure.oauthbearer.sasl.server.callback.handler.class=TokenValidator\n\
             listener.name.secure.oauthbearer.sasl.jaas.config=\
             org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
             unsecuredLoginStringClaim_sub=\"broker\" validator=\"{url}\";"
        ))
    }

    /// Puts a [`super::Proxy`] in front of each broker. See [`Kafka::proxied_bootstrap`].
    pub fn proxied(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Adds a line to `server.properties`. Later lines take precedence.
    pub fn property(mut self, line: &str) -> Self {
        self.properties.push(line.to_owned());
        self
    }

    /// Adds a listener with TLS and SASL/SCRAM-SHA-256 for [`SCRAM_USER`]; see [`Kafka::secure_bootstrap`].
    pub fn secure(mut self, certificate: Certificate, authority: &CertificateAuthority) -> Self {
        self.secure = Some((certificate, authority.pem()));
        self
    }

    /// Sets the cluster id. By default, all clusters of the kit have the same id.
    pub fn cluster_id(mut self, id: &'static str) -> Self {
        self.cluster_id = id;
        self
    }

    /// Sets the host name that the plaintext listener advertises. Only clients that can resolve it reach the broker.
    pub fn advertised_host(mut self, host: &'static str) -> Self {
        self.advertised_host = host;
        self
    }

    pub fn start(self) -> Kafka {
        let mut kafka = self.configure(|_| new_dir("kafka"));
        self.use_class_archive(&mut kafka);
        kafka.start();
        kafka
    }

    /// Starts a cluster of only the first broker, and returns the others for [`Kafka::add_broker`].
    pub fn start_first(mut self) -> (Kafka, Vec<Broker>) {
        self.controllers = Some(1);
        self.properties.push("default.replication.factor=1".to_owned());
        let mut kafka = self.configure(|_| new_dir("kafka"));
        self.use_class_archive(&mut kafka);
        let others = kafka.brokers.split_off(1);
        kafka.start();
        (kafka, others)
    }

    /// Returns a cluster that all tests of the run share. The first test that asks for `name` starts it.
    pub(super) fn start_shared(self, name: &str) -> Kafka {
        let dir = shared::once_per_run(name, |dir| {
            let mut kafka = self.configure(|id| {
                let home = dir.join(id.to_string());
                fs::create_dir(&home).expect("a new folder");
                home
            });
            self.use_class_archive(&mut kafka);
            kafka.start();
            kafka.brokers.into_iter().for_each(Broker::share);
        });
        let broker = |id: usize| Broker::shared_in(id, dir.join(id.to_string()), &self.classpath);
        let mut kafka = Kafka::of((1..=self.brokers).map(broker).collect());
        self.use_class_archive(&mut kafka);
        kafka
    }

    fn configure(&self, home: impl Fn(usize) -> PathBuf) -> Kafka {
        let broker = |id| Broker::new(id, home(id), self.heap, self.jvm, self.proxied, &self.classpath);
        let brokers: Vec<Broker> = (1..=self.brokers).map(broker).collect();
        for broker in &brokers {
            let properties = self.server_properties(broker, &brokers);
            broker.write("server.properties", &properties);
            if self.zookeeper_port.is_some() {
                continue;
            }
            let data = properties.lines().rev().find_map(|line| line.strip_prefix("log.dirs=")).expect("log.dirs");
            checked(Command::new("cp").arg("-r").arg(self.formatted_storage(broker, &properties)).arg(data));
        }
        Kafka::of(brokers)
    }

    /// Formatting the storage starts a JVM, and its result depends on few settings, so brokers begin with a copy.
    fn formatted_storage(&self, broker: &Broker, properties: &str) -> PathBuf {
        let (installation, secure) = (installation_id(&self.classpath), self.secure.is_some());
        let is_controller = self.is_controller(broker);
        let name = format!("kafka-storage-{installation:x}-{}-{}-{secure}-{is_controller}", self.cluster_id, broker.id);
        let format = |dir: &Path| {
            let file = dir.join("server.properties");
            fs::write(&file, format!("{properties}log.dirs={}/log\n", dir.display())).expect("a writable folder");
            let mut command = self.java();
            command.args(["kafka.tools.StorageTool", "format", "-t", self.cluster_id, "-c"]).arg(file);
            if secure {
                command.arg("--add-scram");
                command.arg(format!("SCRAM-SHA-256=[name={SCRAM_USER},password=\"{SCRAM_PASSWORD}\"]"));
            }
            checked(&mut command);
        };
        shared::once_per_run(&name, format).join("log")
    }

    /// Most of a broker's start is the loading of classes, which Java can map from an archive instead. A broker that
    /// is started and stopped once writes that archive. Java ignores an archive that is missing or does not fit.
    fn use_class_archive(&self, kafka: &mut Kafka) {
        if self.jvm != JvmProfile::Quick || self.classpath != kafka_classpath() {
            return;
        }
        let dir = shared::cached(&format!("kafka-classes-{:x}", installation_id(&self.classpath)), |dir| {
            let mut first = KafkaBuilder::default().configure(|_| new_dir("kafka"));
            first.brokers[0].class_archive = Some(format!("-XX:ArchiveClassesAtExit={}/classes.jsa", dir.display()));
            first.start();
            first.create_topic("warm-up", 1, &[]);
            first.read(&["warm-up"]);
            first.stop();
        });
        for broker in &mut kafka.brokers {
            broker.class_archive = Some(format!("-XX:SharedArchiveFile={}/classes.jsa", dir.display()));
        }
    }

    fn is_controller(&self, broker: &Broker) -> bool {
        self.controllers.is_none_or(|controllers| broker.id <= controllers)
    }

    fn server_properties(&self, broker: &Broker, all: &[Broker]) -> String {
        let mut listeners = format!("PLAINTEXT://127.0.0.1:{}", broker.port);
        let mut tls = String::new();
        if let Some((certificate, authority_pem)) = &self.secure {
            // A PEM key store for Kafka is one file that holds the key, followed by the chain.
            let keystore = broker.write("keystore.pem", &format!("{}{}", certificate.key_pem, certificate.chain_pem));
            let truststore = broker.write("truststore.pem", authority_pem);
            listeners += &format!(",SECURE://localhost:{}", broker.secure_port);
            tls = format!(
                "ssl.keystore.type=PEM\nssl.keystore.location={}\nssl.truststore.type=PEM\nssl.truststore.location={}\n\
                 sasl.enabled.mechanisms=SCRAM-SHA-256\n\
                 listener.name.secure.scram-sha-256.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;\n",
                keystore.display(),
                truststore.display()
            );
        }
        let mut advertised =
            listeners.replace("PLAINTEXT://127.0.0.1", &format!("PLAINTEXT://{}", self.advertised_host));
        if let Some(proxy) = &broker.proxy {
            listeners += &format!(",PROXIED://127.0.0.1:{}", proxy.upstream);
            advertised += &format!(",PROXIED://127.0.0.1:{}", proxy.port);
        }
        let (id, controller_port, replicas) = (broker.id, broker.controller_port, all.len().min(REPLICAS_MAX));
        let voters: Vec<String> = all
            .iter()
            .filter(|voter| self.is_controller(voter))
            .map(|voter| format!("{}@127.0.0.1:{}", voter.id, voter.controller_port))
            .collect();
        let role = match self.zookeeper_port {
            Some(port) => format!(
                "broker.id={id}\nzookeeper.connect=127.0.0.1:{port}\nzookeeper.connection.timeout.ms=120000\n\
                 listeners={listeners}"
            ),
            None if !self.is_controller(broker) => format!(
                "process.roles=broker\nnode.id={id}\ncontroller.quorum.voters={}\nlisteners={listeners}\n\
                 controller.listener.names=CONTROLLER",
                voters.join(",")
            ),
            None => format!(
                "process.roles=broker,controller\nnode.id={id}\ncontroller.quorum.voters={}\n\
                 listeners={listeners},CONTROLLER://127.0.0.1:{controller_port}\ncontroller.listener.names=CONTROLLER",
                voters.join(",")
            ),
        };
        let frugal = if self.jvm == JvmProfile::Quick { FRUGAL_PROPERTIES } else { "" };
        format!(
            "{role}\nadvertised.listeners={advertised}\ninter.broker.listener.name=PLAINTEXT\n\
             listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PROXIED:PLAINTEXT,SECURE:SASL_SSL\n\
             log.dirs={}\ndefault.replication.factor={replicas}\n{COMMON_PROPERTIES}{frugal}{tls}{}\n",
            broker.data_path().display(),
            self.properties.join("\n")
        )
    }
}

pub(super) const REPLICAS_MAX: usize = 3;

/// Properties for small brokers that start and stop quickly. Topics get four partitions, so that tests cover
/// partitioning.
const COMMON_PROPERTIES: &str = "\
num.partitions=4
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
group.initial.rebalance.delay.ms=0
log.cleaner.enable=false
";

/// These halve the CPU time of an idle broker, whose threads wake up several times per second and whose controller
/// otherwise writes an empty record twice per second. The brokers of a benchmark keep the defaults.
const FRUGAL_PROPERTIES: &str = "\
metadata.max.idle.interval.ms=0
num.network.threads=1
num.io.threads=2
background.threads=2
group.coordinator.threads=1
";
