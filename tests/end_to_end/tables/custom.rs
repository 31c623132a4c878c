//! Tables of any shape: their keys and marks, the mappings that are refused, and a mapping that changes.

use std::fs;

use kit::*;

/// An outbox fixture with a table `"Outbox"` that matches no preset, and the settings that map its columns. The
/// settings name the table without quotes.
struct CustomOutbox {
    fixture: OutboxFixture,
    sql: Sql,
    settings: String,
}

impl CustomOutbox {
    fn new(postgres: &Postgres, definition: &str, settings: &str) -> CustomOutbox {
        let fixture = OutboxFixture::without_setup(postgres, Kafka::shared(), TablePreset::Walpost);
        let sql = fixture.sql();
        sql.execute(&format!("create table \"Outbox\" {definition}"));
        Kafka::shared().create_topic(&fixture.name, 1, &[]);
        CustomOutbox { fixture, sql, settings: settings.to_owned() }
    }

    fn walpost(&self, arguments: &str) -> WalpostCommand {
        let file = new_dir(&format!("settings{}", unique())).join("walpost.toml");
        fs::write(&file, &self.settings).expect("a file");
        let walpost = self.fixture.walpost(arguments).args("--table Outbox --config").arg(file.display().to_string());
        walpost.env("WALPOST_TOPIC", &self.fixture.name)
    }

    /// The output of a command that must succeed.
    #[track_caller]
    fn run(&self, arguments: &str) -> String {
        let output = self.walpost(arguments).succeeds(seconds(90));
        output.stdout + &output.stderr
    }

    fn insert(&self, rows: &str) {
        self.sql.execute(&format!("insert into \"Outbox\" {rows}"));
    }

    fn keys(&self, condition: &str) -> String {
        self.sql
            .value(&format!("select coalesce(string_agg(key, ' ' order by key), '') from \"Outbox\" where {condition}"))
    }

    fn records(&self) -> Vec<ConsumedRecord> {
        Kafka::shared().read(&[&self.fixture.name])
    }

    fn values(&self) -> Vec<String> {
        let text = |record: ConsumedRecord| String::from_utf8(record.value.expect("a value")).expect("UTF-8");
        self.records().into_iter().map(text).collect()
    }
}

#[test]
fn with_any_primary_key_only_published_rows_are_marked_and_deleted_slow() {
    let postgres = &Postgres::start_major(MAJOR);
    let partitioned = "partition by hash (uuid);
        create table one partition of \"Outbox\" for values with (modulus 2, remainder 0);
        create table two partition of \"Outbox\" for values with (modulus 2, remainder 1)";
    std::thread::scope(|scope| {
        for (key, rest, payload) in [
            ("id uuid primary key default gen_random_uuid()", "", "body"),
            ("\"EventId\" char(40) primary key default md5(random()::text)", "", "body"),
            (
                "uuid uuid default gen_random_uuid(), bucket int default 1, primary key (bucket, uuid)",
                partitioned,
                "body",
            ),
            // This table has no primary key, and its message id is inside a JSON envelope.
            ("version int", "", "body->'data'"),
        ] {
            scope.spawn(move || mark_and_delete(postgres, key, rest, payload));
        }
    });
}

