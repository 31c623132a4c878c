//! These tests combine features at random. Each row has a unique payload, and after every step, every row that walpost
//! has marked or deleted must be in Kafka, unless the test has discarded or removed it. In the end, clean-up must have
//! reached every sent row.
//!
//! `WALPOST_TEST_SEEDS=FIRST..LAST` chooses the seeds of the long run, and `WALPOST_TEST_BINARY` tests another binary.

use std::collections::BTreeSet;

use crate::kit::*;

const STEPS: usize = 10;

/// The type of the outbox table's primary key in a randomized clean-up test.
#[derive(Clone, Copy, Debug, PartialEq)]
enum KeyType {
    Integer,
    Uuid,
    Text,
    Composite,
    None,
}

/// How walpost is configured to clean up published rows: by marking, deleting or pruning them.
#[derive(Clone, Copy, Debug, PartialEq)]
enum CleanupSetting {
    Mark,
    Delete,
    Prune,
}

/// The table layout and the walpost settings of a randomized clean-up test. The seed chooses them before the first
/// step.
#[derive(Clone, Copy, Debug)]
struct OutboxFeatures {
    key: KeyType,
    cleanup: CleanupSetting,
    is_partitioned: bool,
    has_filter: bool,
    shards: u64,
    has_earlier_rows: bool,
}

/// An action, such as inserting rows or killing the relay, that a randomized clean-up test can take next.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RandomStep {
    Insert,
    /// The polling relay counts an attempt on some rows.
    CountAttempts,
    /// Rows that the filter has excluded are updated so that they would pass it.
    ReleaseDrafts,
    /// The application empties the table and restarts its ids.
    ReuseIds,
    ParkAndDiscard,
    Kill,
    AcceptGap,
    Recover,
    Backfill,
    /// A child table is created, or a table with rows is attached as a partition.
    AddRelative,
    Settle,
}

const ALL_STEPS: [RandomStep; 12] = [
    RandomStep::Insert,
    RandomStep::CountAttempts,
    RandomStep::ReleaseDrafts,
    RandomStep::ReuseIds,
    RandomStep::ParkAndDiscard,
    RandomStep::Kill,
    RandomStep::AcceptGap,
    RandomStep::Recover,
    RandomStep::Backfill,
    RandomStep::AddRelative,
    RandomStep::Settle,
    RandomStep::Settle,
];

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

impl OutboxFeatures {
    fn draw(random: &mut Random) -> OutboxFeatures {
        OutboxFeatures {
            key: pick(
                random,
                &[
                    KeyType::Integer,
                    KeyType::Integer,
                    KeyType::Integer,
                    KeyType::Uuid,
                    KeyType::Text,
                    KeyType::Composite,
                    KeyType::None,
                ],
            ),
            cleanup: pick(random, &[CleanupSetting::Mark, CleanupSetting::Delete, CleanupSetting::Prune]),
            is_partitioned: random.below(4) == 0,
            has_filter: random.below(2) == 0,
            shards: pick(random, &[1, 1, 2]),
            has_earlier_rows: random.below(3) > 0,
        }
    }

    fn table(self) -> String {
        let (id, key) = match self.key {
            KeyType::Integer => ("bigint default nextval('ids')", "id"),
            KeyType::Uuid => ("uuid default md5(nextval('ids')::text)::uuid", "id"),
            KeyType::Text => ("text default 'id-' || nextval('ids')", "id"),
            KeyType::Composite => ("integer default nextval('ids')", "tenant, id"),
            KeyType::None => ("bigint default nextval('ids')", ""),
        };
        let partition_key = if self.is_partitioned { ", day" } else { "" };
        let key = if key.is_empty() { String::new() } else { format!(", primary key ({key}{partition_key})") };
        let table = format!(
            "create sequence ids; create table outbox_messages (id {id} not null, tenant int default 1, day int not null default 1,
             status text, attempts int default 0, published_at timestamptz, {EVENT_COLUMNS}{key})"
        );
        if !self.is_partitioned {
            return table;
        }
        format!(
            "{table} partition by range (day); create table day_1 partition of outbox_messages for values from (1) to (2)"
        )
    }
}

/// The state of one randomized clean-up test: its outbox and relay, the steps taken so far, and the rows written.
struct RandomizedCleanupTest {
    outbox: ShortPayloadOutbox,
    features: OutboxFeatures,
    relay: Option<Walpost>,
    history: Vec<RandomStep>,
    seed: u64,
    /// The payload of every committed row. Each payload begins with the kind of its row.
    committed: BTreeSet<String>,
    /// Rows that may be missing from both the table and Kafka.
    waived: BTreeSet<String>,
    /// Rows for which clean-up may lack evidence although they were sent.
    may_stay: BTreeSet<String>,
}

