//! Runs Debezium in a Kafka Connect worker that outlives the measurements, so that its JVM stays warm. Each measurement
//! has a connector of its own. Between them, the worker is suspended, and takes no CPU time from the other peers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::LazyLock;

use curl::easy::{Easy, List};

use super::meter::cpu_s;
use super::servers::{FULL_PUBLICATION, Servers};
use super::spec::{Peer, Spec, Workload};
use kit::{Process, free_port, http, log_tail, new_dir, repository, seconds, wait_for};

/// These settings give Debezium larger batches, a larger queue and a shorter poll interval. They also enable idempotence
/// and five requests in flight, both of which Kafka Connect turns off. They do not weaken the delivery guarantee.
const TUNED: &str = "\
max.batch.size=16384
max.queue.size=65536
poll.interval.ms=5
extended.headers.enabled=false
producer.override.acks=all
producer.override.enable.idempotence=true
producer.override.max.in.flight.requests.per.connection=5
producer.override.buffer.memory=134217728
producer.override.compression.type=lz4
";

/// The part of `buffer.memory` that one batch of every partition may take. The rest is for the requests in flight.
const OPEN_BATCHES_BYTES: u64 = 16 << 20;

/// The suspended worker of each peer. A worker whose measurement fails does not return here, and is killed.
#[derive(Clone, Default)]
pub struct IdleWorkers(Rc<RefCell<BTreeMap<Peer, Worker>>>);

impl IdleWorkers {
    pub fn contains(&self, peer: Peer) -> bool {
        self.0.borrow().contains_key(&peer)
    }
}

/// A standalone Kafka Connect process.
pub struct Worker {
    pub process: Process,
    peer: Peer,
    port: u16,
    log: PathBuf,
}

impl Worker {
    fn start(servers: &Servers, peer: Peer) -> Worker {
        let (work, port) = (new_dir("debezium"), free_port());
        let properties = format!(
            "bootstrap.servers={}\nlisteners=http://127.0.0.1:{port}\noffset.storage.file.filename={}\n\
             key.converter=org.apache.kafka.connect.storage.StringConverter\n\
             value.converter=org.apache.kafka.connect.storage.StringConverter\n\
             connector.client.config.override.policy=All\n",
            servers.cluster.bootstrap(),
            work.join("offsets").display()
        );
        let (file, log) = (work.join("worker.properties"), work.join("log"));
        fs::write(&file, properties).expect("the worker's properties");
        let mut command = Command::new("java");
        match peer {
            Peer::DebeziumBest => command.args(["-Xms2g", "-Xmx2g", "-XX:+UseParallelGC"]),
            _ => command.args(["-Xms256m", "-Xmx2g"]),
        };
        let logging = repository().join("scripts/kafka/log4j2.properties");
        command.arg(format!("-Dlog4j2.configurationFile={}", logging.display()));
        command.args(["-cp", classpath(), "org.apache.kafka.connect.cli.ConnectStandalone"]).arg(file);
        let output = fs::File::create(&log).expect("a file for the worker's output");
        command.stdin(Stdio::null()).stdout(output.try_clone().expect("a file")).stderr(output);
        let worker = Worker { process: Process::spawn(&peer.name(), &mut command), peer, port, log };
        wait_for(seconds(120), "Kafka Connect to start", || {
            assert!(worker.process.is_running(), "Kafka Connect exited\n{}", worker.log_tail());
            http::get(port, "/health").is_ok_and(|(status, _)| status == 200)
        });
        worker
    }

    fn request(&self, method: &str, path: &str, body: &str) {
        let send = || {
            let (mut request, mut headers) = (Easy::new(), List::new());
            headers.append("Content-Type: application/json")?;
            request.http_headers(headers)?;
            request.url(&format!("http://127.0.0.1:{}{path}", self.port))?;
            request.noproxy("*")?;
            request.post_fields_copy(body.as_bytes())?;
            request.custom_request(method)?;
            request.timeout(seconds(120))?;
            request.fail_on_error(true)?;
            request.perform()
        };
        send().unwrap_or_else(|error| panic!("{method} {path} failed: {error}\n{}", self.log_tail()));
    }

    pub fn log_tail(&self) -> String {
        log_tail(&self.peer.name(), &self.log, 40)
    }
}

