//! A column never leaves the records, or enters them, without the user's decision.

use kit::*;

fn event_types(outbox: &ShortPayloadOutbox) -> String {
    let types = outbox.records().into_iter().map(|record| record.header("eventType").unwrap_or("none".to_owned()));
    Vec::from_iter(types).join(" ")
}

fn insert(columns: &str, values: &str) -> String {
    format!("insert into outbox_messages ({columns}) values ({values});")
}

#[test]
fn a_relay_stops_at_a_dropped_column_that_has_had_a_value() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "event_type text");
    outbox.run("setup");
    // Only the stream has ever had the value, and it is still in the WAL when the column is dropped.
    outbox.sql.execute(&(insert("payload, event_type", "'a', 'Paid'") + "delete from outbox_messages"));
    outbox.sql.execute("alter table outbox_messages drop event_type");
    outbox.add("b");
    let relay = outbox.walpost("run").spawn();
    relay.wait_state("stopped", seconds(40));
    assert!(relay.status().to_string().contains("columns.event_type"), "{}", relay.status());
    outbox.wait_published("a");
    relay.stop();

    for command in ["run --until-caught-up", "replay --all --yes", "setup"] {
        assert!(outbox.refuses(command, 78).contains("columns.event_type"), "{command}");
    }
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("table.mapping").outcome, "fail");
    outbox.set("COLUMNS_EVENT_TYPE", "event_type,NULL").catch_up();
    assert_eq!((&*outbox.published(), &*event_types(&outbox)), ("a b", "Paid none"));

    // The rows before the migration still arrive.
    let running = ShortPayloadOutbox::new(&postgres, "event_type text");
    running.run("setup");
    let relay = running.walpost("run").spawn();
    running.sql.execute(&insert("payload, event_type", "'a', 'Paid'"));
    running.wait_published("a");
    let migration = "alter table outbox_messages drop event_type;";
    running.sql.execute(&[&insert("payload", "'b'"), migration, &insert("payload", "'c'")].concat());
    relay.wait_state("stopped", seconds(40));
    running.wait_published("a b");

    let earlier = ShortPayloadOutbox::new(&postgres, "event_type text");
    earlier.sql.execute(&insert("payload, event_type", "'a', 'Paid'"));
    earlier.run("setup --accept-gap");
    earlier.sql.execute("alter table outbox_messages drop event_type");
    assert!(earlier.refuses("run --until-caught-up", 78).contains("columns.event_type"));
}

#[test]
fn a_running_relay_follows_renamed_columns_and_passes_dropped_empty_ones() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = "message_id uuid not null default gen_random_uuid(), tenant text default 't', published_at timestamptz,
                   topic text, headers text default '{}', available_at timestamptz default now(), event_type text default 'Paid'";
    for (table, setup) in [("outbox_messages", "setup --shards 2"), ("public.outbox_*", "setup")] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, columns);
        outbox.set("TABLE", table).set("AFTER_PUBLISH", "mark").set("COLUMNS_PAYLOAD", "payload");
        outbox.set("ROUTE_ROW_FILTER", "tenant <> 'tenant'").set("HEADERS_COLUMNS", "tenant=tenant").run(setup);
        let relay = outbox.walpost("run").spawn();
        outbox.add("a");
        outbox.wait_published("a");
        let renames = [("payload", "body"), ("event_type", "kind"), ("tenant", "client"), ("aggregate_id", "key")];
        let rename = |(old, new)| format!("alter table outbox_messages rename {old} to {new};");
        let migration = renames.map(rename).concat() + &rename(("published_at", "sent_at"));
        outbox.sql.execute(&(insert("payload", "'b'") + &migration));
        outbox.sql.execute(&insert("body", "'c'"));
        outbox.wait_first_arrivals("a b c");
        outbox.sql.execute("alter table outbox_messages drop topic, drop headers, drop available_at");
        outbox.sql.execute(&insert("body", "'d'"));
        outbox.wait_first_arrivals("a b c d");
        let is_marked = "select sent_at is not null from outbox_messages where body = 'd'";
        wait_for(seconds(60), "the mark", || outbox.sql.is_true(is_marked));
        relay.stop();
        outbox.run("doctor");
        outbox.run("replay --id 4..4 --yes");

        // The migration is rolled back. In between, a column has a name that no relay sees in the catalog.
        outbox
            .sql
            .execute(&(rename(("client", "customer")) + &insert("body", "'e'") + &rename(("customer", "client"))));
        outbox.sql.execute(&renames.map(|(old, new)| rename((new, old))).concat());
        outbox.sql.execute("alter table outbox_messages add headers text default '{\"h\": \"v\"}'");
        outbox.add("f");
        outbox.catch_up();
        outbox.wait_first_arrivals("a b c d e f");
        let records = outbox.records();
        for record in &records {
            let headers = ["eventType", "tenant"].map(|name| record.header(name).unwrap_or_default());
            assert_eq!((record.key.as_deref(), headers), (Some(&b"k"[..]), ["Paid", "t"].map(String::from)));
        }
        assert_eq!(records.last().and_then(|record| record.header("h")).as_deref(), Some("v"));
    }
}

