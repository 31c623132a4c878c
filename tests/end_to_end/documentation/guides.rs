//! The framework guides and the testing recipes work as they are written. `examples/guides/run` extracts their files
//! and commands, runs them, and checks that the events arrive.

use std::process::{Command, Stdio};

use kit::*;

/// The script's exit code if a tool is not installed.
const MISSING_TOOL: i32 = 75;

#[test]
fn the_assertion_recipes_work_as_written_slow() {
    follow(&["python", "node", "go", "java"]);
}

/// These scenarios include the assertion recipe for Laravel.
#[test]
fn the_delivery_recipes_work_as_written_slow() {
    follow(&["delivery", "stdout"]);
}

#[test]
fn the_switch_from_a_polling_relay_and_back_works_as_written_slow() {
    follow(&["polling"]);
}

#[test]
fn the_tutorial_for_a_new_service_works_as_written() {
    follow(&["new_service"]);
}

#[test]
#[ignore = "builds an application; run with `make examples`"]
fn the_laravel_guide_works_as_written() {
    follow(&["laravel"]);
}

#[test]
#[ignore = "installs Django; run with `make examples`"]
fn the_django_guide_works_as_written() {
    follow(&["django"]);
}

#[test]
#[ignore = "installs packages for Node.js; run with `make examples`"]
fn the_node_guide_publishes_either_the_payment_or_the_timeout_within_its_trace() {
    follow(&["node_service"]);
}

#[test]
#[ignore = "builds a Spring application; run with `make examples`"]
fn the_spring_guide_keeps_the_order_and_loses_no_event() {
    follow(&["spring_boot"]);
}

#[test]
#[ignore = "needs Rails; run with `make examples`"]
fn rails_creates_the_outbox_and_rebuilds_it_from_its_dump() {
    // Rails runs the system's pg_dump, which refuses a newer server.
    follow_on(14, &["rails"]);
}

#[test]
#[ignore = "installs Alembic, Drizzle, Flyway and TypeORM; run with `make examples`"]
fn the_migration_tools_create_the_outbox_and_keep_it() {
    follow(&["alembic", "drizzle", "flyway", "typeorm"]);
}

#[test]
#[ignore = "installs a Kafka client; run with `make examples`"]
fn the_consumer_in_the_manual_discards_duplicates() {
    follow(&["consumer"]);
}

#[test]
#[ignore = "builds a Spring application; run with `make examples`"]
fn spring_cloud_stream_sees_the_message_id_only_in_a_renamed_header() {
    follow(&["spring"]);
}

#[test]
#[ignore = "starts a schema registry; run with `make examples`"]
fn the_clients_of_a_schema_registry_decode_each_documented_format() {
    follow(&["registry"]);
}

fn follow(scenarios: &[&str]) {
    follow_on(MAJOR, scenarios);
}

fn follow_on(major: u32, scenarios: &[&str]) {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(major));
    let binary = binary();
    let topic = format!("shop{}.order", unique());
    kafka.create_topic(&topic, 6, &[]);
    postgres
        .waive_audit(",order,47", "the kit cannot see the settings of the switch, whose script checks its own ledger");
    for scenario in scenarios {
        let output = Command::new(repository().join("examples/guides/run"))
            .arg(&binary)
            .arg(scenario)
            .env("DATABASE_URL", postgres.url("postgres"))
            .env("KAFKA_BOOTSTRAP_SERVERS", kafka.bootstrap())
            .env("GUIDE_TOPIC", &topic)
            .stdin(Stdio::null())
            .output()
            .expect("the script starts");
        let (transcript, error) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        if output.status.code() == Some(MISSING_TOOL) {
            skip(error.trim());
        } else {
            assert!(output.status.success(), "{scenario}:\n{transcript}\n{error}");
        }
    }
}
