//! Takes the pictures of the status page that `docs/monitoring.md` shows.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use kit::*;

/// The size of a screenshot of the whole page.
const FULL_SIZE: (u32, u32) = (1000, 832);
/// The size of a screenshot of the top of the page, which shows the reason and the remedy.
const TOP_SIZE: (u32, u32) = (1000, 424);
/// The part of the charts that the pictures fill.
const CHARTED: Duration = seconds(610);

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
        shop.order_until(seconds(1), || false);
        shop.fixture.catch_up(seconds(60));
        shop
    }

    /// Writes about 140 events per second, at a rate that slowly rises and falls.
    fn order_until(&self, limit: Duration, is_done: impl Fn() -> bool) {
        let (sql, began) = (self.fixture.sql(), Instant::now());
        let mut next = began;
        while began.elapsed() < limit && !is_done() {
            let elapsed = began.elapsed().as_secs_f64();
            let rows = (14.0 + 3.0 * (elapsed / 70.0).sin() + 1.5 * (elapsed / 17.0).sin()).round();
            sql.execute(&format!(
                "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload)
                 select case when n % 3 = 0 then 'payment' else 'order' end, floor(random() * 1e5)::text, 'Created', '{{}}'
                 from generate_series(1, {rows}) n"
            ));
            next += Duration::from_millis(100);
            pace(next);
        }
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
    shop.order_until(CHARTED, || false);
    take(&relay, "streaming", FULL_SIZE);

    shop.kafka.pause();
    shop.order_until(seconds(60), || relay.state() == "stalled");
    take(&relay, "stalled", TOP_SIZE);
    shop.kafka.resume();
    relay.wait_streaming();
    relay.stop();

    shop.drop_slot();
    let relay = shop.run();
    take(&relay, "lost", TOP_SIZE);
    relay.stop();
    shop.postgres.stop(ShutdownMode::Fast, seconds(30));
}
