//! A relay publishes neither from a copy of its database nor without its configuration.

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
fn only_a_relay_without_any_configuration_or_without_its_messages_waits_for_a_former_setting() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox =
        ShortPayloadOutbox::new(&postgres, "customer text default 'c', aggregate_type text default 'order'");
    let (url, slot) = (postgres.url(&outbox.name), outbox.name.clone());
    let bare =
        |arguments: &str| walpost(arguments).env("WALPOST_DATABASE_URL", &url).kafka(Kafka::shared()).slot(&slot);
    let settings = "columns.aggregate_id = 'customer'\ncolumns.payload = 'payload'\nheaders.fixed = { team = 'shop' }";
    outbox.sql.restrict_messages();
    outbox.configure(settings).run("setup");
    let refused = bare("run --until-caught-up").output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("settings of the setup are missing"), "{refused:?}");
    let leader = outbox.walpost("run").spawn();
    outbox.add("1");
    outbox.wait_published("1");
    let standby = bare("run").spawn();
    wait_for(seconds(60), "a refusal", || {
        standby.get("/readyz").is_ok_and(|(_, said)| said.contains("headers.fixed was"))
    });
    standby.stop();
    leader.stop();

    // A rollback removes settings.
    outbox.add("2");
    assert!(outbox.configure("").catch_up().stderr.contains("columns.aggregate_id was"));
    let records = outbox.records();
    let shapes = Vec::from_iter(records.iter().map(|record| (record.key.as_deref(), record.header("team"))));
    assert_eq!(shapes, [(Some(&b"c"[..]), Some("shop".to_owned())), (Some(&b"k"[..]), None)]);

    outbox.configure("messages.prefix = 'outbox'").catch_up();
    assert!(outbox.configure("").refuses("run --until-caught-up", 78).contains("messages.prefix = \"\""));
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("settings.missing").outcome, "fail");
    outbox.configure("messages.prefix = ''").catch_up();

    let refused = bare("run --until-caught-up").output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("(-c /dev/null)"), "{refused:?}");
    bare("run --until-caught-up -c /dev/null").succeeds(seconds(60));
    bare("run --until-caught-up").succeeds(seconds(60));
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

fn restart(postgres: &mut Postgres, outbox: &mut ShortPayloadOutbox) {
    postgres.stop(ShutdownMode::Fast, seconds(30));
    postgres.start();
    outbox.sql = postgres.sql(&outbox.name);
}

#[test]
fn a_standby_behind_a_proxy_takes_over_even_after_a_restart_and_its_host_is_forgotten_when_it_leaves() {
    let mut postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let proxy = Proxy::before(postgres.port);
    let (own, other) = (postgres.url(&outbox.name), postgres.url_by(&proxy, &outbox.name));
    let hosts = |outbox: &ShortPayloadOutbox| {
        outbox
            .sql
            .number("select jsonb_array_length(coalesce(notes #> '{recovery,hosts}', '[]')) from walpost.checkpoint")
    };
    outbox.run("setup");
    let leader = outbox.walpost("run").spawn();
    wait_for(seconds(60), "the leader's host", || hosts(&outbox) == 1);
    assert!(!outbox.set("DATABASE_URL", &other).run("doctor --json").stdout.contains("slot.hosts"));
    assert_eq!(hosts(&outbox), 1, "a command adds no host");
    let standby = outbox.walpost("run").spawn();
    standby.wait_state("standby", seconds(60));
    standby.pause();
    leader.stop();
    // A new leader keeps the host of the standby.
    outbox.set("DATABASE_URL", &own).add("1");
    outbox.catch_up();
    assert_eq!(hosts(&outbox), 2);
    restart(&mut postgres, &mut outbox);
    standby.resume();
    outbox.add("2");
    outbox.wait_published("1 2");
    wait_for(seconds(60), "the former leader's host to be forgotten", || hosts(&outbox) == 1);
    standby.stop();

    // The start time of the server is enough, although no relay streams.
    outbox.add("3");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 3");
}

#[test]
fn a_restarted_database_at_other_hosts_publishes_nothing_until_it_is_adopted() {
    let mut postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    let proxy = Proxy::before(postgres.port);
    let (own, other) = (postgres.url(&outbox.name), postgres.url_by(&proxy, &outbox.name));
    outbox.run("setup");
    let leader = outbox.walpost("run").spawn();
    outbox.add("1");
    outbox.wait_published("1");
    outbox.wait_horizon();
    // The running relay shows that this database is the original.
    outbox.set("DATABASE_URL", &other).run("replay --all --yes");
    leader.stop();
    restart(&mut postgres, &mut outbox);
    assert_no_standby(|arguments| outbox.walpost(arguments), "may be a copy", "slot.hosts");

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
    restart(&mut postgres, &mut outbox);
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

#[test]
fn a_start_that_waits_for_a_standby_or_a_lock_says_so_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let [locked, unreplicated] = [(); 2].map(|()| ShortPayloadOutbox::new(&postgres, ""));
    let wait_reason = |relay: &Walpost, text: &str| {
        relay.wait_status(seconds(60), text, |status| status["reason"].as_str()?.contains(text).then_some(()));
    };
    locked.run("setup");
    unreplicated.run("setup");
    let migration = postgres.sql(&locked.name);
    migration.execute("begin; lock walpost.definitions");
    let relay = locked.walpost("run").spawn();
    wait_reason(&relay, &format!("process {} holds", migration.value("select pg_backend_pid()")));
    migration.execute("commit");
    relay.wait_streaming();
    relay.stop();

    let require_standbys = |names: &str| {
        locked.sql.execute(&format!("alter system set synchronous_standby_names = '{names}'"));
        locked.sql.execute("select pg_reload_conf()");
        locked.sql.execute("checkpoint");
    };
    require_standbys("absent");
    let relay = unreplicated.walpost("run").spawn();
    wait_reason(&relay, "synchronous_standby_names");
    require_standbys("");
    relay.wait_streaming();
    relay.stop();
}
