//! A table that cannot be recovered keeps its gap, while the other tables continue.

use kit::*;

pub fn create_tenant(name: &str) -> String {
    format!(
        "create schema tenant_{name}; create table tenant_{name}.outbox \
         (id bigserial primary key, message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS})"
    )
}

/// Writes rows whose payloads begin with the letter of their tenant.
pub fn add(outbox: &ShortPayloadOutbox, payloads: &str) {
    for payload in payloads.split(' ') {
        let tenant = &payload[..1];
        outbox.sql.execute(&format!(
            "insert into tenant_{tenant}.outbox (aggregate_id, payload, created_at) \
             values ('{tenant}', '{payload}', now() - interval '2 hours')"
        ));
    }
}

pub fn rows_of_a(outbox: &ShortPayloadOutbox) -> String {
    outbox.sql.value("select coalesce(string_agg(payload, ' ' order by id), '') from tenant_a.outbox")
}

/// Returns the tenants a and z, and the relay's role. a1 is published, and the lost slot had a2 and z2.
pub fn tenants_without_a_slot(postgres: &Postgres) -> (ShortPayloadOutbox, String) {
    let mut outbox = ShortPayloadOutbox::with(postgres, &["a", "z"].map(create_tenant).join(";"));
    outbox.sql.execute("insert into tenant_a.outbox (payload) values ('history')");
    let (role, url) = outbox.role(postgres);
    outbox.set("TABLE", "tenant_*.outbox").set("AUTO_RECOVER", "always").set("PRUNE_OLDER_THAN", "90d");
    outbox.run(&format!("setup --accept-gap --grants {role}"));
    let relay = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
    add(&outbox, "a1");
    outbox.wait_horizon();
    relay.stop();
    outbox.lose_slots();
    add(&outbox, "a2 z2");
    (outbox, role)
}

/// Returns the remedy.
fn wait_for_gap(relay: &Walpost) -> String {
    relay.wait_status(seconds(60), "the gap", |status| {
        status["reason"].as_str()?.find("tenant_a.outbox are waiting for a recovery")?;
        Some(status["remedy"].as_str()?.to_owned())
    })
}

#[test]
fn an_unreadable_table_keeps_its_rows_through_a_second_loss_and_continues_by_itself_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let (outbox, role) = tenants_without_a_slot(&postgres);
    outbox.sql.execute(&format!("revoke select on tenant_a.outbox from {role}"));
    outbox.refuses("run --until-caught-up", 77);
    assert_eq!(outbox.published(), "a1 z2");
    outbox.lose_slots();
    add(&outbox, "a3");
    let relay = outbox.walpost("run").spawn();
    wait_for_gap(&relay);
    add(&outbox, "a4 z4");
    outbox.wait_horizon();
    outbox.run("parked discard --all --yes");
    let prune = outbox.walpost("prune --older-than 1h --yes").postgres(&postgres, &outbox.name);
    prune.succeeds(seconds(60));
    assert_eq!((&*outbox.published(), &*rows_of_a(&outbox)), ("a1 z2 z4", "history a1 a2 a3 a4"));

    outbox.sql.execute(&format!("grant select on tenant_a.outbox to {role}"));
    outbox.wait_published("a1 z2 z4 a2 a3 a4");
    relay.wait_streaming();
    wait_for(seconds(30), "empty queues", || relay.metric("walpost_parked_messages", "") == Some(0.0));
    prune.succeeds(seconds(60));
    assert_eq!(rows_of_a(&outbox), "history");
}

#[test]
fn a_mismatched_table_is_recovered_when_it_matches_and_reported_when_it_is_dropped_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (repair, expected) in [("alter table # rename old_format to payload", "a1 z2 a2"), ("drop table #", "a1 z2")] {
        let (mut outbox, _) = tenants_without_a_slot(&postgres);
        outbox.sql.execute(&unfollowed_rename("tenant_a.outbox", "payload", "old_format"));
        outbox.set("PARKED_MAX_ROWS", "1").refuses("recover --yes", 78);
        assert_eq!(outbox.published(), "a1 z2");
        outbox.sql.execute(&repair.replace('#', "tenant_a.outbox"));
        let log = outbox.catch_up().stderr;
        assert_eq!(outbox.published(), expected);
        assert_eq!(log.contains("may never reach Kafka"), repair.starts_with("drop"), "{log}");
        assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 0);
    }
}

#[test]
fn a_table_that_needs_a_decision_waits_alone_until_its_remedy_is_run_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for damage in ["delete from # where payload = 'a1'", "update # set payload = payload where payload = 'history'"] {
        let (outbox, _) = tenants_without_a_slot(&postgres);
        outbox.sql.execute(&damage.replace('#', "tenant_a.outbox"));
        outbox.refuses("run --until-caught-up", 100);
        add(&outbox, "a3 z3");
        outbox.refuses("run --until-caught-up", 100);
        assert_eq!(outbox.published(), "a1 z2 z3");
        let relay = outbox.walpost("run").spawn();
        let remedy = wait_for_gap(&relay);
        let command = remedy.split('`').find_map(|part| part.strip_prefix("walpost ")).expect("a command");
        outbox.run(&format!("{command} --yes"));
        outbox.wait_published("a1 z2 z3 a2 a3");
    }
}