impl RandomizedCleanupTest {
    fn new(postgres: &Postgres, seed: u64, features: OutboxFeatures) -> RandomizedCleanupTest {
        let mut outbox = ShortPayloadOutbox::with(postgres, &features.table());
        outbox.use_program(std::env::var_os("WALPOST_TEST_BINARY").map(Into::into));
        if features.has_filter {
            outbox.set("ROUTE_ROW_FILTER", "status = 'READY'");
        }
        match features.cleanup {
            CleanupSetting::Mark => _ = outbox.set("AFTER_PUBLISH", "mark"),
            CleanupSetting::Delete => _ = outbox.set("AFTER_PUBLISH", "delete"),
            CleanupSetting::Prune => {}
        }
        let (history, committed, waived, may_stay) = Default::default();
        let mut trial =
            RandomizedCleanupTest { outbox, features, relay: None, history, seed, committed, waived, may_stay };
        if features.has_earlier_rows {
            trial.insert("outbox_messages", "earlier", 1);
        }
        trial.outbox.run(&if features.shards == 1 {
            "setup".to_owned()
        } else {
            format!("setup --shards {}", features.shards)
        });
        trial
    }

    /// Inserts six rows. With a filter, two of them are drafts.
    fn insert(&mut self, table: &str, kind: &str, day: usize) {
        for number in 0..6 {
            let is_draft = self.features.has_filter && number % 3 == 2;
            let (status, prefix) = if is_draft { ("DRAFT", "filtered-") } else { ("READY", "") };
            let payload = format!("{prefix}{kind}-{}", self.committed.len());
            self.outbox.sql.execute(&format!(
                "insert into {table} (aggregate_id, payload, status, day) values ('k{number}', '{payload}', '{status}', {day})"
            ));
            self.committed.insert(payload);
        }
    }

    fn start(&mut self) {
        if self.relay.is_none() {
            self.relay = Some(self.outbox.walpost("run").spawn());
        }
    }

    /// Stops the relay once everything committed so far is published and confirmed.
    fn stop(&mut self) {
        if let Some(relay) = self.relay.take() {
            relay.wait_streaming();
            relay.stop();
        }
        self.outbox.catch_up();
    }

    /// Notes that the horizon of a plain table no longer covers the rows written so far. Their receipts stay valid.
    fn give_up_horizon(&mut self) {
        if self.features.cleanup == CleanupSetting::Prune {
            self.may_stay.extend(self.committed.iter().cloned());
        }
    }

    fn recover(&self) {
        let output = self.outbox.walpost("recover --yes").output(seconds(60));
        match output.code {
            100 if output.stderr.contains("--filtered-rows") => {
                _ = self.outbox.run("recover --yes --filtered-rows skip")
            }
            code => assert_eq!(code, 0, "{output:?}"),
        }
    }

    fn step(&mut self, step: RandomStep) {
        self.history.push(step);
        let number = self.history.len();
        match step {
            RandomStep::Insert => self.insert("outbox_messages", "new", 1),
            RandomStep::CountAttempts => {
                self.outbox.sql.execute("update outbox_messages set attempts = attempts + 1 where aggregate_id < 'k2'");
            }
            RandomStep::ReleaseDrafts => {
                self.insert("outbox_messages", "released", 1);
                self.outbox
                    .sql
                    .execute("update outbox_messages set status = 'READY' where payload like 'filtered-released%'");
            }
            RandomStep::ReuseIds => {
                self.stop();
                self.check();
                self.outbox.sql.execute("truncate outbox_messages; alter sequence ids restart");
                self.waived.extend(self.committed.iter().cloned());
                self.insert("outbox_messages", "reused", 1);
            }
            RandomStep::ParkAndDiscard => self.park_and_discard(number),
            RandomStep::Kill => {
                self.start();
                self.insert("outbox_messages", "new", 1);
                self.relay.take().inspect(|relay| relay.kill9());
            }
            RandomStep::AcceptGap => {
                self.stop();
                self.outbox.lose_slots();
                self.insert("outbox_messages", "gap", 1);
                self.outbox.run("setup --accept-gap");
                self.give_up_horizon();
            }
            RandomStep::Recover => {
                self.stop();
                self.outbox.lose_slots();
                self.insert("outbox_messages", "recovered", 1);
                self.recover();
            }
            RandomStep::Backfill => {
                if number > 1 {
                    self.stop();
                }
                // A backfill is refused once it has been done, or if it comes too late.
                let output = self.outbox.walpost("backfill --where-unpublished --yes").output(seconds(60));
                assert!(matches!(output.code, 0 | 78), "{output:?}");
            }
            RandomStep::AddRelative if self.features.is_partitioned => {
                let (table, day) = (format!("day_{}", number + 1), number + 1);
                self.outbox.sql.execute(&format!("create table {table} (like outbox_messages including defaults)"));
                self.insert(&table, "attached", day);
                let bounds = format!("from ({day}) to ({})", day + 1);
                self.outbox
                    .sql
                    .execute(&format!("alter table outbox_messages attach partition {table} for values {bounds}"));
            }
            RandomStep::AddRelative if self.features.shards == 1 => self.add_child(number),
            RandomStep::AddRelative | RandomStep::Settle => self.settle(),
        }
        self.check();
    }

