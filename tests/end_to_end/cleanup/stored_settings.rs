//! Commands produce the relay's records in a shell that lacks the relay's settings.

use kit::*;

/// Returns a command that knows only the servers and the slot.
fn bare(postgres: &Postgres, outbox: &ShortPayloadOutbox, arguments: &str) -> WalpostCommand {
    walpost(arguments).postgres(postgres, &outbox.name).kafka(Kafka::shared()).slot(&outbox.name)
}

#[test]
fn a_recovery_takes_the_tables_columns_and_topics_from_the_relay() {
    let postgres = Postgres::start_major(MAJOR);
    let columns = format!(
        "id bigserial primary key, message_id uuid not null default gen_random_uuid(), customer text default 'c', {EVENT_COLUMNS}"
    );
    let mut outbox = ShortPayloadOutbox::with(
        &postgres,
        &format!("create table orders ({columns}); create table bills ({columns})"),
    );
    outbox.configure(
        "name = \"shop\"\n[postgres]\ntable = \"orders\"\npublication = \"shop\"\n[columns]\naggregate_id = \"customer\"\n\
         [headers]\nprofile = \"plain\"\n[tables.\"public.bills\"]\nheaders.fixed = { kind = \"bill\" }\n",
    );
    outbox.run("run --setup --until-caught-up");
    outbox.lose_slots();
    outbox.sql.execute("insert into orders (payload) values ('order'); insert into bills (payload) values ('bill')");
    bare(&postgres, &outbox, "recover --yes").succeeds(seconds(60));
    assert_eq!(outbox.published(), "order bill");
    let [order, bill] = &outbox.records()[..] else { panic!("two records") };
    assert_eq!((order.key.as_deref(), order.header("kind")), (Some(&b"c"[..]), None));
    assert_eq!((bill.header("message_id").is_some(), bill.header("kind")), (true, Some("bill".to_owned())));
    assert_eq!(
        bare(&postgres, &outbox, "replay --all --in-table public.bills --dry-run --json").succeeds(seconds(60)).json()
            ["would_publish"],
        1
    );
}

#[test]
fn rows_that_a_command_sends_elsewhere_stay_in_the_table() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    let elsewhere = format!("{}.elsewhere", outbox.name);
    Kafka::shared().create_topic(&elsewhere, 1, &[]);
    outbox.set("AFTER_PUBLISH", "delete").run("run --setup --until-caught-up");
    outbox.lose_slots();
    outbox.add("gap");
    let with_other_topic = |arguments| outbox.walpost(arguments).env("WALPOST_TOPIC", &elsewhere);
    let asked = with_other_topic("recover").typing("no\n", seconds(60));
    let difference = format!("route.topic is \"{elsewhere}\" here, but \"{}\" for the relay", outbox.name);
    assert!(
        asked.stdout.find(&difference).zip(asked.stdout.find("Type ")).is_some_and(|(at, prompt)| at < prompt),
        "{asked:?}"
    );
    with_other_topic("recover --yes").succeeds(seconds(60));
    with_other_topic("replay --all --allow-stale-keys --yes").succeeds(seconds(60));
    assert_eq!(with_other_topic("hand-back --yes").output(seconds(60)).code, 78);

    let relay = outbox.walpost("run").spawn();
    outbox.add("after");
    outbox.wait_horizon();
    outbox.wait_in_table("true", "gap");
    relay.stop();
    assert_eq!(outbox.run("prune --older-than 1d --yes --json").json()["kept"]["unknown"], 1);
}

#[test]
fn only_a_relay_replaces_the_stored_settings() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "customer text default 'c'");
    let replayed_key = || {
        bare(&postgres, &outbox, "replay --all --yes").succeeds(seconds(60));
        outbox.records().pop().and_then(|record| record.key)
    };
    outbox
        .walpost("run --setup --until-caught-up")
        .env("WALPOST_COLUMNS_AGGREGATE_ID", "customer")
        .succeeds(seconds(60));
    outbox.add("a");
    bare(&postgres, &outbox, "setup").succeeds(seconds(60));
    outbox.walpost("setup").env("WALPOST_TOPIC", "other").succeeds(seconds(60));
    assert_eq!(replayed_key(), Some(b"c".into()));
    outbox.walpost("run --until-caught-up").env("WALPOST_COLUMNS_AGGREGATE_ID", "aggregate_id").succeeds(seconds(60));
    assert_eq!(replayed_key(), Some(b"k".into()));
}

#[test]
fn a_command_refuses_to_guess_a_column_that_an_earlier_release_did_not_store() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "customer text default 'c'");
    outbox.set("COLUMNS_AGGREGATE_ID", "customer").run("run --setup --until-caught-up");
    outbox.sql.execute("update walpost.definitions set definition = definition - 'settings'");
    let refused = bare(&postgres, &outbox, "recover --yes").output(seconds(60));
    assert!(refused.code == 78 && refused.stderr.contains("columns.aggregate_id"), "{refused:?}");
    outbox.run("recover --yes");
}