fn mark_and_delete(postgres: &Postgres, key: &str, rest: &str, payload: &str) {
    let definition = format!(
        "(key text, headers text, status text default 'NEW', created_at timestamp default now() - interval '2 days',
          body jsonb default jsonb_build_object('uuid', gen_random_uuid(), 'data', 1), {key}) {rest}"
    );
    let settings = format!("columns.published_at = \"status = 'SENT'\"\ncolumns.payload = \"{payload}\"");
    let table = CustomOutbox::new(postgres, &definition, &settings);
    table.insert("values ('early')");
    table.run("setup --accept-gap");
    // From here on, its xmin no longer shows that the row predates the slot.
    table.sql.execute("update \"Outbox\" set status = 'RETRY'");
    table.insert("select 'bulk' from generate_series(1, 6000)");
    table.insert("values ('parked', 'no JSON')");
    if key.contains("uuid") {
        // With a UUID, the creation time is no part of the receipt.
        table.insert("values ('young')");
        table.sql.execute("update \"Outbox\" set created_at = now() where key = 'young'");
    } else {
        table.insert("(key, created_at) values ('young', now())");
    }
    assert_eq!(table.walpost("prune --older-than 1d --yes --json").succeeds(seconds(30)).json()["deleted"], 0, "{key}");

    let relay = table.walpost("run").env("WALPOST_AFTER_PUBLISH", "mark").spawn();
    wait_for(seconds(90), &format!("the marks: {key}"), || {
        table.sql.advance_horizon();
        table.keys("status <> 'SENT'") == "early parked"
    });
    assert_eq!(table.records().len(), 6001);
    table.insert("values ('last')");
    wait_for(seconds(120), &format!("the old rows to be deleted: {key}"), || {
        table.run("prune --older-than 1d --yes");
        table.keys("key <> 'last'") == "early parked young"
    });
    relay.stop();
    let _relay = table.walpost("run").env("WALPOST_AFTER_PUBLISH", "delete").spawn();
    table.insert("values ('last')");
    wait_for(seconds(120), &format!("the other rows to be deleted: {key}"), || table.keys("true") == "early parked");
    assert!(table.run("prune --older-than 1d --dry-run").contains("2 more are kept"));
    postgres.waive_audit("early", "--include-earlier deletes the row from before the slot");
    table.run("prune --older-than 1d --include-earlier --yes");
    assert_eq!(table.keys("true"), "parked");
}

#[test]
fn a_condition_as_the_mark_serves_backfill_and_hand_back() {
    let postgres = Postgres::start_major(MAJOR);
    let definition = "(key text, body text, status text, id uuid primary key default gen_random_uuid())";
    for (backfill, values, unmarked) in [(true, &["2", "3"][..], ""), (false, &["3"], "pending")] {
        let table = CustomOutbox::new(&postgres, definition, "columns.published_at = \"status = 'SENT'\"");
        table.insert("values ('sent', '1', 'SENT'), ('pending', '2', 'NEW')");
        let setup = table.run("setup");
        assert!(setup.contains("1 unmarked row of") && setup.contains("`walpost take-over"), "{setup}");
        if backfill {
            table.run("backfill --where-unpublished --yes");
        }
        table.insert("values ('new', '3', 'NEW')");
        table.run("hand-back --yes");
        assert_eq!(table.values(), values);
        assert_eq!(table.keys("status <> 'SENT'"), unmarked);
    }
}

#[test]
fn a_new_primary_key_gives_an_earlier_row_no_evidence() {
    let postgres = Postgres::start_major(MAJOR);
    let table = CustomOutbox::new(&postgres, "(key text, body text, created_at date, id text primary key)", "");
    table.insert("values ('early', '1', '2020-01-01', 'a')");
    table.run("setup --accept-gap");
    table.insert("values ('sent', '2', '2020-01-01', 'b')");
    table.run("run --until-caught-up");
    table.sql.execute("alter table \"Outbox\" drop constraint \"Outbox_pkey\", add primary key (key, id)");
    let printed = table.run("prune --older-than 1d --yes");
    assert!(printed.contains("1 more are kept"), "{printed}");
    assert_eq!((table.keys("true"), table.values()), ("early".to_owned(), vec!["2".to_owned()]));
}

#[test]
fn two_payloads_are_refused_and_the_printed_mapping_works() {
    let postgres = Postgres::start_major(MAJOR);
    let mut table = CustomOutbox::new(&postgres, "(body text, data text, id serial)", "");
    for command in ["setup", "doctor", "run --until-caught-up"] {
        let output = table.walpost(command).output(seconds(60));
        let text = output.stdout + &output.stderr;
        assert!(output.code != 0 && text.contains("several columns that could be payload"), "{command}: {text}");
    }
    let text = table.walpost("setup").output(seconds(30)).stderr;
    let section = text.split_once("(docs/tables.md):").expect("a section").1;
    table.settings = section.replace("# on_null_key", "on_null_key").replace("# payload = \"data", "payload = \"data");
    assert!(table.run("setup --create-table").contains("their records are not ordered"));
    assert_eq!(table.sql.number("select count(*) from pg_tables where tablename ilike 'outbox'"), 1);
    table.insert("values ('wrong', 'right')");
    table.run("run --until-caught-up");
    assert_eq!(table.values(), ["right"]);
}