#[test]
fn a_discarded_gap_releases_the_later_rows_and_is_never_pruned_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let (outbox, _) = tenants_without_a_slot(&postgres);
    outbox.sql.execute("delete from tenant_a.outbox where payload = 'a1'");
    outbox.refuses("run --until-caught-up", 100);
    add(&outbox, "a3");
    let id = outbox.sql.value("select id from walpost.parked_messages");
    outbox.run(&format!("parked retry {id}"));
    outbox.refuses("run --until-caught-up", 100);
    assert_eq!(outbox.run(&format!("parked show {id} --json")).json()["behind"], 1);
    outbox.run(&format!("parked discard {id} --yes"));
    outbox.catch_up();
    outbox.run("prune --older-than 1h --yes");
    assert_eq!((&*outbox.published(), &*rows_of_a(&outbox)), ("a1 z2 a3", "history a2"));
}

#[test]
fn a_missing_topic_holds_up_only_its_own_rows() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (mut outbox, _) = tenants_without_a_slot(&postgres);
    let [template, a, z] = ["{aggregate_id}", "a", "z"].map(|end| format!("{}.{end}", outbox.name));
    kafka.create_topic(&z, 1, &[]);
    let relay = outbox.set("TOPIC", &template).set("TOPICS_CREATE", "never").walpost("run").spawn();
    relay.wait_state("waiting_for_topic", seconds(60));
    add(&outbox, "a3 z3");
    wait_for(seconds(30), "the other topic", || kafka.count(&[&z]) == 2);
    kafka.create_topic(&a, 1, &[]);
    wait_for(seconds(60), "the new topic", || kafka.count(&[&a]) >= 2);
    assert_eq!(Vec::from_iter(kafka.read(&[&a]).into_iter().filter_map(|record| record.value)), [b"a2", b"a3"]);
}

#[test]
fn a_table_that_a_migration_locks_during_the_recovery_follows_later_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let (mut outbox, _) = tenants_without_a_slot(&postgres);
    // The row without a payload interrupts the recovery after it has created its slot.
    outbox.sql.execute("update tenant_a.outbox set payload = null where payload = 'a2'");
    outbox.set("ON_POISON", "stop").refuses("run --until-caught-up", 100);
    outbox.sql.execute("begin; lock tenant_a.outbox; update tenant_a.outbox set payload = 'a2' where payload is null");
    wait_for_gap(&outbox.walpost("run").spawn());
    assert_eq!(outbox.published(), "a1 z2");
    outbox.sql.execute("commit");
    outbox.catch_up();
    assert_eq!(outbox.published(), "a1 z2 a2");
}

#[test]
fn a_migration_can_add_its_own_table_to_the_publication() {
    let postgres = Postgres::start_major(MAJOR);
    for is_live in [true, false] {
        let mut outbox = ShortPayloadOutbox::with(&postgres, &create_tenant("z"));
        outbox.set("TABLE", "tenant_*.outbox").run("setup");
        let relay = is_live.then(|| outbox.walpost("run").spawn()).inspect(Walpost::wait_streaming);
        let publish = |name| outbox.sql.execute(&format!("alter publication walpost add table tenant_{name}.outbox"));
        outbox.sql.execute(&format!("begin; {}", create_tenant("b")));
        publish("b");
        add(&outbox, "b1");
        outbox.sql.execute("delete from tenant_b.outbox; commit");
        add(&outbox, "z1");
        outbox.sql.execute(&format!("begin; {}", create_tenant("a")));
        add(&outbox, "a1");
        publish("a");
        add(&outbox, "a2");
        outbox.sql.execute("commit");
        if relay.is_none() {
            outbox.catch_up();
        }
        outbox.wait_first_arrivals("b1 z1 a1 a2");
    }
}

#[test]
fn a_table_can_be_added_to_the_publication_during_a_recovery() {
    let postgres = Postgres::start_major(MAJOR);
    let (mut outbox, role) = tenants_without_a_slot(&postgres);
    outbox.sql.execute("update tenant_a.outbox set payload = null where payload = 'a2'");
    outbox.set("ON_POISON", "stop").refuses("run --until-caught-up", 100);
    outbox.sql.execute(&format!("{}; grant pg_read_all_data to {role}", create_tenant("b")));
    add(&outbox, "b1");
    outbox.sql.execute("alter publication walpost add table tenant_b.outbox");
    outbox.sql.execute("update tenant_a.outbox set payload = 'a2' where payload is null");
    outbox.catch_up();
    outbox.wait_first_arrivals("a1 a2 z2 b1");
}

