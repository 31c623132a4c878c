//! The commands and settings of `docs/production.md` give a deployment about which `doctor` has no complaint.

use std::collections::BTreeMap;
use std::fs;

use kit::*;

use super::output::assert_shown;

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
fn the_steps_give_a_relay_and_a_standby_that_satisfy_doctor_slow() {
    let authority = CertificateAuthority::new("walpost tests");
    let certificate = || authority.issue(&["localhost"]);
    let kafka = Kafka::builder().brokers(3).secure(certificate(), &authority).property(AUTHORIZER).start();
    let postgres = Postgres::builder(MAJOR).tls(certificate()).start();
    let admin = postgres.sql("postgres");
    admin
        .execute("create role owner login; create role app login; create role billing login; create role backup login");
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
        .replace("walpost.sql", folder.join("walpost.sql").to_str().expect("a plain path"))
        .replace("\\\n", " ");
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("a writable folder");
    write("ca.pem", &authority.pem());
    write("kafka-password", SCRAM_PASSWORD);

    // Until a relay has a port of its own, no command may use the page's port.
    let variables = BTreeMap::from([("WALPOST_HTTP".to_owned(), "off".to_owned())]);
    let mut shell = Shell { kafka: &kafka, variables, relays: Vec::new() };
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').expect("a language") {
            ("sh", lines) => lines.lines().for_each(|line| shell.run(line)),
            ("toml", settings) => write("walpost.toml", settings),
            // These are the configuration of Prometheus, and output that is checked with its command.
            (language, _) => assert!(matches!(language, "yaml" | "text"), "{language}"),
        }
    }

    assert_eq!(shell.relays.len(), 2);
    assert_eq!(kafka.count(&["outbox.event.test"]), 1);
    let too_large = "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
                     values ('test', '2', 'Tested', to_jsonb(repeat('x', 900000)))";
    let refusal = Sql::connect(&postgres.url_as("app", "app")).try_execute(too_large).unwrap_err();
    assert_eq!(refusal.code().map(|code| code.code()), Some("23514"));
    shell.walpost(&["status", "--check"]).succeeds(seconds(60));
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
    Sql::connect(&postgres.url_as("app", "app")).execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('tset', 3, 'Tested', '{}')",
    );
    shell.relays[0].wait_state("waiting_for_topic", seconds(60));
    kafka.create_topic("outbox.event.tset", 1, &[]);
    shell.relays[0].wait_streaming();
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
        let words = shlex::split(line).expect("balanced quotes");
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["export", assignment] => {
                let (name, value) = assignment.split_once('=').expect("an assignment");
                self.variables.insert(name.to_owned(), value.to_owned());
            }
            ["psql", url, "-c", statements @ ..] => {
                let sql = Sql::connect(url);
                statements.iter().step_by(2).for_each(|statement| sql.execute(statement));
            }
            ["psql", url, .., "-f", file] => {
                Sql::connect(url).execute(&fs::read_to_string(repository().join(file)).expect("a readable script"));
            }
            ["kafka-acls.sh", "--bootstrap-server", _, arguments @ ..] => self.kafka.acl(&arguments.join(" ")),
            ["kafka-topics.sh", "--bootstrap-server", _, "--create", "--topic", topic, options @ ..] => {
                let ["--partitions", partitions, "--replication-factor", "3", configs @ ..] = options else {
                    panic!("the test cannot run {line}")
                };
                let configs = Vec::from_iter(configs.iter().filter_map(|config| config.split_once('=')));
                self.kafka.create_topic(topic, partitions.parse().expect("a number"), &configs);
            }
            ["echo", text, ">>", file] => {
                let before = fs::read_to_string(file).expect("a readable file");
                fs::write(file, format!("{before}{text}\n")).expect("a writable file");
            }
            ["walpost", arguments @ .., ">", file] => {
                fs::write(file, self.walpost(arguments).succeeds(seconds(60)).stdout).expect("a writable file");
            }
            // The page runs this command on two hosts.
            ["walpost", "run", ..] => {
                self.start_relay(&words[1..]);
                self.start_relay(&words[1..]);
            }
            ["walpost", arguments @ ..] => {
                self.relays[0].wait_published(1, seconds(60));
                let output = self.walpost(arguments).succeeds(seconds(60)).stdout;
                assert_shown("production.md", &arguments.join(" "), &output);
            }
            _ => panic!("the test cannot run {line}"),
        }
    }

    fn start_relay(&mut self, arguments: &[&str]) {
        let relay = self.walpost(arguments).spawn();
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
