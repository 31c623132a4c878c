//! Measures what the number of tables that a pattern matches costs the relay and Postgres.

use std::time::Instant;

use super::markdown::{self, integer, number};
use super::meter::peak_rss_mb;
use super::relay::Binaries;
use kit::{EVENT_COLUMNS, Postgres, ShortPayloadOutbox, pace, seconds, wait_for};

const IDLE_S: u64 = 18;

pub fn table(binaries: &Binaries) -> String {
    let postgres = Postgres::builder(17).conf("shared_preload_libraries = 'pg_stat_statements'").start();
    let header =
        ["Tables", "Start, s", "Connections", "Idle statements/s", "A new tenant's first event, s", "Peak memory, MB"];
    let table = markdown::table(1, &header, &[10, 100, 1000].map(|tables| measure(&postgres, binaries, tables)));
    format!(
        "{table}\nThe relay runs with `after_publish = \"delete\"`. The peak memory includes publishing and deleting a row of each table.\n"
    )
}

fn measure(postgres: &Postgres, binaries: &Binaries, tables: u64) -> Vec<String> {
    let mut outbox = ShortPayloadOutbox::with(postgres, "create extension pg_stat_statements");
    outbox.use_program(Some(binaries.walpost.clone()));
    outbox.set("TABLE", "tenant_*.outbox").set("AFTER_PUBLISH", "delete");
    let sql = &outbox.sql;
    let ids = "id bigserial primary key, message_id uuid not null default gen_random_uuid()";
    let create = |n| format!("create schema tenant_{n}; create table tenant_{n}.outbox ({ids}, {EVENT_COLUMNS});");
    let insert = |n| format!("insert into tenant_{n}.outbox (payload, created_at) values ('x', now())");
    (0..tables).for_each(|n| sql.execute(&create(n)));
    outbox.walpost("setup").succeeds(seconds(600));
    outbox.catch_up();

    let began = Instant::now();
    let relay = outbox.walpost("run").spawn();
    relay.wait_streaming();
    let start_s = began.elapsed().as_secs_f64();
    sql.execute("select pg_stat_statements_reset()");
    pace(Instant::now() + seconds(IDLE_S));
    let statements = sql.number("select sum(calls) from pg_stat_statements") as f64 / IDLE_S as f64;
    let connections = sql.value("select count(*) from pg_stat_activity where application_name ~ '^walpost( |$)'");

    (0..tables).for_each(|n| sql.execute(&insert(n)));
    relay.wait_published(tables, seconds(120));
    let began = Instant::now();
    sql.execute(&(create(tables) + &insert(tables)));
    relay.wait_published(tables + 1, seconds(120));
    let join_s = began.elapsed().as_secs_f64();
    for n in 0..=tables {
        wait_for(seconds(300), "cleanup", || sql.number(&format!("select count(*) from tenant_{n}.outbox")) == 0);
    }
    let memory = peak_rss_mb(relay.pid()).expect("a running relay");
    relay.stop();
    outbox.run("teardown --yes");
    vec![integer(tables), number(start_s), connections, number(statements), number(join_s), number(memory)]
}