/// The connector of one measurement.
pub struct Connector {
    pub worker: Worker,
    /// The CPU seconds that the worker used for earlier connectors.
    pub cpu_before_s: f64,
    path: String,
    returns_to: IdleWorkers,
}

impl Connector {
    pub fn start(servers: &Servers, spec: &Spec, slot: &str) -> Connector {
        // The time to start includes that of the JVM.
        let workers = if spec.workload == Workload::Start { IdleWorkers::default() } else { servers.workers.clone() };
        let idle = workers.0.borrow_mut().remove(&spec.peer);
        let worker = idle.unwrap_or_else(|| Worker::start(servers, spec.peer));
        let cpu_before_s = cpu_s(worker.process.pid()).expect("a running worker");
        // This resets the peak of the resident set to its current size.
        fs::write(format!("/proc/{}/clear_refs", worker.process.pid()), "5").expect("a running worker");
        worker.process.signal(libc::SIGCONT);
        let (path, properties) = (format!("/connectors/{slot}"), connector_properties(servers, spec, slot));
        let config = BTreeMap::from_iter(properties.lines().filter_map(|line| line.split_once('=')));
        worker.request("PUT", &format!("{path}/config"), &serde_json::to_string(&config).expect("JSON"));
        Connector { worker, cpu_before_s, path, returns_to: workers }
    }

    pub fn stop(self) {
        self.worker.request("DELETE", &self.path, "");
        self.worker.process.signal(libc::SIGSTOP);
        self.returns_to.0.borrow_mut().insert(self.worker.peer, self.worker);
    }
}

/// Unless the peer is tuned, the result contains only the settings that have no usable default.
fn connector_properties(servers: &Servers, spec: &Spec, slot: &str) -> String {
    let (host, sslmode) = Servers::route(spec);
    let required = format!(
        "connector.class=io.debezium.connector.postgresql.PostgresConnector\ntasks.max=1\n\
         topic.prefix={slot}\ndatabase.hostname={host}\ndatabase.port={}\ndatabase.sslmode={sslmode}\n\
         database.user=postgres\ndatabase.password=unused\ndatabase.dbname=bench\nplugin.name=pgoutput\n\
         slot.name={slot}\n\
         publication.name={FULL_PUBLICATION}\npublication.autocreate.mode=disabled\n\
         table.include.list=public.outbox_messages\nsnapshot.mode=no_data\ntransforms=outbox\n\
         transforms.outbox.type=io.debezium.transforms.outbox.EventRouter\n\
         transforms.outbox.table.field.event.id=message_id\ntransforms.outbox.table.field.event.key=aggregate_id\n\
         transforms.outbox.table.field.event.payload=payload\n\
         transforms.outbox.table.fields.additional.placement=event_type:header:eventType\n\
         transforms.outbox.route.by.field=aggregate_type\nproducer.override.bootstrap.servers={}\n",
        servers.postgres.port,
        servers.cluster.bootstrap_for(spec)
    );
    if spec.peer == Peer::DebeziumDefault {
        return required;
    }
    // The producer reserves a whole batch for each partition, and blocks when these fill `buffer.memory`.
    let batch_size = (OPEN_BATCHES_BYTES / spec.all_partitions()).clamp(16 << 10, 512 << 10);
    // Above a low rate, small requests make replicating brokers take the CPU time that the connector needs.
    let linger_ms = match spec {
        Spec { replicated: true, workload: Workload::Drain, .. } => 250,
        Spec { replicated: true, rate: 5000.., .. } => 50,
        _ => 5,
    };
    format!("{required}{TUNED}producer.override.batch.size={batch_size}\nproducer.override.linger.ms={linger_ms}\n")
}

/// Downloads Debezium on first use.
pub fn classpath() -> &'static str {
    static CLASSPATH: LazyLock<String> = LazyLock::new(|| {
        let fetch = repository().join("benches/debezium/fetch");
        let output = Command::new(&fetch).stderr(Stdio::inherit()).output().expect("bash, for benches/debezium/fetch");
        assert!(output.status.success(), "{} failed, as reported above", fetch.display());
        String::from_utf8(output.stdout).expect("a class path").trim().to_owned()
    });
    &CLASSPATH
}
