//! Derives a run's workload, settings and faults from its seed. Each seed injects a few kinds of fault frequently
//! instead of all kinds rarely, because bugs usually appear when a few faults coincide.

use std::ops::RangeInclusive;
use std::time::Duration;

use walpost::config::{AutoRecover, OnPoison, ProducerKind, WaitUntilVisible};

use crate::rng::Rng;

/// A fault that the simulation injects at a random time. [`FaultRates`] covers the faults of individual requests and
/// rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The replication connection is closed at an arbitrary byte.
    CutStream,
    /// The replication connection stops carrying data, and neither end is notified.
    HangStream,
    /// Postgres restarts cleanly. Up to version 16, this can move the slot backwards.
    RestartPostgres,
    /// Postgres crashes, and the slot reverts to the position that was last written to disk.
    KillPostgres,
    /// A standby that has not received all WAL is promoted.
    FailOver,
    /// The server restarts on the same timeline without the end of its WAL.
    LoseWal,
    /// An operator advances the slot while it is inactive.
    MoveSlot,
    /// An operator ends the walsender and drops the slot.
    DropSlot,
    /// The slot exceeds `max_slot_wal_keep_size`.
    InvalidateSlot,
    /// A backup takes the place of the server.
    RestoreCopy,
    /// A job deletes the oldest rows of the outbox.
    DeleteRows,
    /// The publication is changed.
    ChangePublication,
    /// All SQL statements are blocked for a while.
    BlockStatements,
    /// A relay receives SIGKILL at an arbitrary await point.
    KillRelay,
    /// A relay receives SIGTERM.
    StopRelay,
    /// A relay receives SIGSTOP, and SIGCONT later.
    FreezeRelay,
    /// A broker stops processing requests for a while, and then processes its backlog.
    FreezeBroker,
    /// A broker is stopped for a while.
    StopBroker,
    /// The connections to a broker break.
    BreakLinks,
    /// A partition has no leader for a while.
    NoLeader,
    /// A producer stops sending and reports no error.
    SilenceProducer,
    /// A producer's in-flight requests get no delivery reports until it is closed.
    MuteProducer,
    /// A topic gets more partitions.
    AddPartitions,
    /// A topic denies writes for a while.
    Unauthorise,
    /// A topic's `max.message.bytes` is lowered permanently.
    LowerLimit,
}

/// The probabilities, in thousandths, of the faults that affect an individual row, request or statement.
#[derive(Clone, Debug, Default)]
pub struct FaultRates {
    /// A row is a poison row, which can never be published unchanged.
    pub poison: u32,
    /// A row has a NULL payload and is skipped.
    pub unwanted: u32,
    /// A produce request fails with an error that librdkafka retries.
    pub retried: u32,
    /// A produce request is stored but still fails with a retriable error.
    pub stored_and_retried: u32,
    /// A produce request fails permanently although the cause is transient.
    pub refused: u32,
    /// A topic's policy rejects a request.
    pub route: u32,
    /// The connection breaks before the response arrives.
    pub lost_answers: u32,
    /// A retried request is acknowledged without an offset.
    pub no_offset: u32,
    /// The queue of librdkafka is full.
    pub queue_full: u32,
    /// A delivery report never arrives, even when its producer is closed.
    pub lost_reports: u32,
    /// The control connection is lost before or after a statement.
    pub control_connection_lost: u32,
    /// The read-back of a partition is truncated, or the read-back fails.
    pub tail_cut: u32,
    pub tail_fails: u32,
    /// An operator retries or discards a parked message. This is evaluated about once a second.
    pub operator_decides: u32,
    /// An SQL statement at the start of a session fails.
    pub start_fails: u32,
}

/// The slot that a promoted standby has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PromotedSlot {
    /// An old copy, which is at or behind the checkpoint.
    Stale,
    /// A current copy, which can be ahead of the checkpoint.
    Synchronized,
    /// A new slot, which was created after the application had begun to write.
    Recreated,
    Missing,
}

/// The standby of a run, and the settings and faults that concern failovers and recoveries.
#[derive(Clone, Debug)]
pub struct FailoverPlan {
    pub auto_recover: AutoRecover,
    pub wait_until_visible: WaitUntilVisible,
    /// Whether commits wait for the standby.
    pub is_synchronous: bool,
    pub promoted_slot: PromotedSlot,
    /// Whether every scan of the table fails, even after the other faults have ended.
    pub is_table_unreadable: bool,
    /// The probabilities, in thousandths, of a kill at each step of a recovery, and of a failed snapshot.
    pub recovery_killed: u32,
    pub snapshot_fails: u32,
}

