//! A relay replaces a lost slot by itself if `auto_recover` allows that, and otherwise says why it waits.

use kit::*;

/// Publishes the rows 1 and 2 with `auto_recover = "always"`, and leaves the rows 3 and 4 behind a dropped slot.
fn with_dropped_slot(postgres: &Postgres, settings: &[(&str, &str)]) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::new(postgres, "");
    outbox.sql.restrict_messages();
    settings.iter().for_each(|(name, value)| _ = outbox.set(name, value));
    outbox.set("AUTO_RECOVER", "always").run("setup");
    outbox.add("1 2");
    outbox.catch_up();
    outbox.add("3 4");
    outbox.lose_slots();
    outbox
}

#[track_caller]
fn assert_waits(outbox: &ShortPayloadOutbox, because: &str) {
    let before = outbox.published();
    let error = outbox.refuses("run --until-caught-up", 100);
    assert!(error.contains(because), "{error}");
    assert_eq!(outbox.published(), before);
}

fn wait_reason(relay: &Walpost, state: &str, text: &str) {
    relay.wait_status(seconds(60), text, |status| {
        (status["state"] == state && status["reason"].as_str()?.contains(text)).then_some(())
    });
}

#[test]
fn an_invalidated_slot_is_replaced_with_the_privileges_of_a_relay_that_deletes_its_rows_slow() {
    let postgres = Postgres::builder(14).conf("max_slot_wal_keep_size = 32MB").start();
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    outbox.set("AFTER_PUBLISH", "delete").run(&format!("setup --grants {role}"));
    outbox.add("1 2");
    outbox.set("DATABASE_URL", &url).catch_up();
    outbox.add("3 4");
    assert_eq!(outbox.in_table("true"), "3 4");
    wait_for(seconds(60), "the slot to be invalidated", || {
        outbox.sql.execute("select pg_logical_emit_message(false, 'tests', ''), pg_switch_wal()");
        outbox.sql.execute("checkpoint");
        outbox.sql.is_true("select wal_status = 'lost' from pg_replication_slots")
    });
    assert_eq!(
        outbox.walpost("run --until-caught-up").env("WALPOST_AUTO_RECOVER", "never").output(seconds(30)).code,
        100
    );

    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    outbox.add("5");
    outbox.wait_published("1 2 3 4 5");
    relay.wait_published(3, seconds(30));
    let recovery = &relay.status()["last_recovery"];
    assert_eq!((recovery["cause"].as_str(), recovery["rows"].as_u64()), (Some("invalidated"), Some(2)));
    assert_eq!(relay.metric("walpost_auto_recoveries_total", "invalidated"), Some(1.0));
    outbox.wait_in_table("true", "");
}

#[test]
fn a_relay_waits_if_the_table_may_lack_rows_or_the_outbox_is_another_slow() {
    let postgres = Postgres::start_major(17);
    let deleted = "deleted the last published row";
    let refill = "truncate outbox_messages restart identity; insert into outbox_messages (payload) values (5), (6)";
    for (setting, change, because) in [
        (None, "delete from outbox_messages where id <= 3", deleted),
        (Some(("PRUNE_OLDER_THAN", "90d")), "delete from outbox_messages where id <= 3", deleted),
        (Some(("AFTER_PUBLISH", "delete")), refill, deleted),
        (Some(("MESSAGES_PREFIX", "outbox")), "select", "messages.prefix"),
        (None, "alter publication walpost set (publish = 'insert, update')", "the publication differ"),
    ] {
        let outbox = with_dropped_slot(&postgres, setting.as_slice());
        outbox.sql.execute(change);
        assert_waits(&outbox, because);
    }

    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("AUTO_RECOVER", "always").set("AFTER_PUBLISH", "delete").run("setup");
    outbox.sql.execute("insert into outbox_messages (payload) values (1); delete from outbox_messages");
    outbox.catch_up();
    outbox.lose_slots();
    assert_waits(&outbox, deleted);
}

#[test]
fn a_dropped_slot_is_replaced_only_with_always_and_only_at_the_same_address() {
    let mut postgres = Postgres::start_major(19);
    let mut outbox = with_dropped_slot(&postgres, &[]);
    assert_waits(outbox.set("AUTO_RECOVER", "safe"), "on purpose");
    postgres.stop(ShutdownMode::Fast, seconds(30));
    postgres.start();
    outbox.sql = postgres.sql(&outbox.name);
    let proxy = Proxy::before(postgres.port);
    let (own, other) = (postgres.url(&outbox.name), postgres.url_by(&proxy, &outbox.name));
    let refusal = outbox.set("AUTO_RECOVER", "always").set("DATABASE_URL", &other).refuses("run --until-caught-up", 78);
    assert!(refusal.contains("may be a copy") && outbox.published() == "1 2", "{refusal}");
    // A job that deletes only older rows is no obstacle, and neither is `walpost prune`.
    outbox.sql.execute("delete from outbox_messages where id = 1");
    outbox.set("DATABASE_URL", &own).catch_up();
    outbox.wait_first_arrivals("1 2 3 4");
    outbox.run("prune --older-than 1d --yes");
    outbox.add("5");
    assert_eq!(outbox.in_table("true"), "5");
    outbox.lose_slots();
    outbox.catch_up();
    outbox.wait_first_arrivals("1 2 3 4 5");
}

