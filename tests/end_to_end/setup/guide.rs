//! The steps of "Prepare Postgres" in `docs/install.md`, for a table owner who is not a superuser.

use std::fs;

use kit::*;

/// Starts a server with the guide's database `app` and its owner `owner`.
fn server() -> Postgres {
    let postgres = Postgres::start_major(MAJOR);
    postgres.sql("postgres").execute("create role owner login");
    postgres.sql("postgres").execute("create database app owner owner");
    postgres
}

fn as_role(postgres: &Postgres, role: &str, arguments: &str) -> WalpostCommand {
    walpost(arguments).env("WALPOST_DATABASE_URL", postgres.url_as(role, "app")).kafka(Kafka::shared())
}

fn assert_the_relay_s_role_publishes(postgres: &Postgres) {
    let workload = WorkloadSettings::new(&postgres.url_as("owner", "app"), TablePreset::Walpost).rows(3);
    let expected = workload.run();
    let relay = as_role(postgres, "relay", "run --until-caught-up").succeeds(seconds(60));
    assert!(!relay.stderr.contains("there is no checkpoint"), "{}", relay.stderr);
    Kafka::shared().verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn the_steps_work_as_written() {
    let postgres = server();
    let guide = fs::read_to_string(repository().join("docs/install.md")).expect("the guide");
    let section = guide.split("\n## ").find(|section| section.starts_with("Prepare Postgres")).expect("the section");
    let steps: Vec<&str> =
        section.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("sh")).collect();
    assert_eq!(steps.len(), 4, "{steps:?}");
    let mut exported_url = None;
    for line in steps.iter().flat_map(|step| step.trim().lines()) {
        let line = line.trim().replace("db.example:5432", &format!("127.0.0.1:{}", postgres.port));
        let line = line.replace("kafka.example:9092", &Kafka::shared().bootstrap());
        if let Some(url) = line.strip_prefix("export WALPOST_DATABASE_URL=") {
            exported_url = Some(url.to_owned());
        } else if let Some(arguments) = line.strip_prefix("walpost ") {
            let command = walpost(arguments).kafka(Kafka::shared());
            let command = exported_url.iter().fold(command, |command, url| command.env("WALPOST_DATABASE_URL", url));
            let output = command.succeeds(seconds(60));
            assert!(!output.stdout.contains("also needs the replication privilege"), "{}", output.stdout);
        } else {
            let (url, statement) = line.strip_prefix("psql ").and_then(|rest| rest.split_once(" -c ")).expect("psql");
            Sql::connect(url).execute(statement.trim_matches('"'));
        }
    }
    assert!(postgres.sql("app").is_true("select not rolreplication from pg_roles where rolname = 'owner'"));
    assert_the_relay_s_role_publishes(&postgres);
}

#[test]
fn an_owner_who_may_not_replicate_is_told_the_next_command() {
    let postgres = server();
    postgres.sql("app").execute("create role relay login replication");
    let refused = as_role(&postgres, "owner", "setup --create-table --grants relay").output(seconds(30));
    assert_eq!(refused.code, 77, "{refused:?}");
    for part in ["role owner lacks the REPLICATION", "`walpost setup` again with the connection string of role relay"] {
        assert!(refused.stderr.replace('"', "").contains(part), "{part} in {refused:?}");
    }
    as_role(&postgres, "relay", "setup").succeeds(seconds(30));
    assert_the_relay_s_role_publishes(&postgres);
}
