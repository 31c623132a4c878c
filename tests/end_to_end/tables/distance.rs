//! The work for many tables does not wait for the round trips of each.

use std::time::Duration;

use kit::*;

const MORE_COLUMNS: &str = "message_id uuid not null default gen_random_uuid(), published_at timestamptz";

/// One table needs about 150 round trips for each command. With sequential statements, these would need over 700.
#[test]
fn thirty_tables_share_their_round_trips_in_setup_run_and_recover_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let table = |number| format!("create table t{number} (id bigserial primary key, {EVENT_COLUMNS}, {MORE_COLUMNS});");
    let mut outbox = ShortPayloadOutbox::with(&postgres, &(1..=30).map(table).collect::<String>());
    let proxy = Proxy::before(postgres.port);
    proxy.delay(Duration::from_millis(10));
    let url = postgres.url_by(&proxy, &outbox.name);
    outbox.set("TABLE", "public.t*").set("DATABASE_URL", &url);
    let run = |arguments| {
        outbox.run(arguments);
        let round_trips = proxy.take_round_trips();
        assert!(round_trips < 550, "`{arguments}` needed {round_trips} round trips");
    };
    run("setup");
    outbox.sql.execute("insert into t30 (payload) values ('streamed')");
    run("run --until-caught-up");
    outbox.lose_slots();
    outbox.sql.execute("insert into t9 (payload) values ('recovered')");
    run("recover --yes");
    outbox.wait_first_arrivals("streamed recovered");
}