    fn park_and_discard(&mut self, number: usize) {
        let payload = format!("parked-{number}");
        self.outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_id, payload, status) values (null, '{payload}', 'READY')"
        ));
        self.committed.insert(payload.clone());
        self.settle();
        self.check();
        self.waived.insert(payload);
        self.outbox.run("parked discard --all --yes");
        wait_for(seconds(60), "the discard", || {
            self.outbox.sql.number("select count(*) from walpost.parked_messages") == 0
        });
    }

    fn add_child(&mut self, number: usize) {
        self.settle();
        let child = format!("child_{number}");
        self.outbox.sql.execute(&format!("create table {child} () inherits (outbox_messages)"));
        self.insert(&child, "child", 1);
        self.settle();
        self.check();
        self.relay.take().inspect(|relay| relay.stop());
        let filter = if self.features.has_filter { "where (status = 'READY')" } else { "" };
        self.outbox.sql.execute(&format!("alter publication walpost add table {child} {filter}"));
        self.recover();
        self.give_up_horizon();
    }

    /// Runs a relay until clean-up has handled a newer row, or until the relay has stopped for a change of the
    /// publication.
    fn settle(&mut self) {
        self.start();
        let probe = format!("probe-{}", self.committed.len());
        // This id is larger than all others, even after the id sequence was restarted.
        self.outbox.sql.execute(&format!(
            "select setval('ids', {}); insert into outbox_messages (payload, status) values ('{probe}', 'READY')",
            self.committed.len() + 1
        ));
        self.committed.insert(probe.clone());
        wait_for(seconds(60), &format!("clean-up to reach {probe} in {self}"), || {
            self.clean_up();
            !self.untouched().contains(&probe)
                || self.relay.as_ref().is_some_and(|it| it.state() == "publication_changed")
        });
    }

    fn clean_up(&self) {
        self.outbox.sql.execute("select pg_logical_emit_message(true, 'tests', repeat('x', 262144))");
        if self.features.cleanup == CleanupSetting::Prune {
            let output = self.outbox.walpost("prune --older-than 1d --yes --pause 0s").output(seconds(60));
            assert!(matches!(output.code, 0 | 75), "{output:?}");
        }
    }

    fn untouched(&self) -> BTreeSet<String> {
        self.outbox.in_table("published_at is null").split_whitespace().map(str::to_owned).collect()
    }

    fn published(&self) -> BTreeSet<String> {
        self.outbox.published().split_whitespace().map(str::to_owned).collect()
    }

    #[track_caller]
    fn check(&self) {
        // The table is read first, so that a row which is cleaned up in between is already in Kafka.
        let untouched = self.untouched();
        let mut lost: BTreeSet<&String> =
            self.committed.difference(&untouched).filter(|row| !self.waived.contains(*row)).collect();
        if !lost.is_empty() {
            let published = self.published();
            lost.retain(|row| !published.contains(*row));
        }
        assert!(lost.is_empty(), "marked or deleted, but not in Kafka: {lost:?} in {self}");
    }

    fn finish(mut self) {
        self.settle();
        let sent: BTreeSet<String> = self.published().into_iter().filter(|row| !self.may_stay.contains(row)).collect();
        wait_for(seconds(60), &format!("clean-up to reach all of {sent:?} in {self}"), || {
            self.clean_up();
            self.untouched().is_disjoint(&sent)
        });
        self.check();
        self.relay.take().inspect(|relay| relay.stop());
        self.outbox.lose_slots();
    }
}

impl std::fmt::Display for RandomizedCleanupTest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "seed {} with {:?} after {:?}", self.seed, self.features, self.history)
    }
}

fn run_seeds(seeds: impl IntoIterator<Item = u64>) {
    let postgres = Postgres::start_major(MAJOR);
    for seed in seeds {
        let random = &mut Random::new(seed);
        let mut trial = RandomizedCleanupTest::new(&postgres, seed, OutboxFeatures::draw(random));
        for _ in 0..STEPS {
            trial.step(pick(random, &ALL_STEPS));
        }
        println!("{trial}");
        trial.finish();
    }
}

#[test]
fn only_rows_in_kafka_are_cleaned_up_with_a_backfill_and_shards() {
    run_seeds([11, 24]);
}

#[test]
fn only_rows_in_kafka_are_cleaned_up_with_reused_ids() {
    run_seeds([20, 48]);
}

#[test]
#[ignore = "slow: runs many seeds; run with `make combinations`"]
fn only_rows_in_kafka_are_cleaned_up_with_many_seeds() {
    let seeds = std::env::var("WALPOST_TEST_SEEDS").unwrap_or_else(|_| "1..100".to_owned());
    let (first, last) = seeds.split_once("..").expect("FIRST..LAST");
    run_seeds(first.parse().expect("a number")..=last.parse().expect("a number"));
}
