//! A column never leaves the records, or enters them, without the user's decision.

use kit::*;

fn event_types(outbox: &ShortPayloadOutbox) -> String {
    let types = outbox.records().into_iter().map(|record| record.header("eventType").unwrap_or("none".to_owned()));
    Vec::from_iter(types).join(" ")
}

#[test]
fn a_running_relay_stops_at_a_renamed_or_dropped_column_and_the_remedy_loses_no_value() {
    let postgres = Postgres::start_major(MAJOR);
    for (migration, remedy, expected) in [
        ("rename event_type to kind", "kind,event_type", "Paid Paid Paid"),
        ("drop event_type", "event_type,NULL", "Paid Paid none"),
    ] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "event_type text default 'Paid'");
        outbox.run("setup");
        let relay = outbox.walpost("run").spawn();
        outbox.add("a");
        outbox.wait_published("a");
        let insert = |payload: &str| format!("insert into outbox_messages (payload) values ('{payload}')");
        outbox.sql.execute(&format!("{}; alter table outbox_messages {migration}; {}", insert("b"), insert("c")));
        relay.wait_state("stopped", seconds(40));
        assert!(relay.status().to_string().contains("columns.event_type"), "{}", relay.status());
        relay.stop();

        for command in ["run --until-caught-up", "replay --all --yes", "setup"] {
            assert!(outbox.refuses(command, 78).contains("columns.event_type"), "{command}");
        }
        assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("table.mapping").outcome, "fail");
        outbox.set("COLUMNS_EVENT_TYPE", remedy).catch_up();
        assert_eq!((&*outbox.published(), &*event_types(&outbox)), ("a b c", expected));
    }
}

#[test]
fn a_row_is_not_published_without_a_column_that_had_another_name_at_the_time() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "event_type text default 'Paid'");
    outbox.run("setup");
    outbox.sql.execute("alter table outbox_messages rename event_type to kind");
    outbox.add("a");
    outbox.sql.execute("alter table outbox_messages rename kind to event_type");
    assert!(outbox.refuses("run --until-caught-up", 100).contains("columns.event_type"));
    outbox.set("COLUMNS_EVENT_TYPE", "kind,event_type").catch_up();
    assert_eq!(event_types(&outbox), "Paid");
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
    running.sql.execute(&format!("alter table outbox_messages add {}", doubtful.replace(", ", ", add ")));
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
        assert_eq!(running.records()[0].header(header), None);
    }
}
