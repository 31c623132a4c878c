//! With `postgres.wait_until_visible`, a row is published only after other sessions can see it.

use std::thread;

use kit::*;

const OF_RELAY: &str = "application_name in ('walpost control', 'walpost visibility')";

/// Starts a server on which a commit waits for the synchronous standbys only if its session asks for that.
fn with_local_commits(major: u32) -> Postgres {
    Postgres::builder(major).conf("synchronous_commit = local").start()
}

fn require_standbys(outbox: &ShortPayloadOutbox, names: &str) {
    outbox.sql.execute(&format!("alter system set synchronous_standby_names = '{names}'"));
    outbox.sql.execute("select pg_reload_conf()");
    // The checkpointer is the process that applies this setting.
    outbox.sql.execute("checkpoint");
}

fn is_waiting(outbox: &ShortPayloadOutbox, condition: &str) -> bool {
    outbox
        .sql
        .is_true(&format!("select count(*) > 0 from pg_stat_activity where wait_event = 'SyncRep' and {condition}"))
}

/// Commits a row that stays invisible while a required standby is missing.
fn commit_invisibly(postgres: &Postgres, outbox: &ShortPayloadOutbox) {
    let url = postgres.url(&outbox.name);
    let insert = "begin; set local synchronous_commit = on; savepoint s; insert into outbox_messages (payload) values (2); commit";
    thread::spawn(move || Sql::connect(&url).try_execute(insert).is_ok());
    wait_for(seconds(30), "the commit to wait", || is_waiting(outbox, "query like '%savepoint s%'"));
}

fn wait_stalled(relay: &Walpost, text: &str) {
    relay.wait_status(seconds(60), text, |status| {
        (status["state"] == "stalled" && status["reason"].as_str()?.contains(text)).then_some(())
    });
}

#[test]
fn later_rows_wait_behind_an_invisible_one_on_every_version_slow() {
    let start = |major| {
        let postgres = with_local_commits(major);
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run("setup");
        let relay = outbox.walpost("run").spawn();
        outbox.add("1");
        outbox.wait_published("1");
        // The wildcard also makes walpost itself a candidate for a synchronous standby.
        require_standbys(&outbox, if major == 18 { "*" } else { "absent" });
        outbox.sql.grow_wal();
        (relay, outbox, postgres)
    };
    let servers = [14, 15, 16, 17, 18, 19].map(start);
    for (relay, outbox, postgres) in &servers {
        // A checkpoint that waits is no proof, because the setting may have changed just after the relay had read it.
        wait_for(seconds(60), "the relay to notice the setting", || {
            outbox.sql.grow_wal();
            let log = relay.log();
            log.contains("walpost opts out") || log.contains("are waiting for a standby")
        });
        commit_invisibly(postgres, outbox);
        outbox.add("3");
    }
    for (relay, outbox, _) in &servers {
        wait_stalled(relay, "postgres.wait_until_visible");
        assert_eq!(outbox.published(), "1");
        require_standbys(outbox, "");
        outbox.wait_published("1 2 3");
    }
}

#[test]
fn a_stop_during_the_wait_loses_nothing_and_false_does_not_wait_slow() {
    let postgres = with_local_commits(17);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("READ_BACK", "false").run("setup");
    let relay = outbox.walpost("run").env("WALPOST_POSTGRES_WAIT_UNTIL_VISIBLE", "true");
    let relay = relay.env("WALPOST_SHUTDOWN_TIMEOUT", "5s").spawn();
    outbox.add("1");
    outbox.wait_horizon();
    require_standbys(&outbox, "absent");
    commit_invisibly(&postgres, &outbox);
    wait_for(seconds(30), "the relay to wait", || is_waiting(&outbox, OF_RELAY));
    relay.sigterm();
    relay.wait_exit(seconds(40));
    // The server does not notice that the client of a waiting commit has gone, and keeps the checkpoint locked.
    outbox.sql.execute(&format!("select pg_terminate_backend(pid, 30000) from pg_stat_activity where {OF_RELAY}"));
    assert_eq!(outbox.published(), "1");
    outbox.configure("[postgres]\nwait_until_visible = false\n").catch_up();
    assert_eq!((outbox.published(), outbox.in_table("true")), ("1 2".to_owned(), "1".to_owned()));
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
    let start = |default| {
        let postgres = Postgres::builder(17).conf(&format!("synchronous_commit = {default}")).start();
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.run("setup");
        let relay = outbox.walpost("run").env("WALPOST_POSTGRES_WAIT_UNTIL_VISIBLE", "true").spawn();
        relay.wait_streaming();
        require_standbys(&outbox, "absent");
        commit_invisibly(&postgres, &outbox);
        wait_for(seconds(30), "the cancelled commit", || {
            outbox.sql.execute(
                "select pg_cancel_backend(pid) from pg_stat_activity \
                 where wait_event = 'SyncRep' and query like '%savepoint s%' and query_start < now() - interval '0.5 s'",
            );
            outbox.in_table("true") == "2"
        });
        (relay, outbox, postgres)
    };
    for (relay, outbox, _) in &["on", "local"].map(start) {
        wait_stalled(relay, "standby");
        assert_eq!(outbox.published(), "");
        require_standbys(outbox, "");
        outbox.wait_published("2");
    }
}
