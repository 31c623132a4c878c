//! The setup in `docs/privileges.md`, for a table owner who may never replicate.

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
