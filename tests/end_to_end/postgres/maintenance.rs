//! Events flow and cleanup works through routine changes, without a command. The outbox has a leader, a standby, a
//! writing application, and the roles of "Going to production".

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kit::*;

enum Change {
    /// A superuser sends each line on its own. `#` stands for the table, and `@` for the database.
    Sql(&'static str),
    Restart(ShutdownMode),
    /// The leader gets this signal, and is replaced if it exits.
    Signal(i32),
}

use Change::{Restart, Signal, Sql};

const ADMINISTRATION: [Change; 15] = [
    Sql("vacuum (freeze, analyze)"),
    Sql("vacuum full #, walpost.checkpoint, walpost.receipts"),
    Sql("cluster # using outbox_messages_pkey"),
    Sql("reindex table concurrently #\nreindex schema walpost"),
    Sql("alter table # set (fillfactor = 80, autovacuum_vacuum_scale_factor = 0.01)"),
    Sql("select pg_stat_reset(), pg_switch_wal()\ncheckpoint"),
    Sql("alter role @_relay set statement_timeout = 1\nalter database @ set timezone = 'Asia/Tokyo'"),
    Sql("select pg_terminate_backend(pid) from pg_stat_activity where usename = '@_relay'"),
    Sql("create role successor\nreassign owned by owner to successor\ndrop owned by owner\ndrop role owner"),
    Sql("create publication analytics for all tables with (publish = 'insert')"),
    Restart(ShutdownMode::Fast),
    Restart(ShutdownMode::Smart),
    Signal(libc::SIGHUP),
    Signal(libc::SIGTERM),
    Signal(libc::SIGKILL),
];

const MIGRATIONS: [Change; 12] = [
    Sql("alter table # add tenant text not null default 'a'"),
    Sql("alter table # add trace uuid default gen_random_uuid()"),
    Sql("alter table # rename tenant to region\nalter table # drop trace"),
    Sql("alter table # add constraint has_key check (aggregate_id is not null) not valid\n\
         alter table # validate constraint has_key\nalter table # alter aggregate_id set not null"),
    Sql("create index concurrently by_key on # (aggregate_id)\ndrop index concurrently by_key"),
    Sql("alter table # alter aggregate_id type varchar(200)"),
    Sql("alter table # replica identity full"),
    Sql("comment on table # is 'events'\ngrant select on all tables in schema public to public"),
    Sql("create unique index concurrently new_key on # (id)\n\
         alter table # drop constraint outbox_messages_pkey, add constraint key primary key using index new_key"),
    Sql("alter sequence outbox_messages_id_seq as bigint restart 100000 owned by none"),
    // A shadow column replaces the id, which is first kept under another name and then dropped.
    Sql("alter table # add shadow bigint; update # set shadow = id; alter table # rename id to old_id; \
         alter table # rename shadow to id; alter table # drop constraint key, add primary key (id), \
         alter old_id drop not null, alter old_id drop default, alter id set default nextval('outbox_messages_id_seq')"),
    Sql("alter table # drop old_id"),
];

/// Writes ascending numbers, each over a new connection, and returns those whose commits it has seen.
fn write_numbers(url: &str, is_done: &AtomicBool) -> Vec<u32> {
    let write = |number: &u32| {
        pace(Instant::now() + Duration::from_millis(200));
        let insert = format!("insert into outbox_messages (payload) values ({number})");
        kit::Sql::try_connect(url).and_then(|sql| sql.try_execute(&insert)).is_ok()
    };
    (0..).take_while(|_| !is_done.load(Ordering::Relaxed)).filter(write).collect()
}

fn survives(changes: &[Change]) {
    let mut postgres = Postgres::start_major(MAJOR);
    let table = format!("create table outbox_messages (id serial primary key, {EVENT_COLUMNS})");
    let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
    let (name, (role, url)) = (outbox.name.clone(), outbox.role(&postgres));
    outbox.sql.execute(&format!(
        "create role owner login replication; alter database {name} owner to owner; \
         alter table outbox_messages owner to owner"
    ));
    outbox.add("history");
    outbox.set("AFTER_PUBLISH", "delete").set("DATABASE_URL", &postgres.url_as("owner", &name));
    outbox.run(&format!("setup --accept-gap --grants {role}"));
    outbox.set("DATABASE_URL", &url).sql.execute("alter role owner noreplication");
    let mut relays = [(); 2].map(|()| outbox.walpost("run").spawn());
    wait_for(seconds(60), "a leader", || relays.iter().any(Walpost::is_leader));
    let is_done = Arc::new(AtomicBool::new(false));
    let application = thread::spawn({
        let (url, is_done) = (postgres.url(&name), is_done.clone());
        move || write_numbers(&url, &is_done)
    });

    for (index, change) in changes.iter().enumerate() {
        match *change {
            Sql(script) => script
                .replace('#', "outbox_messages")
                .replace('@', &name)
                .lines()
                .for_each(|line| outbox.sql.execute(line)),
            Restart(mode) => {
                outbox.sql.try_execute("select pg_terminate_backend(pg_backend_pid())").expect_err("a closed session");
                postgres.stop(mode, seconds(60));
                postgres.start();
                outbox.sql = postgres.sql(&name);
            }
            Signal(signal) => {
                let leader = wait_some(seconds(60), "a leader", || relays.iter().position(Walpost::is_leader));
                relays[leader].signal(signal);
                if signal != libc::SIGHUP {
                    relays[leader].wait_exit(seconds(60));
                    relays[leader] = outbox.walpost("run").spawn();
                }
            }
        }
        // The audit checks that each deleted row is in the topic.
        outbox.add(&format!("change{index}"));
        outbox.wait_in_table(&format!("payload in ('history', 'change{index}')"), "history");
    }

    is_done.store(true, Ordering::Relaxed);
    let committed = application.join().expect("the application");
    outbox.add("last");
    outbox.wait_in_table("payload = 'last'", "");
    let mut arrived = Vec::new();
    for number in outbox.published().split(' ').filter_map(|word| word.parse().ok()) {
        if committed.contains(&number) && !arrived.contains(&number) {
            arrived.push(number);
        }
    }
    assert_eq!(arrived, committed);
    assert!(committed.len() > changes.len() && relays.iter().all(Walpost::is_running));
}

#[test]
fn administration_needs_no_command_slow() {
    survives(&ADMINISTRATION);
}

#[test]
fn migrations_need_no_command_slow() {
    survives(&MIGRATIONS);
}

#[test]
fn pruning_continues_when_another_column_has_become_the_id() {
    let postgres = Postgres::start_major(MAJOR);
    for removal in [
        "drop id",
        "rename id to old_id; alter table outbox_messages alter old_id drop default, alter old_id drop not null",
    ] {
        let outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.add("history");
        outbox.run("setup --accept-gap");
        let relay = outbox.walpost("run").spawn();
        relay.wait_streaming();
        outbox.sql.execute(&format!(
            "alter table outbox_messages drop constraint outbox_messages_pkey; alter table outbox_messages {removal}; \
             alter table outbox_messages add id bigserial primary key"
        ));
        // Young rows precede those that are due.
        outbox.sql.execute(
            "insert into outbox_messages (payload, created_at) select 'young', now() from generate_series(1, 25)",
        );
        outbox.add("1 2 3");
        relay.wait_published(28, seconds(60));
        relay.stop();
        let _relay = outbox.walpost("run").env("WALPOST_PRUNE_OLDER_THAN", "1d").spawn();
        outbox.wait_in_table("payload <> 'young'", "history");
    }
}

#[test]
fn a_renamed_table_needs_its_new_name_but_no_recovery_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.set("AFTER_PUBLISH", "delete").run("setup");
    let relay = outbox.walpost("run").spawn();
    let wait_for_remedy = |name: &str| {
        let remedy = format!("set postgres.table = \"{name}\", and restart the relay");
        relay.wait_status(seconds(60), "the new name", |status| (status["remedy"] == remedy).then_some(()));
    };
    outbox.add("1");
    outbox.wait_published("1");
    outbox.sql.execute("alter table outbox_messages rename to events; insert into events (payload) values (2)");
    wait_for_remedy("public.events");
    outbox.sql.execute("alter table events rename to outbox_messages");
    outbox.add("3");
    outbox.wait_published("1 2 3");

    // The application continues through a view.
    outbox.sql.execute(
        "create schema shop; alter table outbox_messages set schema shop; \
         create view outbox_messages as table shop.outbox_messages",
    );
    outbox.add("4");
    wait_for_remedy("shop.outbox_messages");
    let check = outbox.walpost("doctor --json").output(seconds(60)).check("table.exists");
    assert!(check.remedy.contains("shop.outbox_messages"), "{check:?}");
    relay.stop();
    let _relay = outbox.set("TABLE", "shop.outbox_messages").walpost("run").spawn();
    outbox.wait_published("1 2 3 4");
    outbox.wait_in_table("true", "");
}
