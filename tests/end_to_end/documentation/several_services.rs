//! The template in `docs/guides/several-services.md` keeps the services of one server apart, from adding one to retiring it.

use std::collections::BTreeMap;
use std::fs;

use kit::*;

/// Every service writes the same aggregate type and key.
const INSERT: &str = "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('customer', 42, 'Met', '{}')";

#[test]
fn three_services_follow_the_template_and_reach_only_their_own_data_slow() {
    let kafka = Kafka::shared_with_scram();
    let id = unique();
    let names = [format!("orders_{id}"), format!("billing_{id}"), format!("orders_{id}_staging")];
    let hba = names.iter().flat_map(|name| lines("Adding a service", "text", name));
    // The test's server has no TLS.
    let hba = hba.map(|line| line.replace("hostssl", "host").replace("10.0.7.0/24", "127.0.0.1/32"));
    let postgres = hba.fold(Postgres::builder(MAJOR), |builder, line| builder.hba(&line)).start();
    let admin = postgres.sql("postgres");
    let [mut orders, mut billing, mut staging] = names.map(|name| Service::new(&postgres, kafka, name));

    for service in [&mut orders, &mut billing] {
        admin.execute(&format!("create role {}_owner login", service.name));
        admin.execute(&format!("create database {0} owner {0}_owner", service.name));
        service.follow("Adding a service");
        service.write();
        service.walpost("run --setup --until-caught-up").succeeds(seconds(60));
    }
    admin.execute(&format!("create role {}_owner login in role {}_owner", staging.name, orders.name));
    admin.execute(&format!("create database {0} template {1} owner {0}_owner", staging.name, orders.name));
    staging.follow("Adding a service");
    staging.follow("A staging copy");

    let services = [&orders, &billing, &staging];
    let relays = services.map(|service| service.walpost("run --setup").spawn());
    for (service, relay) in services.iter().zip(&relays) {
        relay.wait_streaming();
        service.write();
        relay.wait_published(1, seconds(60));
        assert_eq!(relay.metric("walpost_relay_info", &format!("relay=\"{}\"", service.name)), Some(1.0));
    }
    relays.iter().for_each(Walpost::stop);
    assert_eq!(services.map(Service::records), [2, 2, 1]);
    let trespass = Sql::try_connect(&postgres.url_as(&format!("{}_relay", orders.name), &billing.name));
    assert!(trespass.is_err_and(|error| explain(&error).contains("pg_hba.conf rejects")));

    orders.write();
    orders.follow("Renaming a service");
    orders.walpost("run --until-caught-up").succeeds(seconds(60));
    billing.write();
    billing.follow("Retiring a service");
    assert_eq!([&orders, &billing, &staging].map(Service::records), [3, 3, 1]);
    let slots = admin.value("select string_agg(slot_name, ' ' order by slot_name) from pg_replication_slots");
    assert_eq!(slots, format!("{} {}", orders.name, staging.name));
}

/// Returns the lines of a section's code blocks in one language, with the variables replaced.
fn lines(title: &str, language: &str, service: &str) -> Vec<String> {
    let page = fs::read_to_string(repository().join("docs/guides/several-services.md")).expect("the guide");
    let section = page.split("\n## ").find(|section| section.starts_with(title)).expect("the section");
    let section = section.replace("\\\n", " ").replace("${SERVICE}", service).replace("${NEW_NAME}", "renamed");
    let blocks = section.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix(language));
    blocks.flat_map(|block| block.lines().skip(1)).map(str::to_owned).collect()
}

/// The shell of one service's operator.
struct Service<'a> {
    postgres: &'a Postgres,
    kafka: &'a Kafka,
    name: String,
    kafka_user: String,
    topic: String,
    variables: BTreeMap<String, String>,
}

impl<'a> Service<'a> {
    fn new(postgres: &'a Postgres, kafka: &'a Kafka, name: String) -> Self {
        let topic = format!("{name}.outbox.event.customer");
        kafka.create_topic(&topic, 1, &[]);
        Self { postgres, kafka, name, kafka_user: kafka.add_user(), topic, variables: BTreeMap::new() }
    }

    fn follow(&mut self, title: &str) {
        let mut migration = String::new();
        for line in lines(title, "sh", &self.name) {
            let line = line.replace("db.example:5432", &format!("127.0.0.1:{}", self.postgres.port));
            let words = shlex::split(&line).expect("balanced quotes");
            match Vec::from_iter(words.iter().map(String::as_str)).as_slice() {
                ["export", assignment] => {
                    let (name, value) = assignment.split_once('=').expect("an assignment");
                    self.variables.insert(name.to_owned(), value.to_owned());
                }
                ["psql", url, "-c", statement] => Sql::connect(url).execute(statement),
                ["psql", url, .., "-f", "walpost.sql"] => Sql::connect(url).execute(&migration),
                // The test of the production page runs the tool itself, which takes seconds to start.
                ["kafka-acls.sh", "--bootstrap-server", _, "--add", "--allow-principal", user, options @ ..] => {
                    assert_eq!(*user, format!("User:{}_relay", self.name));
                    let ["--topic", prefix, "--resource-pattern-type", "prefixed", operations @ ..] = options else {
                        panic!("the test cannot run {line}")
                    };
                    let operations = operations.join(" ").replace("--operation", "");
                    self.kafka.grant(&self.kafka_user, &operations, &format!("{prefix}*"));
                }
                ["walpost", arguments @ .., ">", "walpost.sql"] => {
                    migration = self.walpost(&arguments.join(" ")).succeeds(seconds(60)).stdout;
                }
                ["walpost", arguments @ ..] => _ = self.walpost(&arguments.join(" ")).succeeds(seconds(60)),
                _ => panic!("the test cannot run {line}"),
            }
        }
    }

    fn walpost(&self, arguments: &str) -> WalpostCommand {
        let command = walpost(arguments).kafka_user(&self.kafka_user);
        self.variables.iter().fold(command, |command, (name, value)| command.env(name, value))
    }

    fn write(&self) {
        self.postgres.sql(&self.name).execute(INSERT);
    }

    fn records(&self) -> u64 {
        self.kafka.count(&[&self.topic])
    }
}