#[test]
fn two_event_types_are_named_by_every_command() {
    let postgres = Postgres::start_major(MAJOR);
    let table =
        CustomOutbox::new(&postgres, "(id serial, aggregate_id text, payload text, type text, event_name text)", "");
    for command in ["setup", "doctor", "run --until-caught-up"] {
        let output = table.walpost(command).output(seconds(60));
        let text = output.stdout + &output.stderr;
        assert!(text.contains("could be event_type") && text.contains("event_name"), "{command}: {text}");
    }
}

#[test]
fn every_field_can_be_read_from_json_in_a_bytea() {
    let postgres = Postgres::start_major(MAJOR);
    let settings = r#"[columns]
        aggregate_id = "e->>'k'"
        payload = "e->>'v'|base64"
        topic = "e->>'t'|last|snake"
        event_type = "e->>'y'|last|kebab"
        message_id = "e->>'m'"
        partition = "e->>'p'"
        headers = "e->'h'|base64""#;
    let table = CustomOutbox::new(&postgres, "(e bytea)", settings);
    let name = &table.fixture.name;
    let topic = format!("{name}_order_placed");
    Kafka::shared().create_topic(&topic, 7, &[]);
    table.run("setup");
    let event = serde_json::json!({
        "k": 1, "v": "aGk=", "t": format!("App\\Events\\{name}_OrderPlaced"), "y": "Acme.OrderPlaced, Acme", "m": "m-1", "p": 5,
        "h": [{"key": "tenant", "value": "ZXU="}],
    });
    table.insert(&format!("values (convert_to('{event}', 'UTF8'))"));
    table.run("run --until-caught-up");
    let record = Kafka::shared().read(&[&topic]).remove(0);
    let headers = ["id", "eventType", "tenant"].map(|name| record.header(name).unwrap_or_default());
    assert_eq!(headers, ["m-1", "order-placed", "eu"]);
    assert_eq!((record.key, record.value, record.partition), (Some(b"1".into()), Some(b"hi".into()), 5));
}

#[test]
fn older_rows_that_lack_a_newly_mapped_column_do_not_stop_the_relay() {
    let postgres = Postgres::start_major(MAJOR);
    let mut table = CustomOutbox::new(&postgres, "(key text, payload text, id serial)", "");
    table.run("setup");
    table.insert("values ('a', 'old')");
    table.sql.execute("alter table \"Outbox\" add v2 text, add kind text");
    let settings = "on_null_payload = 'tombstone'\ncolumns.event_type = 'kind'\ncolumns.payload = ";
    table.settings = format!("{settings}'v2'");
    table.run("setup");
    table.insert("(key, v2, kind) values ('a', 'new', 'Paid'), ('b', 'other', 'Paid')");
    let relay = table.walpost("run").spawn();
    relay.wait_published(1, seconds(40));
    relay.wait_log("list its own payload column", seconds(20));
    relay.stop();
    assert_eq!(relay.log().matches("are treated as NULL").count(), 1, "{}", relay.log());
    assert_eq!(table.values(), ["other"]);

    table.settings = format!("{settings}['v2', 'payload']");
    let _relay = table.walpost("run").spawn();
    table.run("parked retry --all");
    wait_for(seconds(40), "the parked rows", || table.values() == ["other", "old", "new"]);
    assert_eq!(table.records()[1].header("eventType"), None);
}

#[test]
fn null_headers_are_empty_and_only_reserved_names_in_a_guessed_column_are_dropped() {
    let postgres = Postgres::start_major(MAJOR);
    for (column, second) in [("headers", "null"), ("message_headers", r#"{"origin": "web", "tenant": "acme"}"#)] {
        let table = CustomOutbox::new(&postgres, &format!("(key text, body text, {column} jsonb, id serial)"), "");
        table.run("setup");
        table.insert(&format!(r#"values ('k', '1', '{{"tenant": "acme"}}'), ('k', '2', '{second}')"#));
        table.run("run --until-caught-up");
        let headers = |record: &ConsumedRecord| (record.header("tenant").is_some(), record.header("origin"));
        let headers: Vec<_> = table.records().iter().map(headers).collect();
        assert_eq!(headers, [(true, None), (column == "message_headers", None)], "{column}");
    }
}
