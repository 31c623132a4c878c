//! Brings a relay into each of its states and takes the picture of its page that `docs/states.md` shows.

use std::path::{Path, PathBuf};

use crate::kit::*;

const SIZE: (u32, u32) = (1000, 400);

/// The outbox of a shop on servers of its own, set up, with some rows relayed.
struct Shop {
    kafka: Kafka,
    postgres: Postgres,
    fixture: OutboxFixture,
}

impl Shop {
    fn open() -> Shop {
        let (kafka, postgres) = (Kafka::start_own(), Postgres::start_major(MAJOR));
        let table = Table::Walpost;
        table.create(&postgres.create_database("shop"), "outbox_messages");
        let fixture =
            OutboxFixture { name: "walpost".into(), url: postgres.url("shop"), brokers: kafka.bootstrap(), table };
        fixture.walpost("setup").succeeds(seconds(30));
        let shop = Shop { kafka, postgres, fixture };
        shop.order();
        shop.fixture.catch_up(seconds(60));
        shop
    }

    fn order(&self) {
        self.fixture.sql().execute(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
             select 'order', n::text, 'OrderPlaced', '{}' from generate_series(1, 500) n",
        );
    }

    fn run(&self) -> Walpost {
        self.fixture.walpost("run").spawn()
    }

    fn drop_slot(&self) {
        self.fixture.sql().value("select pg_drop_replication_slot('walpost')");
    }
}

/// Waits for the state and takes its picture.
fn take(relay: &Walpost, state: &str) {
    relay.wait_state(state, seconds(60));
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/states");
    std::fs::create_dir_all(&folder).expect("a folder for the pictures");
    let file: PathBuf = folder.join(format!("{state}.png"));
    let browser = Browser::find().expect("Chromium, which takes the pictures");
    browser.picture(&format!("http://127.0.0.1:{}/", relay.port), SIZE, &file);
    assert_eq!(relay.state(), state, "the picture may show another state");
}

#[test]
#[ignore = "writes into docs/states: `make pictures`"]
fn the_status_page_is_photographed_in_every_state() {
    let mut shop = Shop::open();

    let relay = shop.run();
    relay.wait_streaming();
    shop.order();
    relay.wait_published(500, seconds(30));
    take(&relay, "streaming");
    let other = shop.run();
    take(&other, "standby");
    other.stop();
    relay.kill9();
    // Its requests may still be on their way.
    take(&shop.run(), "catching_up");

    let lonely = shop.fixture.walpost("run").env("WALPOST_BROKERS", "127.0.0.1:1").spawn();
    take(&lonely, "starting");
    lonely.stop();

    let relay = shop.run();
    relay.wait_streaming();
    shop.kafka.pause();
    shop.order();
    take(&relay, "stalled");
    relay.sigterm();
    take(&relay, "draining");
    shop.kafka.resume();
    relay.wait_exit(seconds(60));

    let relay = shop.fixture.walpost("run").env("WALPOST_TOPICS_CREATE", "never").spawn();
    shop.fixture.sql().execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('invoice', '1', 'InvoiceSent', '{}')",
    );
    take(&relay, "waiting_for_topic");
    relay.stop();
    shop.fixture.catch_up(seconds(60));

    let relay = shop.fixture.walpost("run").env("WALPOST_ON_POISON", "stop").spawn();
    shop.fixture.sql().execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('order', '', 'OrderPlaced', '{}')",
    );
    take(&relay, "stopped");
    relay.stop();
    shop.fixture.catch_up(seconds(60));

    let sql = shop.fixture.sql();
    sql.execute("alter publication walpost drop table outbox_messages");
    let relay = shop.run();
    take(&relay, "publication_changed");
    relay.stop();
    sql.execute("alter publication walpost add table outbox_messages");
    shop.fixture.walpost("setup --accept-gap").succeeds(seconds(30));

    shop.order();
    sql.value("select pg_replication_slot_advance('walpost', pg_current_wal_lsn())");
    let relay = shop.run();
    take(&relay, "gap");
    relay.stop();
    shop.drop_slot();
    let relay = shop.run();
    take(&relay, "lost");

    let open = shop.fixture.sql();
    open.execute("create table other (n int); begin; insert into other values (1)");
    let recover = shop.fixture.walpost("recover --yes").spawn();
    take(&relay, "recovering");
    open.execute("commit");
    assert_eq!(recover.wait_exit(seconds(60)), 0, "{}", recover.log_tail());
    relay.wait_streaming();
    relay.stop();
    shop.postgres.stop(Stop::Fast, seconds(30));
}
