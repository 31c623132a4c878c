//! A release either publishes its row or keeps it, whatever triggers, checks and locks the outbox has.

use kit::*;

use super::TABLE;
use super::waiting::{ENTRIES, outbox_with, wait_entries};

#[test]
fn a_skipped_or_locked_row_is_kept_and_holds_up_no_other_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (time_type, table, errors, retry) in [
        ("timestamp(0)", "outbox_messages", "walpost.waiting_rows", "try_at"),
        ("timestamptz", TABLE, TABLE, "release_retry_at"),
    ] {
        let mut outbox = outbox_with(&postgres, time_type);
        outbox.sql.execute(
            "set timezone = 'UTC'; create table orders (id text primary key); insert into orders values ('a'), ('b');
             alter table outbox_messages add foreign key (aggregate_id) references orders,
                 add check (available_at > created_at)",
        );
        outbox.set("COLUMNS_TIME_ZONE", "UTC").run("setup --install scheduled");
        outbox.sql.execute(&format!(
            "insert into {table} (aggregate_id, payload, created_at, available_at)
             select key, payload, now() - interval '1 hour', now() + '1 day'
             from (values ('a', 'locked'), ('b', 'skipped'), ('b', 'sound')) events (key, payload);
             create function skip() returns trigger language plpgsql
                 as $$ begin return case when new.payload <> 'skipped' then new end; end $$;
             create trigger skips before insert on outbox_messages for each row execute function skip()"
        ));
        outbox.sql.execute(&format!("update {table} set available_at = now() - interval '1 s'"));
        let application = postgres.sql(&outbox.name);
        application.execute("begin; select from orders where id = 'a' for update");
        outbox.catch_up();
        application.execute("commit");
        assert_eq!(outbox.published(), "sound", "{table}");
        assert_eq!(outbox.in_table("available_at > now()"), "", "a released row must not look cancellable");
        let said = outbox.sql.value(&format!("select string_agg(release_error, ', ') from {errors}"));
        assert!(said.contains("lock timeout") && said.contains("skipped the row"), "{said}");

        outbox.sql.execute(&format!("drop trigger skips on outbox_messages; update {errors} set {retry} = now()"));
        outbox.catch_up();
        assert_eq!(outbox.published(), "sound locked skipped", "{table}");
    }
}

#[test]
fn a_trigger_may_route_a_released_row_to_a_child_table() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = outbox_with(&postgres, "timestamptz");
    outbox.sql.execute(
        "create table child (primary key (id)) inherits (outbox_messages);
         create function route() returns trigger language plpgsql
             as 'begin insert into public.child select new.*; return null; end';
         create trigger routes before insert on outbox_messages for each row execute function route()",
    );
    outbox.run("setup");
    super::waiting::delay(&outbox, "1 day", "routed");
    outbox.catch_up();
    wait_entries(&outbox, 1);
    super::waiting::make_due(&outbox, "routed");
    outbox.catch_up();
    assert_eq!((&*outbox.published(), outbox.sql.number(ENTRIES)), ("routed", 0));
}

#[test]
fn setup_and_doctor_try_a_release_and_change_nothing() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = outbox_with(&postgres, "timestamptz");
    outbox.sql.execute(
        "create table audit (); create publication other for table outbox_messages where (aggregate_id = 'k');
         create function audit() returns trigger language plpgsql
             as 'begin insert into public.audit default values; return null; end';
         create trigger audits after insert on outbox_messages execute function audit()",
    );
    let said = outbox.refuses("setup", 78);
    assert!(said.contains("not part of the replica identity"), "{said}");
    outbox.sql.execute(said.split('`').nth(1).expect("a statement"));
    outbox.run("setup --install scheduled");

    let doctor = || outbox.walpost("doctor --json").output(seconds(60)).check("table.schedule");
    outbox.sql.execute(&format!("alter publication other add table {TABLE} where (aggregate_id = 'k')"));
    let check = doctor();
    assert!(check.outcome == "fail" && check.saw.contains(TABLE), "{check:?}");
    outbox.sql.execute(check.remedy.split('`').nth(1).expect("a statement"));
    assert_eq!((&*doctor().outcome, outbox.sql.number("select count(*) from audit")), ("ok", 0));
}
