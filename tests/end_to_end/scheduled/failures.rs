//! Scheduled events survive mistakes and failures, and the operator learns why one is late.

use kit::*;

use super::{TABLE, installed, make_due, schedule, schedulers, wait_warning, waiting};

#[test]
fn a_forgotten_migration_and_a_rejected_row_are_reported_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    let doctor = || outbox.walpost("doctor --json").output(seconds(60)).check("table.schedule");
    outbox.sql.execute(&format!("alter table outbox_messages add tenant text; alter table {TABLE} add client text"));
    assert!(doctor().saw.contains("lacks tenant"));
    schedule(&outbox, "0", "delayed");
    outbox.add("ordinary");
    assert!(outbox.refuses("run --until-caught-up", 78).contains("both tables"));
    assert_eq!(outbox.published(), "ordinary");
    let relay = outbox.walpost("run").spawn();
    wait_warning(&relay, "both tables");
    outbox.sql.execute(&format!("alter table {TABLE} rename client to tenant"));
    outbox.wait_published("ordinary delayed");

    // The message of this error quotes the payload.
    outbox.sql.execute("alter table outbox_messages add constraint numeric check (payload::int > 0) not valid");
    schedule(&outbox, "-2 min", "confidential 1");
    outbox.wait_published("ordinary delayed 1");
    wait_warning(&relay, "overdue");
    assert_eq!(relay.metric("walpost_warning", "scheduled_rows"), Some(1.0));
    let check = doctor();
    assert!(check.outcome == "warn" && check.saw.contains("rejected 1 row"), "{check:?}");
    assert!(outbox.sql.value(check.remedy.split('`').nth(1).unwrap()).contains("confidential"));
    let found = outbox.run("find --key k").stdout;
    assert!(found.contains("rejected"), "{found}");
    assert!(!format!("{} {} {check:?} {found}", relay.log(), relay.status()).contains("confidential"));
    outbox.sql.execute(&format!("update {TABLE} set payload = '2', release_retry_at = null"));
    outbox.wait_published("ordinary delayed 1 2");
    assert_eq!(doctor().outcome, "ok");
}

#[test]
fn a_table_that_a_rename_has_left_behind_is_reported_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    let relay = outbox.walpost("run").spawn();
    schedule(&outbox, "0", "before");
    outbox.wait_published("before");
    outbox.sql.execute(&format!("alter table {TABLE} rename to former_{TABLE}"));
    wait_warning(&relay, "renamed");
    outbox.sql.execute(&format!("alter table former_{TABLE} rename to {TABLE}"));

    // This rename ends the session, possibly before the relay has looked at the scheduled table again.
    outbox.sql.execute("alter table outbox_messages rename to events");
    schedule(&outbox, "0", "after");
    relay.wait_status(seconds(60), "the new name", |status| {
        status["remedy"].as_str()?.contains("public.events").then_some(())
    });
    relay.stop();

    let check = outbox.walpost("doctor --json --table events").output(seconds(60)).check("table.schedule");
    assert!(check.outcome == "warn" && check.saw.contains(TABLE), "{check:?}");
    let relay = outbox.walpost("run --table events").spawn();
    wait_warning(&relay, "renamed");
    outbox.sql.execute(&format!("alter table {TABLE} rename to events_scheduled"));
    outbox.wait_published("before after");
}

#[test]
fn waiting_events_survive_the_loss_of_the_leader_and_of_the_primary_slow() {
    let mut primary = Postgres::start_major(MAJOR);
    let replica = primary.copy(true, &[]);
    let mut outbox = installed(&primary);
    let hosts = format!("127.0.0.1:{},127.0.0.1:{}", primary.port, replica.port);
    outbox.set("DATABASE_URL", &format!("postgres://postgres@{hosts}/{}?target_session_attrs=read-write", outbox.name));
    schedule(&outbox, "1 day", "a b c never");
    let leader = outbox.walpost("run").spawn();
    leader.wait_streaming();
    let standby = outbox.walpost("run").spawn();
    standby.wait_state("standby", seconds(30));
    make_due(&outbox, "a");
    outbox.wait_published("a");
    assert_eq!(schedulers(&outbox), 1);
    leader.kill9();
    make_due(&outbox, "b");
    outbox.wait_first_arrivals("a b");

    let end = outbox.sql.value("select pg_current_wal_flush_lsn()");
    let server = replica.sql("postgres");
    wait_for(seconds(30), "the replica", || server.is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'")));
    primary.kill9();
    assert!(server.is_true("select pg_promote(true, 60)"));
    outbox.sql = replica.sql(&outbox.name);
    make_due(&outbox, "c");
    outbox.wait_first_arrivals("a b c");
    wait_for(seconds(30), "only the last event to wait", || waiting(&outbox) == "never");
}

#[test]
fn after_a_restore_due_events_wait_for_the_new_slot_slow() {
    let mut original = Postgres::start_major(MAJOR);
    let mut outbox = installed(&original);
    schedule(&outbox, "0", "before");
    outbox.catch_up();
    schedule(&outbox, "0", "after");
    let restored = original.copy(false, &[]);
    outbox.sql = restored.sql(&outbox.name);
    // The adoption leaves the decision about the missing slot open.
    outbox.set("DATABASE_URL", &restored.url(&outbox.name)).refuses("setup --adopt", 100);
    let relay = outbox.walpost("run").spawn();
    relay.wait_state("lost", seconds(30));
    hold(seconds(3), "the event to wait", || waiting(&outbox) == "after");
    outbox.run("setup --accept-gap --yes");
    outbox.wait_published("before after");
}

#[test]
fn lost_columns_and_a_trigger_without_privileges_are_reported_with_their_remedies_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    let (role, url) = outbox.role(&postgres);
    outbox.run(&format!("setup --grants {role}"));
    outbox.sql.execute(&format!(
        "alter table {TABLE} drop release_order, drop release_error, drop release_retry_at;
         create table audit (payload text);
         create function audit() returns trigger language plpgsql
             as 'begin insert into audit values (new.payload); return null; end';
         create trigger audit after insert on outbox_messages for each row execute function audit()"
    ));
    schedule(&outbox, "0", "reminder");
    let relay = outbox.walpost("run").env("WALPOST_DATABASE_URL", url).spawn();
    wait_warning(&relay, "lost the columns");
    assert!(outbox.run("find --key k").stdout.contains("scheduled"));
    outbox.run("setup --install scheduled");
    wait_warning(&relay, "audit");
    assert!(
        relay.status()["warnings"].to_string().contains("each trigger and default of the outbox runs as the relay")
    );
    outbox.sql.execute(&format!("grant insert on audit to {role}"));
    outbox.wait_published("reminder");
}
