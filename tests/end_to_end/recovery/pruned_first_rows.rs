//! A table's only rows can reach Kafka without being streamed. A recovery must still attribute their pruning to walpost.

use kit::*;

use super::table_gaps::{add, create_tenant};

fn pruning(postgres: &Postgres, tables: &str) -> ShortPayloadOutbox {
    let mut outbox = ShortPayloadOutbox::with(postgres, tables);
    outbox.set("AUTO_RECOVER", "always").set("PRUNE_OLDER_THAN", "1m");
    outbox
}

/// Lets the relay prune the table's only row, and then loses the slot.
fn lose_slot_after_pruning(outbox: &ShortPayloadOutbox, relay: &Walpost, table: &str) {
    let is_pruned = format!("select pg_stat_get_tuples_deleted('{table}'::regclass) = 1");
    wait_for(seconds(90), "the pruning of the row", || {
        relay.settle();
        outbox.sql.is_true(&is_pruned)
    });
    relay.stop();
    outbox.lose_slots();
}

#[test]
fn rows_from_before_the_slot_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = pruning(&postgres, "");
    outbox.sql.execute(&outbox.run("setup --print --without-slot --create-table").stdout);
    let add = |number| {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at)
             values ('a', 'k', 'e', '{number}', now() - interval '2 hours')"
        ))
    };
    add(1);
    lose_slot_after_pruning(&outbox, &outbox.walpost("run --setup").spawn(), "outbox_messages");
    add(2);
    outbox.catch_up();
    outbox.wait_first_arrivals("1 2");
}

#[test]
fn rows_of_a_table_that_joins_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = pruning(&postgres, &create_tenant("a"));
    outbox.set("TABLE", "tenant_*.outbox").run("setup");
    outbox.catch_up();
    outbox.sql.execute(&create_tenant("z"));
    add(&outbox, "z1");
    lose_slot_after_pruning(&outbox, &outbox.walpost("run").spawn(), "tenant_z.outbox");
    add(&outbox, "z2");
    outbox.catch_up();
    outbox.wait_first_arrivals("z1 z2");
}

#[test]
fn rows_of_a_gap_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = pruning(&postgres, &["a", "z"].map(create_tenant).join(";"));
    let (role, url) = outbox.role(&postgres);
    outbox.set("TABLE", "tenant_*.outbox").run(&format!("setup --grants {role}"));
    outbox.set("DATABASE_URL", &url).catch_up();
    outbox.lose_slots();
    add(&outbox, "z1");
    outbox.sql.execute(&format!("revoke select on tenant_z.outbox from {role}"));
    outbox.refuses("run --until-caught-up", 77);
    outbox.sql.execute(&format!("grant select on tenant_z.outbox to {role}"));
    lose_slot_after_pruning(&outbox, &outbox.walpost("run").spawn(), "tenant_z.outbox");
    add(&outbox, "z2");
    outbox.catch_up();
    outbox.wait_first_arrivals("z1 z2");
}