/// The workload, the relay settings and the faults of one simulation run, all derived from its seed.
#[derive(Clone, Debug)]
pub struct SeedPlan {
    /// The duration of fault injection.
    pub fault_duration: Duration,
    pub transactions: u64,
    pub rows_most: u64,
    /// The partition count of each topic.
    pub topics: Vec<u32>,
    /// Whether topics are created only when a client first requests them.
    pub late_topics: bool,
    pub keys: u64,
    pub brokers: u32,
    pub producer: ProducerKind,
    pub window_messages: usize,
    pub window_bytes: usize,
    pub batch_bytes: usize,
    /// `max.message.bytes` of the topics.
    pub limit_bytes: usize,
    /// The network delay of a Kafka request or response, in milliseconds.
    pub kafka_delay: RangeInclusive<u64>,
    /// How long a broker waits for its replicas. It serves no other request of the connection meanwhile.
    pub replication_wait: Duration,
    /// The duration of an SQL statement, in milliseconds.
    pub sql_delay: RangeInclusive<u64>,
    /// The buffer size of the connection between the walsender and the relay.
    pub pipe_bytes: usize,
    /// A second relay waits for the slot.
    pub standby: bool,
    pub on_poison: OnPoison,
    /// Whether `on_route_error` is `park`.
    pub parks_routes: bool,
    pub parked_most: u64,
    pub read_back: bool,
    /// Whether the broker's response identifies the record that it rejects.
    pub broker_names_culprit: bool,
    /// Whether Postgres behaves like an older version, which sends empty transactions and can move the slot backwards
    /// in a restart.
    pub old_postgres: bool,
    pub shutdown_timeout: Duration,
    pub faults: Vec<Fault>,
    /// The interval between two faults, in milliseconds.
    pub between_faults: RangeInclusive<u64>,
    pub rates: FaultRates,
    pub failover: FailoverPlan,
}

/// Each fault, with the percentage of plans that include it.
const FAULTS: [(Fault, u32); 21] = [
    (Fault::CutStream, 35),
    (Fault::HangStream, 3),
    (Fault::RestartPostgres, 12),
    (Fault::KillPostgres, 12),
    (Fault::FailOver, 6),
    (Fault::LoseWal, 4),
    (Fault::MoveSlot, 1),
    (Fault::ChangePublication, 1),
    (Fault::BlockStatements, 6),
    (Fault::KillRelay, 25),
    (Fault::StopRelay, 12),
    (Fault::FreezeRelay, 5),
    (Fault::FreezeBroker, 8),
    (Fault::StopBroker, 8),
    (Fault::BreakLinks, 20),
    (Fault::NoLeader, 20),
    (Fault::SilenceProducer, 6),
    (Fault::MuteProducer, 2),
    (Fault::AddPartitions, 10),
    (Fault::Unauthorise, 6),
    (Fault::LowerLimit, 6),
];

/// The additional faults of the plans that lose slots.
const SLOT_FAULTS: [(Fault, u32); 7] = [
    (Fault::FailOver, 65),
    (Fault::InvalidateSlot, 45),
    (Fault::DropSlot, 25),
    (Fault::RestoreCopy, 8),
    (Fault::DeleteRows, 12),
    (Fault::ChangePublication, 4),
    (Fault::StopBroker, 8),
];

impl SeedPlan {
    pub fn of(rng: &mut Rng, failover: FailoverPlan) -> SeedPlan {
        let small = rng.percent(70);
        let topics = (0..rng.within(1..=3)).map(|_| rng.within(1..=4) as u32).collect();
        let kafka_delay = match rng.below(10) {
            0 => 1..=3_000,
            1..=4 => 1..=60,
            _ => 0..=8,
        };
        let sql_delay = if rng.percent(15) { 1..=4_000 } else { 0..=20 };
        let batch_bytes = *rng.pick(&[1, 400, 1_000]);
        let window_messages = *rng.pick(&[1, 4, 10, 30, 1_000]);
        let on_poison = match rng.below(20) {
            0..=2 => OnPoison::Stop,
            3..=7 => OnPoison::Skip,
            8..=10 => OnPoison::DeadLetter,
            _ => OnPoison::Park,
        };
        let faults =
            FAULTS.iter().filter(|(_, chance)| rng.percent(*chance)).map(|(fault, _)| *fault).take(6).collect();
        let between_faults = if rng.percent(50) { 200..=3_000 } else { 1_000..=12_000 };
        SeedPlan {
            fault_duration: rng.millis(4_000..=15_000),
            transactions: if small { rng.within(3..=15) } else { rng.within(10..=40) },
            rows_most: if small { rng.within(1..=4) } else { rng.within(1..=12) },
            topics,
            late_topics: rng.percent(8),
            keys: rng.within(1..=5),
            brokers: rng.within(1..=2) as u32,
            producer: ProducerKind::Librdkafka,
            window_messages,
            window_bytes: if rng.percent(20) { 1_500 } else { 1 << 20 },
            batch_bytes,
            limit_bytes: 1_600,
            kafka_delay,
            replication_wait: rng.millis(0..=20),
            sql_delay,
            pipe_bytes: *rng.pick(&[64, 300, 4_096, 1 << 16]),
            standby: rng.percent(25),
            on_poison,
            parks_routes: on_poison == OnPoison::Park && rng.percent(40),
            // If the limit were smaller than the window, a relay could stop before it parks anything.
            parked_most: *rng.pick(&[window_messages, window_messages * 3, 100_000]) as u64,
            read_back: rng.percent(75),
            broker_names_culprit: rng.percent(50),
            old_postgres: rng.percent(40),
            shutdown_timeout: if rng.percent(30) { rng.millis(0..=2_000) } else { Duration::from_secs(25) },
            faults,
            between_faults,
            rates: FaultRates::of(rng),
            failover,
        }
    }

