//! The Kafka cluster of a measurement: one broker on loopback, or three brokers behind the delayed link. Three brokers
//! need minutes to warm up, so one process can keep them running for later invocations.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread;

use rdkafka::ClientConfig;
use serde::{Deserialize, Serialize};

use super::link::{self, DISTANT, LOCAL, Link, REMOTE};
use super::spec::Spec;
use kit::{Broker, JvmProfile, Kafka, java, kafka_classpath, new_dir, seconds, wait_some};

/// Kafka maps two index files for each partition, of 10 MB by default, and the first write to each makes the kernel
/// read ahead in it. With a read-ahead of 8 MB, that costs 40 ms of CPU time per partition and would dominate a
/// measurement with many topics. The retention check is postponed because it would roll every emptied partition.
const PROPERTIES: &str = "\
log.index.size.max.bytes=131072
log.retention.check.interval.ms=86400000
log.initial.task.delay.ms=86400000";

/// The long session timeout keeps the controller from fencing a broker that is waiting for a CPU.
const REPLICATED_PROPERTIES: &str = "\
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,DISTANT:PLAINTEXT
default.replication.factor=3
min.insync.replicas=2
offsets.topic.num.partitions=1
broker.session.timeout.ms=60000
log.cleaner.enable=false";

/// A broker's port for distant clients is this plus its id. The cluster has a network namespace of its own.
const DISTANT_PORTS: usize = 9_000;

pub enum Cluster {
    Single(Kafka),
    Replicated { brokers: Vec<Broker>, _link: Link },
    Kept(KeptCluster),
}

/// Describes a replicated cluster that another process keeps running.
#[derive(Serialize, Deserialize)]
pub struct KeptCluster {
    owner: u32,
    bootstrap: String,
    pids: Vec<i32>,
}

impl Cluster {
    pub fn single() -> Cluster {
        eprintln!("bench: starting one broker");
        Cluster::Single(Kafka::builder().heap("1g").jvm(JvmProfile::Lasting).property(PROPERTIES).start())
    }

    /// Starts three brokers, and moves the calling thread into their namespace. Each advertises its address across the
    /// link, so the connections of clients and of followers are both delayed.
    pub fn replicated() -> Cluster {
        let classpath = kafka_classpath();
        let link = Link::create();
        eprintln!("bench: starting three brokers");
        let mut brokers: Vec<Broker> =
            (1..=3).map(|id| Broker::new(id, new_dir("kafka"), "1g", JvmProfile::Lasting, false, classpath)).collect();
        let controller_port = brokers[0].controller_port;
        for broker in &mut brokers {
            format_storage(broker, controller_port);
            broker.start_without_waiting();
        }
        brokers.iter().for_each(Broker::wait_ready);
        Cluster::Replicated { brokers, _link: link }
    }

    /// Returns the cluster that `file` describes, if its owner is running, and moves the calling thread into its
    /// namespace. If the owner is still warming the cluster up, this waits for it.
    pub fn kept(file: &Path) -> Option<Cluster> {
        let is_owned = || File::open(file).is_ok_and(|file| !try_lock(&file, libc::LOCK_SH));
        if !is_owned() {
            return None;
        }
        eprintln!("bench: using the cluster in {}, as soon as it is warm", file.display());
        let kept: KeptCluster = wait_some(seconds(900), "the cluster to be warm", || {
            assert!(is_owned(), "the process that kept the cluster has exited");
            serde_json::from_slice(&fs::read(file).ok()?).ok()
        });
        link::join(kept.owner);
        Some(Cluster::Kept(kept))
    }

    /// Describes the cluster that `start` returns in `file`, and keeps it until the process is terminated. This must
    /// run on the main thread, whose namespace the other processes enter.
    pub fn keep(file: &Path, start: impl FnOnce() -> Cluster) -> ! {
        let lock = File::options().create(true).append(true).open(file).expect("a file that describes the cluster");
        assert!(try_lock(&lock, libc::LOCK_EX), "another process already keeps the cluster in {}", file.display());
        lock.set_len(0).expect("a writable file");
        let cluster = start();
        let kept = KeptCluster { owner: std::process::id(), bootstrap: cluster.bootstrap(), pids: cluster.pids() };
        fs::write(file, serde_json::to_vec(&kept).expect("JSON")).expect("a writable file");
        eprintln!("bench: the cluster is ready; stop it with Ctrl-C or `kill {}`", kept.owner);
        loop {
            thread::park();
        }
    }

    pub fn bootstrap(&self) -> String {
        match self {
            Cluster::Single(kafka) => kafka.bootstrap(),
            Cluster::Replicated { brokers, .. } => {
                brokers.iter().map(|broker| format!("{REMOTE}:{}", broker.port)).collect::<Vec<_>>().join(",")
            }
            Cluster::Kept(kept) => kept.bootstrap.clone(),
        }
    }

    /// Returns the addresses through which the measured peer reaches the brokers.
    pub fn bootstrap_for(&self, spec: &Spec) -> String {
        if spec.distant { format!("{DISTANT}:{}", DISTANT_PORTS + 1) } else { self.bootstrap() }
    }

    /// Returns the process id of each broker.
    pub fn pids(&self) -> Vec<i32> {
        match self {
            Cluster::Single(kafka) => kafka.brokers().iter().map(Broker::pid).collect(),
            Cluster::Replicated { brokers, .. } => brokers.iter().map(Broker::pid).collect(),
            Cluster::Kept(kept) => kept.pids.clone(),
        }
    }

    pub fn client_config(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.bootstrap()).set("log_level", "3");
        config
    }
}

/// Configures a broker and formats its storage. The first broker is also the only controller.
fn format_storage(broker: &Broker, controller_port: u16) {
    let (roles, controller_listener) = match broker.id {
        1 => ("broker,controller", format!(",CONTROLLER://127.0.0.1:{controller_port}")),
        _ => ("broker", String::new()),
    };
    let properties = format!(
        "node.id={id}\nprocess.roles={roles}\ncontroller.quorum.voters=1@127.0.0.1:{controller_port}\n\
         listeners=PLAINTEXT://{LOCAL}:{port},DISTANT://{LOCAL}:{distant_port}{controller_listener}\n\
         advertised.listeners=PLAINTEXT://{REMOTE}:{port},DISTANT://{DISTANT}:{distant_port}\n\
         log.dirs={data}\n{PROPERTIES}\n{REPLICATED_PROPERTIES}\n",
        id = broker.id,
        port = broker.port,
        distant_port = DISTANT_PORTS + broker.id,
        data = broker.data_path().display()
    );
    let file = broker.write("server.properties", &properties);
    let mut command = java("128m");
    command.args(["kafka.tools.StorageTool", "format", "-t", "d2FscG9zdC1iZW5jaC0wMQ", "-c"]).arg(file);
    let output = command.output().expect("java");
    assert!(output.status.success(), "could not format the storage of broker {}: {output:?}", broker.id);
}

/// The lock lasts until the file is closed, so it cannot outlive its owner.
fn try_lock(file: &File, kind: libc::c_int) -> bool {
    // SAFETY: The descriptor is open.
    unsafe { libc::flock(file.as_raw_fd(), kind | libc::LOCK_NB) == 0 }
}
