//! The remedies that walpost prints work as printed: a statement is sent on its own, as `psql -c` does, and a command
//! runs in a shell. A remedy appears between backticks, or on separate lines below the sentence.
//!
//! To add a case, add a line to [`CASES`].

use serde_json::Value;

use kit::*;

/// Each case holds SQL that breaks a working outbox, with one statement per line, and the `doctor` check that must give
/// the remedy. A case breaks either the shared server or its own database, and the remedy must undo the damage.
const CASES: &[(&str, &str)] = &[
    ("alter system set max_slot_wal_keep_size = -1", "server.wal_cap"),
    ("alter system set wal_sender_timeout = 4000", "server.sender_timeout"),
    ("alter system set idle_replication_slot_timeout = 60", "server.idle_slot_timeout"),
    ("alter system set synchronous_standby_names = '*'", "server.synchronous_standby_names"),
    ("alter publication walpost drop table outbox_messages", "publication.table"),
    ("select pg_drop_replication_slot(current_database())", "slot.position"),
];

#[test]
fn the_remedies_of_doctor_fix_what_it_found_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(18));
    // Whatever is missing on a fresh server is corrected first.
    postgres.sql("postgres").execute("alter system set max_slot_wal_keep_size = '1GB'");
    for (breakage, name) in CASES {
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        let sql = fixture.sql();
        breakage.lines().for_each(|statement| sql.execute(statement));
        sql.execute("select pg_reload_conf()");
        let remedy = wait_some(seconds(30), &format!("{name} to find something"), || remedy(&fixture, name));
        apply(&fixture, &remedy);
        wait_for(seconds(30), &format!("{name} to pass after {remedy}"), || self::remedy(&fixture, name).is_none());
    }
}

/// Returns the remedy that `doctor` gives for a check, or `None` if the check passes.
fn remedy(fixture: &OutboxFixture, name: &str) -> Option<String> {
    let report: Value =
        serde_json::from_str(&fixture.walpost("doctor --json").output(seconds(60)).stdout).expect("JSON");
    let check = report["checks"].as_array()?.iter().find(|check| check["name"] == name)?;
    Some(check["remedy"].as_str()?.to_owned()).filter(|remedy| !remedy.is_empty())
}

/// Executes a remedy exactly as it is printed.
#[track_caller]
pub fn apply(fixture: &OutboxFixture, remedy: &str) {
    let commands = commands(remedy);
    assert!(!commands.is_empty(), "nothing can be typed: {remedy}");
    for command in commands {
        if command.starts_with(|first: char| first.is_ascii_uppercase()) {
            if let Err(error) = fixture.sql().try_execute(command) {
                panic!("{}\nin: {command}\nof: {remedy}", explain(&error));
            }
        } else {
            let folder = binary().parent().expect("a folder").to_owned();
            let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap_or_default());
            // At a terminal, this command asks for confirmation.
            let command = if command == "walpost recover" { "walpost recover --yes" } else { command };
            let shell = fixture.walpost("-c").arg(command).installed_at("/bin/sh").env("PATH", path);
            shell.succeeds(seconds(60));
        }
    }
}

/// Extracts the script below a remedy's first line. If there is none, it extracts the first command in backticks and
/// the commands that are to follow it.
pub fn commands(remedy: &str) -> Vec<&str> {
    if let Some((_, script)) = remedy.split_once('\n') {
        return vec![script];
    }
    let parts: Vec<&str> = remedy.split('`').collect();
    let steps = parts.as_chunks::<2>().0.iter().enumerate();
    steps.take_while(|(step, parts)| *step == 0 || parts[0].contains("then")).map(|(_, parts)| parts[1]).collect()
}
