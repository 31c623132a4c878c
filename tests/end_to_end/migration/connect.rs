//! Debezium in Kafka Connect, which `benches/debezium/fetch` downloads once (40 MB).

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use kit::*;

/// A Kafka Connect worker that runs Debezium connectors. It starts without stored offsets.
pub struct ConnectWorker {
    process: Process,
    log: PathBuf,
    /// The port of the REST API.
    port: u16,
    /// The directory that holds `worker.properties` and a numbered file for each connector.
    pub dir: PathBuf,
}

impl ConnectWorker {
    pub fn start(kafka: &Kafka, connectors: &[String]) -> ConnectWorker {
        let (dir, port) = (new_dir("debezium"), free_port());
        let worker = format!(
            "bootstrap.servers={}\nlisteners=http://127.0.0.1:{port}\noffset.storage.file.filename={}\n\
             offset.flush.interval.ms=1000\nplugin.discovery=service_load\ntask.shutdown.graceful.timeout.ms=600000\n\
             key.converter={STRINGS}\nvalue.converter={STRINGS}\n",
            kafka.bootstrap(),
            dir.join("offsets").display()
        );
        let file = |name: String, text: &str| {
            fs::write(dir.join(&name), text).expect("a file of properties");
            dir.join(name)
        };
        // If two class paths are given, the last one takes precedence.
        let mut command = java("1g");
        command.args(["-cp", &classpath(), "org.apache.kafka.connect.cli.ConnectStandalone"]);
        command.arg(file("worker.properties".into(), &worker));
        command.args(connectors.iter().enumerate().map(|(at, text)| file(format!("{at}.properties"), text)));
        let log = dir.join("log");
        let output = fs::File::create(&log).expect("a file for its output");
        command.stdin(Stdio::null()).stdout(output.try_clone().expect("a file")).stderr(output);
        ConnectWorker { process: Process::spawn("Kafka Connect", &mut command), log, port, dir }
    }

    /// Waits until Debezium is reading this slot, so that all later commits are published.
    #[track_caller]
    pub fn wait_reads(&self, postgres: &Postgres, slot: &str) {
        wait_for(seconds(120), "Debezium to read its slot", || {
            assert!(self.process.is_running(), "Kafka Connect ended");
            postgres.walsender(slot).is_some()
        });
    }

    /// Stops a connector gracefully, so that it publishes what it has read and confirms its position, and then kills
    /// the worker. SIGTERM is not used, because the shutdown hooks of Kafka Connect and of Jetty can block each other.
    #[track_caller]
    pub fn stop(self, connector: &str) {
        let request = |method, path| http::request(self.port, method, &format!("/connectors/{connector}/{path}"));
        wait_for(seconds(60), "Kafka Connect to accept the request to stop", || {
            request("PUT", "stop").is_ok_and(|(code, _)| (200..300).contains(&code))
        });
        wait_for(seconds(60), "the connector to stop", || {
            request("GET", "status").is_ok_and(|(_, body)| body.contains("STOPPED") && body.contains(r#""tasks":[]"#))
        });
    }
}

impl Drop for ConnectWorker {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", log_tail("Kafka Connect", &self.log, 40));
        }
    }
}

fn classpath() -> String {
    let fetch = repository().join("benches/debezium/fetch");
    let output = std::process::Command::new(&fetch).stderr(Stdio::inherit()).output().expect("bash");
    assert!(output.status.success(), "{} failed; it says why above", fetch.display());
    String::from_utf8(output.stdout).expect("a class path").trim().to_owned()
}

pub const STRINGS: &str = "org.apache.kafka.connect.storage.StringConverter";
pub const BYTES: &str = "org.apache.kafka.connect.converters.ByteArrayConverter";

/// Returns the properties of a connector with the default outbox event router and the event type as a header. If a
/// property is given twice, the last line takes precedence.
pub fn connector(postgres: &Postgres, fixture: &OutboxFixture, slot: &str, more: &str) -> String {
    format!(
        "name={slot}\nconnector.class=io.debezium.connector.postgresql.PostgresConnector\ntopic.prefix={slot}\n\
         database.hostname=127.0.0.1\ndatabase.port={}\ndatabase.user=postgres\ndatabase.password=unused\n\
         database.dbname={}\nplugin.name=pgoutput\nslot.name={slot}\ntable.include.list=public.outbox_messages\n\
         snapshot.mode=no_data\ntransforms=outbox\n\
         transforms.outbox.type=io.debezium.transforms.outbox.EventRouter\n\
         transforms.outbox.table.fields.additional.placement=type:header:eventType\n{more}\n",
        postgres.port, fixture.name
    )
}