#[test]
fn a_point_in_time_restore_at_the_same_address_is_no_failover_slow() {
    let postgres = Postgres::builder(16).conf(ARCHIVING[0]).conf(ARCHIVING[1]).start();
    let proxy = Proxy::before(postgres.port);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("DATABASE_URL", &postgres.url_by(&proxy, &outbox.name)).run("setup");
    outbox.add("1");
    outbox.catch_up();
    let backup = postgres.base_backup();
    outbox.add("2");
    let segment = outbox.sql.value("select pg_walfile_name(pg_create_restore_point('here'))");
    outbox.sql.value("select pg_switch_wal()");
    let is_archived = format!("select last_archived_wal >= '{segment}' from pg_stat_archiver");
    wait_for(seconds(30), "the archive", || outbox.sql.is_true(&is_archived));
    let restored = postgres.restore(&backup, "here", false);
    proxy.lead_to(restored.port);
    assert_waits(&outbox, "restored to a point in time");
}

#[test]
fn a_standby_completes_the_recovery_of_a_killed_relay_and_the_command_waits_for_it_slow() {
    let postgres = Postgres::start_major(17);
    let outbox = with_dropped_slot(&postgres, &[]);
    // A slot cannot be created while this transaction is open.
    let open = postgres.sql(&outbox.name);
    open.execute("begin; insert into outbox_messages (payload) values (5)");
    let first = outbox.walpost("run").spawn();
    first.wait_log("waiting for the transactions", seconds(30));
    let second = outbox.walpost("run").spawn();
    wait_reason(&second, "recovering", "is being recovered by");
    first.kill9();
    second.wait_log("publishing from the table", seconds(30));
    let command = outbox.walpost("recover --yes").spawn();
    command.wait_log("waiting for the relay", seconds(30));
    open.execute("commit");
    assert_eq!(command.wait_exit(seconds(60)), 0);
    outbox.add("6");
    outbox.wait_first_arrivals("1 2 3 4 5 6");
    assert_eq!(second.metric("walpost_auto_recoveries_total", "dropped"), Some(1.0));
}

#[test]
fn a_recovery_yields_to_any_number_of_migrations_but_a_crash_loop_ends_slow() {
    let postgres = Postgres::start_major(17);
    let mut outbox = with_dropped_slot(&postgres, &[]);
    let topic = outbox.name.clone();
    let crashed_four_times =
        "update walpost.checkpoint set notes = jsonb_set(notes, '{recovery,attempts}', '[\"dropped\", 4]')";
    outbox.sql.execute(crashed_four_times);
    // Each attempt waits for a topic.
    outbox.set("TOPICS_CREATE", "never").set("TOPIC", &format!("{topic}.missing"));
    let wait_attempt = |relay: &Walpost, attempt| {
        wait_for(seconds(60), "a recovery that reads the table", || {
            relay.log().matches("publishing from the table").count() == attempt
                && outbox.sql.is_true("select count(*) > 0 from pg_stat_activity where query like 'FETCH%'")
        });
    };
    let relay = outbox.walpost("run").spawn();
    for attempt in 1..=2 {
        wait_attempt(&relay, attempt);
        outbox.sql.execute("begin; set local lock_timeout = '2min'; lock outbox_messages; commit");
    }
    wait_attempt(&relay, 3);
    assert_eq!(relay.log().matches("was created").count(), 1, "{}", relay.log());
    relay.kill9();

    outbox.sql.execute(crashed_four_times);
    let relay = outbox.walpost("run").spawn();
    wait_attempt(&relay, 1);
    relay.kill9();
    assert_waits(&outbox, "5 recoveries in a row");
    outbox.set("TOPIC", &topic).run("recover --yes");
    outbox.wait_first_arrivals("1 2 3 4");
}

#[test]
fn no_slot_is_created_while_kafka_is_unreachable_slow() {
    let kafka = Kafka::turn_on_one_broker();
    let postgres = Postgres::start_major(17);
    let outbox = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    let relay = outbox.walpost("run").env("WALPOST_AUTO_RECOVER", "always").spawn();
    let sql = outbox.sql();
    wait_for(seconds(60), "the relay's note", || sql.is_true("select notes ? 'recovery' from walpost.checkpoint"));
    kafka.pause();
    let drop =
        "select pg_terminate_backend(active_pid, 1000), pg_drop_replication_slot(slot_name) from pg_replication_slots";
    wait_for(seconds(30), "the slot to be dropped", || sql.try_execute(drop).is_ok());
    wait_reason(&relay, "lost", "Kafka is unreachable");
    assert_eq!(sql.number("select count(*) from pg_replication_slots"), 0);
    kafka.resume();
    relay.wait_state("streaming", seconds(60));
}