#[test]
fn a_due_column_may_not_be_dropped_while_a_row_waits() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "available_at timestamptz");
    outbox.run("setup");
    outbox.sql.execute(&insert("payload, available_at", "'tomorrow', now() + '1 day'"));
    outbox.catch_up();
    outbox.sql.execute("alter table outbox_messages drop available_at");
    outbox.add("a");
    assert!(outbox.refuses("run --until-caught-up", 78).contains("columns.available_at"));
    outbox.set("COLUMNS_AVAILABLE_AT", "available_at,NULL").catch_up();
    assert_eq!(outbox.published(), "a");
}

#[test]
fn a_doubtful_column_needs_a_setting_unless_the_mapping_is_stored() {
    let postgres = Postgres::start_major(MAJOR);
    let doubtful = r#""Topic" text default 'elsewhere', metadata json default '{"session": "secret"}'"#;
    let mut outbox = ShortPayloadOutbox::new(&postgres, doubtful);
    let refusal = outbox.refuses("setup", 78);
    assert!(refusal.contains("columns.topic") && refusal.contains("columns.headers"), "{refusal}");
    outbox.set("COLUMNS_TOPIC", "").set("COLUMNS_HEADERS", "").run("setup");
    let has_session = |outbox: &ShortPayloadOutbox| {
        outbox.add("a");
        outbox.catch_up();
        outbox.records().last().expect("a record").header("session").is_some()
    };
    assert!(!has_session(&outbox));

    // Earlier releases detected the column `metadata`.
    let mut running = ShortPayloadOutbox::new(&postgres, "");
    running.run("setup");
    running.sql.execute(r#"alter table outbox_messages add metadata json default '{"session": "secret"}'"#);
    assert!(!has_session(&running));
    running.sql.execute(
        r#"update walpost.definitions
           set definition = jsonb_set(definition, '{mapping,fields,headers}', '{"column": "metadata", "by_name": true}')"#,
    );
    assert!(has_session(&running));
    running.set("COLUMNS_HEADERS", "");
    assert!(!has_session(&running));
}

#[test]
fn a_new_outbox_asks_about_a_column_that_its_records_would_lack() {
    let postgres = Postgres::start_major(MAJOR);
    let headers = r#"headers_json text default '{"call": "Paid"}'"#;
    let types = "type text default 'other', event_name text default 'Paid'";
    for (columns, field, column, header) in
        [(headers, "headers", "headers_json", "call"), (types, "event_type", "event_name", "eventType")]
    {
        let mut outbox = ShortPayloadOutbox::new(&postgres, columns);
        for command in ["setup", "run --setup --until-caught-up"] {
            let refusal = outbox.refuses(command, 78);
            assert!(refusal.contains(&format!("columns.{field}")) && refusal.contains(column), "{refusal}");
        }
        outbox.set(&format!("COLUMNS_{}", field.to_uppercase()), column).run("setup");
        outbox.add("a");
        outbox.catch_up();
        assert_eq!(outbox.records()[0].header(header).as_deref(), Some("Paid"));

        let running = ShortPayloadOutbox::new(&postgres, "");
        running.run("setup");
        running.sql.execute(&format!("alter table outbox_messages add {}", columns.replace(", ", ", add ")));
        running.add("a");
        running.run("run --setup --until-caught-up");
        let values = Vec::from_iter(running.records().iter().map(|record| record.header(header)));
        assert_eq!(values, if field == "headers" { vec![] } else { vec![None] });
    }
}
