//! The states that release 0.4.0 introduced keep their meaning for this one.

use super::release;
use crate::recovery::table_gaps::{add, create_tenant, rows_of_a};
use kit::*;

const UUID: &str = "message_id uuid not null default gen_random_uuid()";

fn use_0_4(outbox: &mut ShortPayloadOutbox) -> &mut ShortPayloadOutbox {
    outbox.use_program(Some(release("8452a37")));
    outbox
}

fn pass_horizon(outbox: &ShortPayloadOutbox) {
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
}

fn parked(outbox: &ShortPayloadOutbox) -> i64 {
    outbox.sql.number("select count(*) from walpost.parked_messages")
}

/// Returns an outbox beside the table `billing`, of which release 0.4.0 holds the rows, and then this one.
fn with_held_table(postgres: &Postgres) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::new(postgres, UUID);
    use_0_4(&mut outbox).run("setup");
    outbox.sql.execute(&format!(
        "create table billing (id bigserial primary key, {UUID}, {EVENT_COLUMNS});
         alter publication walpost add table billing; insert into billing (payload) values ('held'), ('deleted')"
    ));
    outbox.sql.execute("delete from billing where payload = 'deleted'");
    outbox.add("1");
    outbox.catch_up();
    assert_eq!(parked(&outbox), 3, "the gap and two rows");

    outbox.upgrade();
    outbox.sql.execute("insert into billing (payload) values ('later')");
    outbox.add("2");
    assert!(outbox.catch_up().stderr.contains("the rows of public.billing are parked"));
    assert_eq!((&*outbox.published(), parked(&outbox)), ("1 2", 4));
    outbox
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_rows_of_a_held_table_arrive_after_the_settings_name_it_and_an_operator_decides() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = with_held_table(&postgres);
    outbox.sql.execute(&format!("create table other (id bigserial primary key, {UUID}, {EVENT_COLUMNS})"));
    outbox.configure("[tables.\"public.other\"]\n").catch_up();
    let relay = outbox.configure("[tables.\"public.other\"]\n[tables.\"public.billing\"]\n").walpost("run").spawn();
    // The table has no creation time, so only the operator knows that the parked rows are all of its rows.
    let decision = "setup --accept-gap";
    relay.wait_log(decision, seconds(60));
    outbox.run(&format!("{decision} --yes"));
    wait_for(seconds(60), "the parked rows", || outbox.published().ends_with("deleted later"));
    outbox.sql.execute("insert into billing (payload) values ('streamed')");
    outbox.wait_published("1 2 held deleted later streamed");
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn a_held_table_is_given_up_with_the_printed_commands() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = with_held_table(&postgres);
    let remedy = outbox.sql.value("select error from walpost.parked_messages where reason = 'gap'");
    let discard = format!("{} --yes", remedy.split('`').nth(1).unwrap().strip_prefix("walpost ").unwrap());
    let refusal = outbox.refuses(&discard, 78);
    outbox.sql.execute(refusal.split_once("first run ").unwrap().1);
    outbox.catch_up();
    outbox.run(&discard);
    outbox.add("3");
    outbox.catch_up();
    assert_eq!((&*outbox.published(), parked(&outbox)), ("1 2 3", 0));
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_gap_of_a_table_is_closed() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, &["a", "z"].map(create_tenant).join(";"));
    let (role, url) = outbox.role(&postgres);
    outbox.set("TABLE", "tenant_*.outbox").set("AUTO_RECOVER", "always").set("PRUNE_OLDER_THAN", "90d");
    use_0_4(&mut outbox);
    outbox.run(&format!("setup --grants {role}"));
    add(outbox.set("DATABASE_URL", &url), "a1");
    pass_horizon(&outbox);
    outbox.lose_slots();
    add(&outbox, "a2 z2");
    outbox.sql.execute(&format!("revoke select on tenant_a.outbox from {role}"));
    outbox.refuses("run --until-caught-up", 77);

    outbox.upgrade();
    add(&outbox, "a3 z3");
    pass_horizon(&outbox);
    let prune = outbox.walpost("prune --older-than 1h --yes").postgres(&postgres, &outbox.name);
    prune.succeeds(seconds(60));
    assert_eq!((&*outbox.published(), &*rows_of_a(&outbox)), ("a1 z2 z3", "a1 a2 a3"));
    outbox.sql.execute(&format!("grant select on tenant_a.outbox to {role}"));
    outbox.catch_up();
    assert_eq!(outbox.published(), "a1 z2 z3 a2 a3");
    pass_horizon(&outbox);
    prune.succeeds(seconds(60));
    assert_eq!(rows_of_a(&outbox), "");
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn cleanup_keeps_the_row_that_a_recovery_with_the_shortcut_has_missed() {
    let postgres = Postgres::builder(MAJOR).conf("autovacuum = off").start();
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.sql.execute(
        "insert into outbox_messages (payload) select repeat('h', 1500) from generate_series(1, 12000);
         analyze outbox_messages",
    );
    use_0_4(&mut outbox).set("AUTO_RECOVER", "always").run("setup");
    outbox.add("1");
    outbox.catch_up();
    outbox.sql.execute("select nextval('outbox_messages_id_seq')");
    let remedy = outbox.walpost("doctor --json").output(seconds(60)).check("slot.recovery_size").remedy;
    remedy.split('`').skip(1).step_by(2).for_each(|statement| outbox.sql.execute(statement));
    outbox.add("2");
    pass_horizon(&outbox);
    outbox.lose_slots();
    outbox.add("3");
    outbox.sql.execute("insert into outbox_messages (id, payload, inserted_by) values (12002, 'missed', 5)");
    outbox.catch_up();
    assert_eq!(outbox.published(), "1 2 3", "only the shortcut misses that row");

    outbox.upgrade();
    outbox.add("4");
    pass_horizon(&outbox);
    outbox.run("prune --older-than 1d --yes");
    assert_eq!(outbox.in_table("id > 12000"), "missed");
}

#[test]
#[ignore = "requires the binaries of earlier releases; run with `make upgrade`"]
fn the_evidence_from_before_a_new_owner_is_kept() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "");
    use_0_4(&mut outbox).run("setup");
    outbox.add("1");
    pass_horizon(&outbox);
    outbox.alter_publications("set (publish = 'truncate')");
    outbox.add("omitted");
    outbox.alter_publications("set (publish = 'insert')");
    outbox.alter_publications("owner to pg_monitor");
    outbox.catch_up();

    outbox.upgrade();
    outbox.add("2");
    pass_horizon(&outbox);
    outbox.run("prune --older-than 1d --yes");
    assert_eq!((&*outbox.published(), &*outbox.in_table("true")), ("1 2", "omitted"));
}
