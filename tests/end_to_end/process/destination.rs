//! A relay publishes neither from a copy of its database nor without the settings of its predecessor.

use kit::*;

/// Asserts that a second relay reports `reason` instead of becoming a standby, and that doctor fails its `check`.
#[track_caller]
fn assert_no_standby(command: impl Fn(&str) -> WalpostCommand, reason: &str, check: &str) {
    let relay = command("run").spawn();
    wait_for(seconds(60), reason, || {
        relay.get("/readyz").is_ok_and(|(code, said)| code == 503 && said.contains(reason))
    });
    assert_eq!(command("doctor --json").output(seconds(60)).check(check).outcome, "fail");
    relay.stop();
}

#[test]
fn a_relay_without_a_former_setting_waits_until_the_default_is_written() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "customer text default 'c'");
    let settings = "columns.aggregate_id = 'customer'\ncolumns.payload = 'payload'\nheaders.fixed = { team = 'shop' }";
    outbox.configure(settings).run("setup");
    assert!(outbox.configure("").refuses("run --until-caught-up", 78).contains("settings of the setup are missing"));
    let leader = outbox.configure(settings).walpost("run").spawn();
    outbox.add("1");
    outbox.wait_published("1");
    outbox.configure("columns.aggregate_id = 'customer'");
    assert_no_standby(|arguments| outbox.walpost(arguments), "headers.fixed was", "settings.missing");
    leader.stop();

    outbox.add("2");
    let refusal = outbox.configure("headers.fixed = ''").refuses("run --setup --until-caught-up", 78);
    assert!(refusal.contains("columns.aggregate_id was") && !refusal.contains("headers.fixed"), "{refusal}");
    assert_eq!(outbox.published(), "1");
    // Neither a default nor a column that walpost detects has to stay in the settings.
    outbox.configure("columns.aggregate_id = 'aggregate_id'\nheaders.fixed = ''").catch_up();
    outbox.configure("").catch_up();
    let records = outbox.records();
    let shapes = Vec::from_iter(records.iter().map(|record| (record.key.as_deref(), record.header("team"))));
    assert_eq!(shapes, [(Some(&b"c"[..]), Some("shop".to_owned())), (Some(&b"k"[..]), None)]);
}

#[test]
fn an_empty_setting_does_not_drop_a_column_that_the_previous_relay_read() {
    let postgres = Postgres::start_major(MAJOR);
    for (choice, expected) in [("event_type", Some("Placed")), ("NULL", None)] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "event_type text default 'Placed'");
        outbox.run("setup");
        outbox.catch_up();
        // Release 0.7.0 stores the detected column beside the empty setting.
        outbox.sql.execute(
            "update walpost.definitions set definition = jsonb_set(definition, '{settings,values,columns.event_type}', '[]')",
        );
        outbox.add("1");
        outbox.configure("columns.event_type = ''");
        assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("settings.missing").outcome, "fail");
        let setting = format!("columns.event_type = \"{choice}\"");
        for command in ["setup", "run --until-caught-up"] {
            assert!(outbox.refuses(command, 78).contains(&setting), "{command}");
        }
        outbox.configure(&setting).catch_up();
        assert_eq!(outbox.records()[0].header("eventType").as_deref(), expected);
    }
}

#[test]
fn doctor_fails_without_the_section_of_a_published_table() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    outbox.sql.execute("create table billing (like outbox_messages including all)");
    outbox.configure("[tables.\"public.billing\"]").run("setup");
    outbox.catch_up();
    outbox.configure("").refuses("run --until-caught-up", 78);
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("settings.tables").outcome, "fail");
    outbox.alter_publications("drop table billing");
    outbox.catch_up();
    outbox.run("doctor");
}

#[test]
fn a_database_at_other_hosts_publishes_nothing_until_it_is_adopted() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    let proxy = Proxy::before(postgres.port);
    let (own, other) = (postgres.url(&outbox.name), postgres.url_by(&proxy, &outbox.name));
    outbox.run("setup");
    let leader = outbox.walpost("run").spawn();
    outbox.add("1");
    outbox.wait_published("1");
    outbox.wait_horizon();
    outbox.set("DATABASE_URL", &other);
    assert_no_standby(|arguments| outbox.walpost(arguments), "may be a copy", "slot.hosts");
    // The running relay shows that this database is the original.
    outbox.run("replay --all --yes");
    leader.stop();
    wait_for(seconds(30), "a free slot", || outbox.sql.is_true("select not active from pg_replication_slots"));

    outbox.add("2");
    let commands = ["recover --yes", "backfill --where-unpublished --yes", "replay --all --yes", "hand-back --yes"];
    for command in commands.into_iter().chain(["take-over", "run --setup --until-caught-up"]) {
        assert!(outbox.refuses(command, 78).contains("`walpost setup --adopt`"), "{command}");
    }
    assert_eq!(outbox.published(), "1 1");
    outbox.walpost("setup --adopt").env("WALPOST_DATABASE_URL", &own).succeeds(seconds(60));
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 1 2");

    // Release 0.7.0 stores only a digest. A host can be added to it, after which the former one can be removed.
    outbox.sql.execute("update walpost.checkpoint set notes = notes #- '{recovery,hosts}'");
    outbox.set("DATABASE_URL", &own).refuses("run --until-caught-up", 78);
    let both = own.replace("127.0.0.1:", &format!("127.0.0.1:{},127.0.0.1:", proxy.port));
    outbox.set("DATABASE_URL", &both).catch_up();
    outbox.add("3");
    outbox.set("DATABASE_URL", &own.replace("127.0.0.1", "localhost")).catch_up();
    assert_eq!(outbox.published(), "1 1 2 3");
}

#[test]
fn a_relay_without_the_row_filter_of_its_publication_waits_for_either_remedy() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.configure("route.row_filter = \"payload <> 'private'\"").run("setup");
    let leader = outbox.walpost("run").spawn();
    leader.wait_streaming();
    outbox.configure("");
    assert_no_standby(|arguments| outbox.walpost(arguments), "route.row_filter is not set", "publication.row_filter");
    leader.stop();

    outbox.add("private 1");
    let refusal = outbox.refuses("run --until-caught-up", 78);
    let setting =
        refusal.split_once("them, set ").and_then(|(_, rest)| rest.split_once(". To publish")).expect("a setting");
    outbox.configure(setting.0).catch_up();
    outbox.sql.execute(refusal.split('`').nth(1).expect("a statement"));
    outbox.configure("").run("setup --accept-gap");
    outbox.add("private");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 private");
}
