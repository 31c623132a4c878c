//! The commands and settings of `docs/production.md` give a deployment about which `doctor` has no complaint.

use std::collections::BTreeMap;
use std::fs;

use kit::*;

/// The prefixes of the checks whose subjects the page covers.
const COVERED: [&str; 9] = [
    "connection.",
    "database.backups",
    "kafka.",
    "publication.",
    "rights.",
    "server.wal_",
    "slot.leader",
    "slot.recovery",
    "table.",
];

#[test]
fn the_steps_give_a_relay_and_a_standby_that_satisfy_doctor() {
    let authority = CertificateAuthority::new("walpost tests");
    let certificate = || authority.issue(&["localhost"]);
    let kafka = Kafka::builder().brokers(3).secure(certificate(), &authority).property(AUTHORIZER).start();
    let postgres = Postgres::builder(MAJOR).tls(certificate()).start();
    let admin = postgres.sql("postgres");
    admin.execute("create role owner login; create role billing login; create role backup login");
    admin.execute("create database app owner owner");
    admin.execute("create database billing owner billing");
    // Without the page's grant, this role could dump everything but the schema walpost.
    postgres.sql("app").execute(
        "alter default privileges for role owner in schema public grant select on tables to backup; \
         set role owner; create table orders (id int)",
    );

    let folder = new_dir("production");
    let page = fs::read_to_string(repository().join("docs/production.md"))
        .expect("a readable document")
        .replace("db.example:5432", &format!("localhost:{}", postgres.port))
        .replace("kafka.example:9092", &kafka.secure_bootstrap())
        .replace("/etc/walpost", folder.to_str().expect("a plain path"))
        .replace("\\\n", " ");
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("a writable folder");
    write("ca.pem", &authority.pem());
    write("kafka-password", SCRAM_PASSWORD);

    // Until a relay has a port of its own, no command may use the page's port.
    let variables = BTreeMap::from([("WALPOST_HTTP".to_owned(), "off".to_owned())]);
    let mut shell = Shell { kafka: &kafka, variables, relays: Vec::new() };
    let mut settings = String::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').expect("a language") {
            ("sh", lines) => lines.lines().for_each(|line| shell.run(line)),
            ("toml", section) => {
                settings += section;
                write("walpost.toml", &settings);
            }
            // These are the configuration of Prometheus, and output that `super::output` checks.
            (language, _) => assert!(matches!(language, "yaml" | "text"), "{language}"),
        }
    }

    assert_eq!(shell.relays.len(), 2);
    assert_eq!(kafka.count(&["outbox.event.test"]), 1);
    let doctor = shell.walpost(&["doctor", "--json"]).succeeds(seconds(60));
    for name in ["server.wal_cap", "slot.recovery", "kafka.topic"] {
        assert_eq!(doctor.check(name).outcome, "ok", "{:?}", doctor.check(name));
    }
    for check in doctor.json()["checks"].as_array().expect("checks") {
        let name = check["name"].as_str().expect("a name");
        if COVERED.iter().any(|&prefix| name.starts_with(prefix)) {
            assert!(check["outcome"] != "warn" && check["outcome"] != "fail", "{check:#}");
        }
    }
    shell.relays[0].stop();
    shell.relays[1].wait_streaming();
    shell.relays[1].stop();
}

/// Runs the page's command lines with the kit's clients.
struct Shell<'a> {
    kafka: &'a Kafka,
    variables: BTreeMap<String, String>,
    relays: Vec<Walpost>,
}

impl Shell<'_> {
    fn run(&mut self, line: &str) {
        let line =
            self.variables.iter().fold(line.to_owned(), |line, (name, value)| line.replace(&format!("${name}"), value));
        let words = shlex::split(&line).expect("balanced quotes");
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["export", assignment] => {
                let (name, value) = assignment.split_once('=').expect("an assignment");
                self.variables.insert(name.to_owned(), value.to_owned());
            }
            ["psql", url, "-c", statement] => Sql::connect(url).execute(statement),
            ["psql", url, "-f", file] => {
                Sql::connect(url).execute(&fs::read_to_string(repository().join(file)).expect("a readable script"));
            }
            ["kafka-acls.sh", "--bootstrap-server", _, arguments @ ..] => self.kafka.acl(&arguments.join(" ")),
            ["walpost", "run"] => self.start_relay(),
            ["walpost", "find", ..] => {
                self.relays[0].wait_published(1, seconds(60));
                let found = self.walpost(&words[1..]).succeeds(seconds(60));
                assert!(found.stdout.contains("published: "), "{found:?}");
            }
            ["walpost", arguments @ ..] => {
                self.walpost(arguments).succeeds(seconds(60));
            }
            [assignment, "walpost", arguments @ ..] => {
                let (name, value) = assignment.split_once('=').expect("an assignment");
                self.walpost(arguments).env(name, value).succeeds(seconds(60));
            }
            _ => panic!("the test cannot run {line}"),
        }
    }

    fn start_relay(&mut self) {
        let relay = self.walpost(&["run"]).spawn();
        if self.relays.is_empty() {
            relay.wait_streaming();
            self.variables.insert("WALPOST_HTTP".to_owned(), format!("127.0.0.1:{}", relay.port));
        } else {
            relay.wait_state("standby", seconds(60));
        }
        self.relays.push(relay);
    }

    fn walpost(&self, arguments: &[&str]) -> WalpostCommand {
        self.variables.iter().fold(walpost(&arguments.join(" ")), |command, (name, value)| command.env(name, value))
    }
}