#[test]
fn a_recovery_that_fills_parking_continues_after_a_retry_or_a_discard_slow() {
    let postgres = Postgres::start_major(MAJOR);
    postgres.waive_audit("large", "its message is discarded");
    for (decision, expected) in [("retry --all", "large 1 2 3 4"), ("discard --all --yes", "1 2 3 4")] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.set("AUTO_RECOVER", "always").set("PARKED_MAX_ROWS", "3").run("setup");
        outbox.catch_up();
        outbox.lose_slots();
        outbox.add_too_large();
        outbox.sql.execute("insert into outbox_messages (aggregate_id, payload) select 'large', generate_series(1, 4)");
        let relay = outbox.walpost("run").spawn();
        relay
            .wait_status(seconds(60), "full parking", |status| status["remedy"].as_str()?.find("walpost parked retry"));
        Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "100000")]);
        outbox.run(&format!("parked {decision}"));
        outbox.wait_first_arrivals(expected);
        relay.wait_streaming();
        assert!(outbox.published().ends_with('4'));
    }
}

#[test]
fn the_recovery_of_one_table_names_an_open_transaction_and_passes_a_missing_topic() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let [template, a, z] = ["{aggregate_id}", "a", "z"].map(|end| format!("{}.{end}", outbox.name));
    kafka.create_topic(&z, 1, &[]);
    outbox.set("TOPIC", &template).set("TOPICS_CREATE", "never").set("AUTO_RECOVER", "always").run("setup");
    outbox.catch_up();
    outbox.lose_slots();
    let add = |n| {
        outbox
            .sql
            .execute(&format!("insert into outbox_messages (aggregate_id, payload) values ('a', {n}), ('z', {n})"))
    };
    add(1);
    let idle = postgres.sql("postgres");
    idle.execute("begin; select pg_current_xact_id()");
    let pid = idle.value("select pg_backend_pid()");
    let relay = outbox.walpost("run").spawn();
    relay.wait_status(seconds(60), "the open transaction", |status| {
        status["reason"].as_str()?.split_once("the recovery is blocked")?.1.find(&pid)
    });
    idle.execute("commit");
    relay.wait_state("waiting_for_topic", seconds(60));
    add(2);
    wait_for(seconds(30), "the other topic", || kafka.count(&[&z]) == 2);
    kafka.create_topic(&a, 1, &[]);
    wait_for(seconds(60), "the new topic", || kafka.count(&[&a]) >= 2);
    assert_eq!(Vec::from_iter(kafka.read(&[&a]).into_iter().filter_map(|record| record.value)), [b"1", b"2"]);
}

#[test]
fn a_gap_is_closed_although_its_table_has_become_the_only_one() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &["a", "z"].map(create_tenant).join(";"));
    let (role, url) = outbox.role(&postgres);
    outbox.set("TABLE", "tenant_a.outbox").set("AUTO_RECOVER", "always").configure("[tables.\"tenant_z.outbox\"]");
    outbox.run(&format!("setup --grants {role}"));
    add(&outbox, "a1");
    outbox.set("DATABASE_URL", &url).catch_up();
    outbox.lose_slots();
    add(&outbox, "a2 z2");
    outbox.sql.execute(&format!("revoke select on tenant_a.outbox from {role}"));
    outbox.refuses("run --until-caught-up", 77);
    add(&outbox, "a3");
    outbox.sql.execute("drop schema tenant_z cascade");
    outbox.refuses("run --until-caught-up", 77);

    outbox.sql.execute(&format!("grant select on tenant_a.outbox to {role}"));
    outbox.configure("");
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("slot.gaps").outcome, "warn");
    outbox.catch_up();
    outbox.wait_first_arrivals("a1 z2 a2 a3");
    assert_eq!(outbox.sql.number("select count(*) from walpost.parked_messages"), 0);
}

/// The new table has no last row while an earlier row is in flight, but its receipts already permit pruning.
#[test]
fn pruning_the_first_rows_of_a_table_does_not_prevent_its_recovery_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let tenant = format!("{}; alter table tenant_a.outbox add topic text", create_tenant("a"));
    let mut outbox = ShortPayloadOutbox::with(&postgres, &tenant);
    outbox.set("TABLE", "tenant_*.outbox").set("AUTO_RECOVER", "always").set("PRUNE_OLDER_THAN", "1m");
    // Under the default policy, the earlier row would be parked after five seconds, and would no longer be in flight.
    outbox.set("ON_POISON", "stop").set("TOPICS_CREATE", "never").run("setup");
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    let late = format!("{}.late", outbox.name);
    outbox.sql.execute(&format!("insert into tenant_a.outbox (topic, payload) values ('{late}', 'a1')"));
    outbox.sql.execute(&format!("begin; {}", create_tenant("z")));
    add(&outbox, "z1");
    outbox.sql.execute("commit");
    let is_pruned = "select pg_stat_get_tuples_deleted('tenant_z.outbox'::regclass) = 1";
    // If the first pass precedes the row's receipt, the next one follows a minute later.
    wait_for(seconds(90), "the pruning of the first row", || outbox.sql.is_true(is_pruned));
    relay.kill9();
    outbox.lose_slots();

    Kafka::shared().create_topic(&late, 1, &[]);
    add(&outbox, "z2");
    outbox.catch_up();
    assert_eq!(outbox.published(), "z1 z2");
    assert_eq!(Kafka::shared().count(&[&late]), 1);
}