    /// Adds faults that make the slot unusable, and removes the reasons to park, which the modeled scan cannot do.
    pub fn lose_slots(&mut self, rng: &mut Rng) {
        use AutoRecover::{Always, Never, Safe};
        use PromotedSlot::{Missing, Recreated, Stale, Synchronized};
        self.failover.auto_recover = *rng.pick(&[Safe, Safe, Safe, Safe, Safe, Always, Always, Never]);
        self.failover.promoted_slot = *rng.pick(&[Missing, Missing, Recreated, Synchronized, Stale]);
        self.faults.extend(SLOT_FAULTS.iter().filter(|(_, chance)| rng.percent(*chance)).map(|(fault, _)| *fault));
        // This leaves time for faults during and after a recovery.
        self.fault_duration *= 2;
        self.rates.poison = 0;
        self.parks_routes = false;
    }

    /// Makes topics reject records often, under the settings with which a relay defers their rows.
    pub fn defer_topics(&mut self) {
        self.on_poison = OnPoison::Park;
        self.parks_routes = false;
        self.rates.poison = 0;
        self.faults.retain(|fault| *fault != Fault::AddPartitions);
        self.faults.extend([Fault::Unauthorise; 2]);
        self.fault_duration *= 3;
        self.transactions *= 2;
    }

    /// Returns whether no message needs an operator, so that a partition gets its rows in commit order across keys.
    pub fn keeps_partition_order(&self) -> bool {
        self.rates.poison == 0 && !self.parks_routes && !self.has(Fault::AddPartitions)
    }

    pub fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }
}

impl FailoverPlan {
    pub fn of(rng: &mut Rng) -> FailoverPlan {
        let explicit = *rng.pick(&[WaitUntilVisible::Always, WaitUntilVisible::Never]);
        FailoverPlan {
            auto_recover: AutoRecover::Never,
            wait_until_visible: if rng.percent(10) { explicit } else { WaitUntilVisible::Auto },
            is_synchronous: rng.percent(20),
            promoted_slot: if rng.percent(25) { PromotedSlot::Synchronized } else { PromotedSlot::Stale },
            is_table_unreadable: rng.percent(5),
            recovery_killed: *rng.pick(&[0, 0, 50, 200]),
            snapshot_fails: *rng.pick(&[0, 0, 200, 900]),
        }
    }
}

impl FaultRates {
    fn of(rng: &mut Rng) -> FaultRates {
        let mut some = |plans: u32, least: u64, most: u64| {
            let chosen = rng.percent(plans);
            let rate = rng.within(least..=most) as u32;
            if chosen { rate } else { 0 }
        };
        FaultRates {
            poison: some(35, 5, 80),
            unwanted: some(15, 20, 200),
            retried: some(25, 20, 300),
            stored_and_retried: some(12, 20, 200),
            refused: some(20, 10, 150),
            route: some(8, 10, 60),
            lost_answers: some(20, 10, 200),
            no_offset: some(30, 300, 1_000),
            queue_full: some(10, 10, 200),
            lost_reports: some(2, 5, 50),
            control_connection_lost: some(20, 50, 400),
            tail_cut: some(20, 100, 900),
            tail_fails: some(15, 100, 1_000),
            operator_decides: some(60, 50, 600),
            start_fails: some(15, 50, 300),
        }
    }
}
