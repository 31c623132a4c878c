//! With `postgres.wait_until_visible`, a row is published only after other sessions can see it.

use std::thread;

use kit::*;

/// Makes commits wait for a standby that does not exist. Those of walpost and of the test's own session do not wait.
fn without_its_standby(major: u32, names: &str) -> Postgres {
    let names = format!("synchronous_standby_names = '{names}'");
    Postgres::builder(major).conf(&names).conf("synchronous_commit = local").start()
}

/// Commits a row that stays invisible until [`release`] is called.
fn commit_invisibly(postgres: &Postgres, outbox: &ShortPayloadOutbox) {
    let url = postgres.url(&outbox.name);
    let insert = "begin; set local synchronous_commit = on; savepoint s; insert into outbox_messages (payload) values (2); commit";
    thread::spawn(move || Sql::connect(&url).try_execute(insert).is_ok());
    let waits = "select count(*) = 1 from pg_stat_activity where wait_event = 'SyncRep'";
    wait_for(seconds(30), "the commit to wait", || outbox.sql.is_true(waits));
}

fn release(outbox: &ShortPayloadOutbox) {
    outbox.sql.execute("select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'");
}

fn wait_stalled(relay: &Walpost, text: &str) {
    relay.wait_status(seconds(60), text, |status| {
        (status["state"] == "stalled" && status["reason"].as_str()?.contains(text)).then_some(())
    });
}

#[test]
fn later_rows_wait_behind_an_invisible_one_on_every_version() {
    let start = |major| {
        // The wildcard also makes walpost itself a candidate for a synchronous standby.
        let postgres = without_its_standby(major, if major == 18 { "*" } else { "absent" });
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run("setup");
        let relay = outbox.walpost("run").spawn();
        outbox.add("1");
        commit_invisibly(&postgres, &outbox);
        outbox.add("3");
        (relay, outbox, postgres)
    };
    for (relay, outbox, _) in &[14, 15, 16, 17, 18, 19].map(start) {
        wait_stalled(relay, "postgres.wait_until_visible");
        assert_eq!(outbox.published(), "1");
        release(outbox);
        outbox.wait_published("1 2 3");
    }
}

#[test]
fn a_stop_during_the_wait_loses_nothing_and_false_does_not_wait() {
    let postgres = without_its_standby(17, "absent");
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("READ_BACK", "false").run("setup");
    outbox.add("1");
    commit_invisibly(&postgres, &outbox);
    let relay = outbox.walpost("run").spawn();
    outbox.wait_published("1");
    relay.stop();
    assert_eq!(outbox.published(), "1");
    outbox.configure("[postgres]\nwait_until_visible = false\n").catch_up();
    assert_eq!((outbox.published(), outbox.in_table("true")), ("1 2".to_owned(), "1".to_owned()));
    release(&outbox);
}

#[test]
fn rows_wait_while_postgres_cannot_be_asked() {
    let postgres = Postgres::start_major(17);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    let (role, url) = outbox.role(&postgres);
    outbox.run(&format!("setup --grants {role}"));
    let relay = outbox.set("DATABASE_URL", &url).set("POSTGRES_WAIT_UNTIL_VISIBLE", "true").walpost("run").spawn();
    relay.wait_streaming();
    outbox.sql.execute(&format!("alter role {role} connection limit 0"));
    outbox.add("1");
    wait_stalled(&relay, "too many connections");
    assert_eq!(outbox.published(), "");
    outbox.sql.execute(&format!("alter role {role} connection limit -1"));
    outbox.wait_published("1");
}

#[test]
fn a_commit_whose_wait_was_cancelled_is_not_published_before_a_standby_has_it() {
    let postgres = Postgres::start_major(17);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    let relay = outbox.walpost("run").env("WALPOST_POSTGRES_WAIT_UNTIL_VISIBLE", "true").spawn();
    relay.wait_streaming();
    let require = |names: &str| {
        outbox.sql.execute(&format!("alter system set synchronous_standby_names = '{names}'"));
        outbox.sql.execute("select pg_reload_conf()");
        // The checkpointer is the process that applies this setting.
        outbox.sql.execute("checkpoint");
    };
    require("absent");
    let application = postgres.sql(&outbox.name);
    let commit = thread::spawn(move || application.execute("insert into outbox_messages (payload) values (1)"));
    wait_for(seconds(30), "the cancelled commit", || {
        outbox.sql.execute(
            "select pg_cancel_backend(pid) from pg_stat_activity \
             where wait_event = 'SyncRep' and query like 'insert%' and query_start < now() - interval '0.5 s'",
        );
        commit.is_finished()
    });
    wait_stalled(&relay, "standby");
    assert_eq!((&*outbox.published(), &*outbox.in_table("true")), ("", "1"));
    require("");
    outbox.wait_published("1");
}
