//! A streaming relay releases the due rows in every kind of deployment.

use kit::*;

use super::{MESSAGE_ID, TABLE, installed, make_due, schedule, schedulers, waiting};

#[test]
fn a_running_relay_follows_the_table_and_publishes_nothing_early_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, MESSAGE_ID);
    outbox.sql.execute("create publication walpost for all tables with (publish = 'insert')");
    outbox.sql.execute(&format!("alter database {} set default_transaction_isolation = serializable", outbox.name));
    let relay = outbox.walpost("run --setup").producer(Producer::Librdkafka).spawn();
    relay.wait_streaming();
    relay.settle();
    assert_eq!(schedulers(&outbox), 0, "no additional connection");
    outbox.run("setup --install scheduled");
    schedule(&outbox, "1 day", "never advanced");
    outbox.add("ordinary");
    schedule(&outbox, "3 s", "first second");
    outbox.wait_published("ordinary first second");
    make_due(&outbox, "advanced");
    outbox.wait_published("ordinary first second advanced");
    outbox.wait_in_table("created_at > now() - interval '1 day'", "advanced first second");
    assert!(!relay.log().contains("_scheduled are skipped"), "{}", relay.log_tail());

    outbox.sql.execute(&format!("drop table {TABLE}"));
    wait_for(seconds(30), "the connection to close", || schedulers(&outbox) == 0);
    outbox.add("last");
    outbox.wait_published("ordinary first second advanced last");
}

#[test]
fn the_owners_migration_lets_a_relay_release_into_a_partitioned_table() {
    let postgres = Postgres::start_major(14);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "create role owner; create role app");
    let (relay, url) = outbox.role(&postgres);
    outbox.sql.execute(&format!("alter database {} owner to owner; set role owner; {DAILY_TABLE}", outbox.name));
    outbox.sql.execute("create table all_days partition of outbox_messages default");
    outbox.sql.execute("grant usage on sequence outbox_messages_id_seq to app");
    let print = "setup --print --without-slot --install scheduled,payload-limit";
    let script = outbox.set("DATABASE_URL", &url).run(&format!("{print} --grants {relay}")).stdout;
    outbox.sql.execute(&format!("{script} {script}"));
    outbox.sql.execute(&format!("grant insert on {TABLE} to app; set role app"));
    let insert = |payload: &str| {
        outbox.sql.try_execute(&format!(
            "insert into {TABLE} (aggregate_type, aggregate_id, event_type, payload, created_at, available_at) \
             values ('order', 'k', 'Expired', to_jsonb({payload}), '2020-01-01', now())"
        ))
    };
    insert("1").unwrap();
    assert!(explain(&insert("repeat('x', 1000000)").unwrap_err()).contains("payload_limit"));
    let _relay = outbox.walpost("run --setup").producer(Producer::Direct).spawn();
    outbox.wait_published("1");
}

#[test]
fn shards_publish_each_event_once_and_in_the_order_of_its_key_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = installed(&postgres);
    outbox.run("setup --shards 2");
    let insert = |numbers: &str| {
        outbox.sql.execute(&format!(
            "insert into {TABLE} (aggregate_id, payload, available_at) select n % 10, n, now() from generate_series({numbers}) n"
        ));
    };
    Kafka::shared().alter_topic(&outbox.name, &[("max.message.bytes", "1000000")]);
    insert("0, 1499");
    outbox.catch_up();
    assert_eq!(outbox.records().len(), 1500);
    let _relay = outbox.walpost("run").spawn();
    wait_for(seconds(30), "a connection for each shard", || schedulers(&outbox) == 2);
    insert("1500, 3999");
    wait_count(seconds(30), "the records", 4000, || outbox.records().len() as u64);
    let mut numbers: Vec<u32> = outbox.published().split(' ').map(|number| number.parse().unwrap()).collect();
    numbers.sort_by_key(|number| number % 10);
    assert!(numbers.into_iter().eq((0..10).flat_map(|key| (key..4000).step_by(10))));
}

#[test]
fn no_setting_makes_the_table_an_outbox() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = installed(&postgres);
    schedule(&outbox, "1 day", "never");
    schedule(&outbox, "0", "due");
    let pattern = format!("[tables.\"public.outbox_messages_*\"]\nroute.topic = \"{}\"", outbox.name);
    outbox.configure(&pattern);
    assert!(outbox.refuses("setup --install scheduled", 78).contains("pattern"));
    outbox.run("setup");
    schedule(&outbox, "1 day", "neither");
    outbox.catch_up();
    assert_eq!((&*outbox.published(), &*waiting(&outbox)), ("due", "never neither"));
    assert_eq!(outbox.sql.number(PUBLISHED_TABLES), 1);
    let refusal = outbox.configure("").set("TABLE", TABLE).refuses("setup --slot other --publication other", 78);
    assert!(refusal.contains("holds scheduled events"), "{refusal}");

    // An ORM drops the columns that it does not map.
    outbox.sql.execute(&format!("alter table {TABLE} drop release_order, drop release_error, drop release_retry_at"));
    outbox.set("TABLE", "outbox_messages").configure(&pattern).run("setup");
    assert_eq!(outbox.sql.number(PUBLISHED_TABLES), 1);
}
