//! Takes the pictures of the status page that `docs/monitoring.md` shows.

use std::path::PathBuf;

use kit::*;

/// The size of a screenshot of the whole page.
const FULL_SIZE: (u32, u32) = (1000, 800);
/// The size of a screenshot of the top of the page, which shows the reason and the remedy.
const STALLED_SIZE: (u32, u32) = (1000, 372);
const LOST_SIZE: (u32, u32) = (1000, 354);

/// The servers and the outbox of an example shop, which provide the data for the manual's screenshots of the status
/// page.
struct ExampleShop {
    kafka: Kafka,
    postgres: Postgres,
    fixture: OutboxFixture,
}

impl ExampleShop {
    fn open() -> ExampleShop {
        let kafka = Kafka::start_own();
        let postgres = Postgres::builder(MAJOR).conf("max_slot_wal_keep_size = 1GB").start();
        let table = TablePreset::Walpost;
        table.create(&postgres.create_database("shop"), "outbox_messages");
        let fixture =
            OutboxFixture { name: "walpost".into(), url: postgres.url("shop"), brokers: kafka.bootstrap(), table };
        fixture.walpost("setup").succeeds(seconds(30));
        let shop = ExampleShop { kafka, postgres, fixture };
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
fn take(relay: &Walpost, state: &str, size: (u32, u32)) {
    relay.wait_state(state, seconds(60));
    let folder = repository().join("docs/states");
    std::fs::create_dir_all(&folder).expect("a folder for the pictures");
    let file: PathBuf = folder.join(format!("{state}.png"));
    let browser = Browser::find().expect("Chromium, which takes the pictures");
    browser.picture(&format!("http://127.0.0.1:{}/", relay.port), size, &file);
    assert_eq!(relay.state(), state, "the picture may show another state");
}

#[test]
#[ignore = "overwrites the images in docs/states; run with `make pictures`"]
fn the_status_page_is_photographed_for_the_manual() {
    let mut shop = ExampleShop::open();

    let relay = shop.run();
    relay.wait_streaming();
    shop.order();
    relay.wait_published(500, seconds(30));
    take(&relay, "streaming", FULL_SIZE);

    shop.kafka.pause();
    shop.order();
    take(&relay, "stalled", STALLED_SIZE);
    shop.kafka.resume();
    relay.wait_published(1_000, seconds(60));
    relay.stop();

    shop.drop_slot();
    let relay = shop.run();
    take(&relay, "lost", LOST_SIZE);
    relay.stop();
    shop.postgres.stop(ShutdownMode::Fast, seconds(30));
}