#[test]
fn every_table_is_checked_and_recovered() {
    let postgres = Postgres::start_major(18);
    let table =
        |name| format!("create table {name} (message_id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS});");
    let mut outbox = ShortPayloadOutbox::with(&postgres, &["outbox_messages", "second", "unused"].map(table).concat());
    outbox.configure("auto_recover = \"always\"\n[tables.public.second]\n[tables.public.unused]\n").run("setup");
    outbox.catch_up();
    outbox.lose_slots();
    outbox.add("1");
    outbox.sql.execute("insert into second (payload) values (2)");
    outbox.catch_up();
    outbox.sql.execute("insert into second (payload) values (3)");
    outbox.catch_up();
    outbox.wait_published("1 2 3");
    outbox.lose_slots();
    outbox.sql.execute("delete from second where payload = '3'");
    assert_waits(&outbox, "second");
}

/// Lets a relay read what `before` writes, then loses the slot and runs `after`, which removes an unpublished row.
fn assert_notices_deletion(table: &str, after_publish: &str, before: &str, after: impl Fn(&ShortPayloadOutbox)) {
    let postgres = Postgres::start_major(17);
    let mut outbox =
        ShortPayloadOutbox::with(&postgres, &format!("create table outbox_messages ({EVENT_COLUMNS}, {table}"));
    outbox.set("AUTO_RECOVER", "always").set("AFTER_PUBLISH", after_publish).run("setup");
    outbox.sql.execute(before);
    outbox.catch_up();
    outbox.lose_slots();
    after(&outbox);
    assert_waits(&outbox, "deleted");
}

const INSERT: &str = "insert into outbox_messages (payload) values (1)";

fn insert_and_delete(outbox: &ShortPayloadOutbox) {
    outbox.sql.execute(&format!("{INSERT}; delete from outbox_messages; select pg_stat_force_next_flush()"));
}

#[test]
fn a_deletion_is_noticed_after_a_prune_that_deleted_nothing() {
    assert_notices_deletion("id bigserial primary key)", "keep", INSERT, |outbox| {
        // Without --yes and a terminal, the command ends before it deletes.
        outbox.walpost("prune --older-than 1d").output(seconds(60));
        assert_eq!(outbox.in_table("true"), "1");
        insert_and_delete(outbox);
    });
}

#[test]
fn a_deletion_is_noticed_before_the_first_streamed_row() {
    assert_notices_deletion("id bigserial primary key)", "delete", "select", insert_and_delete);
}

#[test]
fn a_deletion_is_noticed_without_a_primary_key() {
    assert_notices_deletion(
        "id bigserial)",
        "delete",
        &format!("{INSERT}; delete from outbox_messages"),
        insert_and_delete,
    );
}

#[test]
fn a_deletion_is_noticed_if_it_truncates_partitions_but_not_if_it_is_cleanup() {
    let table = "id bigserial primary key) partition by range (id);
                 create table first partition of outbox_messages for values from (1) to (100)";
    assert_notices_deletion(table, "delete", INSERT, |outbox| {
        assert_eq!(outbox.in_table("true"), "");
        outbox.catch_up();
        outbox.lose_slots();
        outbox.sql.execute(&format!("{INSERT}; truncate outbox_messages restart identity; {INSERT}"));
    });
}

#[test]
fn updated_history_waits_for_an_operator_whose_remedy_omits_it() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "region text");
    outbox.add("history");
    outbox.set("AUTO_RECOVER", "always").run("setup --accept-gap");
    outbox.catch_up();
    outbox.sql.execute("insert into outbox_messages (id, payload, created_at) values (-1, 'low_id', now() + '1 min')");
    outbox.add("new");
    outbox.sql.execute("update outbox_messages set region = 'eu'");
    outbox.lose_slots();
    let error = outbox.refuses("run --until-caught-up", 100);
    let remedy = error.split('`').find_map(|part| part.strip_prefix("walpost recover")).expect("a command");
    outbox.run(&format!("recover {remedy} --yes"));
    assert_eq!(outbox.published(), "low_id new");
}

#[test]
fn neither_a_rollback_nor_the_cleanup_of_recovered_rows_counts_as_a_deletion() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("AUTO_RECOVER", "always").set("AFTER_PUBLISH", "delete").run("setup");
    outbox.catch_up();
    outbox.sql.execute(&format!("begin; {INSERT}; rollback"));
    for payloads in ["", "1", "2"] {
        outbox.lose_slots();
        outbox.add(payloads);
        outbox.catch_up();
        assert_eq!(outbox.in_table("true"), "");
    }
    assert_eq!(outbox.published(), "1 2");
}
