//! Generates what an application, its migrations and its operators do.

use kit::Random;

/// The outbox and the steps of one seed.
#[derive(Debug)]
pub struct History {
    pub layout: Layout,
    pub order: OrderFact,
    pub cleanup: (&'static str, &'static str),
    /// Whether two workers keep overlapping transactions with many savepoints open.
    pub has_batch_job: bool,
    /// Whether the columns have the names of the preset `debezium`.
    pub is_debezium: bool,
    pub has_inserted_by: bool,
    /// Whether the first table exceeds 16 MiB and has an index on `inserted_by`.
    pub is_large: bool,
    /// Whether the application schedules events.
    pub has_schedule: bool,
    /// Whether these events wait in the outbox itself, rather than in a second table.
    pub has_due_column: bool,
    /// Whether each table is a ring of partitions.
    pub is_ring: bool,
    /// Whether `route.row_filter` omits the rows that their transaction withdraws.
    pub has_row_filter: bool,
    pub steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    OneTable,
    Shards,
    Tenants,
}

/// What Postgres knows about the order of the rows.
#[derive(Clone, Copy, Debug)]
pub enum OrderFact {
    Id,
    UnmappedSequence,
    CommitTimestamp,
    Clock,
}

/// The numbers select a table and a key.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    Write(Transaction, u64, u64),
    AddColumn(u64),
    CreateTenant,
    /// Renames a tenant out of its pattern.
    Suspend(u64),
    /// Drops a tenant whose last row may be unpublished.
    DropTenant,
    /// Runs a statement in which `#` stands for a table.
    Maintain(&'static str, u64),
    /// Rewrites a table, which gives all of its rows a new `xmin`.
    Rewrite(u64),
    /// Moves a row that was written long ago into the first table, with `INSERT ... SELECT *`.
    CopyRow,
    /// Another table is in the publication while it receives a row. It may have the columns of an outbox.
    ForeignTable {
        is_like_outbox: bool,
    },
    /// The publication omits rows of the first table, and is repaired beside an open transaction.
    Interrupt(Interruption, u64),
    NewOwner,
    /// The relay loses its SQL sessions and is restarted while no connection is free.
    UseUpConnections,
    DiscardParked,
    /// Turns every ring and, if the history has pruning, empties the partitions that have only published rows.
    TurnRings,
    /// Replays rows of a key. If a relay is running, the transaction writes to that key meanwhile.
    Replay(Transaction, u64, u64),
    /// Prunes only the newest row of a key, and replays that key.
    PruneNewest(u64),
    /// Begins a transaction that writes events, and stays open while later ones are published.
    BeginJob {
        in_savepoint: bool,
    },
    CommitJob,
    Schedule(ScheduleStep),
    Stop,
    Kill,
    Start(Obstacle),
}

#[derive(Clone, Copy, Debug)]
pub enum ScheduleStep {
    Add(Due),
    /// The number counts the scheduled events from 0. The event may already be released or cancelled.
    Change(Change, usize),
    /// Changes a due event in a transaction that stays open until the relay has released a later one.
    ChangeDuringRelease(Change),
    /// Another program releases the due events during an outage, so that a recovery has to find them.
    Release,
}

#[derive(Clone, Copy, Debug)]
pub enum Change {
    Reschedule(Due),
    Cancel,
}

#[derive(Clone, Copy, Debug)]
pub enum Due {
    InMilliseconds(u64),
    Tomorrow,
}

#[derive(Clone, Copy, Debug)]
pub enum Interruption {
    Pause,
    PauseAndNewOwner,
    DropAndAdd,
}

/// What is wrong with the first table when the relay starts.
#[derive(Clone, Copy, Debug)]
pub enum Obstacle {
    None,
    Locked,
    Mismatched,
}

const MAINTENANCE: [&str; 5] = [
    "vacuum full #",
    "vacuum (freeze, analyze) #",
    "reindex table #",
    "alter table # owner to pg_monitor",
    "create index concurrently on # (created_at)",
];

#[derive(Clone, Copy, Debug)]
pub enum Transaction {
    Plain,
    RolledBack,
    /// A row in a savepoint precedes a row of its parent.
    Savepoint,
    /// The older of two transactions gets the key's lock last.
    Crossed,
    /// The topic rejects the second of three rows.
    TooLarge,
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

fn activity(random: &mut Random) -> Vec<Step> {
    use Interruption::{DropAndAdd, Pause, PauseAndNewOwner};
    use Transaction::{Crossed, Plain, RolledBack, Savepoint, TooLarge};
    let count = 2 + random.below(5);
    let step = |_| match (random.below(22), random.below(3)) {
        (0, table) => Step::AddColumn(table),
        (1, _) => Step::CreateTenant,
        (2, table) => Step::Suspend(table),
        (3, _) => Step::DropTenant,
        (4, table) => Step::Maintain(pick(random, &MAINTENANCE), table),
        (5, table) => Step::Rewrite(table),
        (6 | 7, _) => Step::CopyRow,
        (8, choice) => Step::ForeignTable { is_like_outbox: choice > 0 },
        (9, _) => Step::Interrupt(pick(random, &[Pause, PauseAndNewOwner, DropAndAdd]), random.below(2)),
        (10, _) => Step::NewOwner,
        (11, _) => Step::UseUpConnections,
        (_, table) => {
            Step::Write(pick(random, &[Plain, RolledBack, Savepoint, Crossed, TooLarge]), table, random.below(2))
        }
    };
    (0..count).map(step).collect()
}

fn due_time(random: &mut Random) -> Due {
    let soon = Due::InMilliseconds(random.below(2000));
    pick(random, &[Due::InMilliseconds(0), soon, soon, Due::Tomorrow])
}

fn change(random: &mut Random) -> Change {
    let reschedule = Change::Reschedule(due_time(random));
    pick(random, &[reschedule, Change::Cancel])
}

impl History {
    pub fn new(seed: u64) -> History {
        use OrderFact::{Clock, CommitTimestamp, Id, UnmappedSequence};
        let random = &mut Random::new(seed);
        let mut steps = Vec::new();
        for _ in 0..2 {
            steps.extend(activity(random));
            steps.extend(pick(random, &[None, Some(Step::DiscardParked)]));
            steps.push(pick(random, &[Step::Stop, Step::Kill]));
            steps.extend(activity(random));
            steps.push(Step::Start(pick(random, &[Obstacle::None, Obstacle::Locked, Obstacle::Mismatched])));
        }
        steps.extend(activity(random));
        let after_publish = |action| ("AFTER_PUBLISH", action);
        let cleanups =
            [after_publish("keep"), after_publish("mark"), after_publish("delete"), ("PRUNE_OLDER_THAN", "1d")];
        let mut history = History {
            layout: pick(random, &[Layout::OneTable, Layout::Shards, Layout::Tenants, Layout::Tenants]),
            order: pick(random, &[Id, UnmappedSequence, CommitTimestamp, Clock]),
            cleanup: pick(random, &cleanups),
            has_batch_job: random.below(4) == 0,
            is_debezium: random.below(2) == 0,
            has_inserted_by: random.below(2) == 0,
            is_large: false,
            has_schedule: false,
            has_due_column: false,
            is_ring: false,
            has_row_filter: seed % 7 < 3,
            steps,
        };
        // Marks renew commit timestamps, so `doctor` asks for a column in this case.
        if matches!((history.order, history.cleanup.1), (CommitTimestamp, "mark")) {
            history.order = Clock;
        }
        history.is_debezium &= !matches!(history.order, Id);
        if seed.is_multiple_of(3) {
            history.add_long_jobs(random);
        }
        // With scheduled events, `postgres.table` cannot be a pattern, so some histories do without them.
        if !seed.is_multiple_of(4) {
            history.add_schedule(random);
            history.has_due_column = seed % 16 >= 8;
        }
        if seed % 5 == 2 {
            history.add_rings(seed % 10 == 2);
        }
        history.add_replays(random);
        history
    }

    /// Turns the rings after every third step. With `prunes`, the rows are old enough for the relay to empty partitions,
    /// but not to delete them one by one.
    fn add_rings(&mut self, prunes: bool) {
        self.is_ring = true;
        self.is_large = false;
        if prunes {
            self.cleanup = ("PRUNE_OLDER_THAN", "20d");
        }
        self.steps = self.steps.chunks(3).flat_map(|steps| [steps, &[Step::TurnRings]].concat()).collect();
    }

    /// Replays the key of about every second write, and a key after each outage. The history ends with a key that
    /// loses its newest row.
    fn add_replays(&mut self, random: &mut Random) {
        for step in std::mem::take(&mut self.steps) {
            self.steps.push(step);
            let meanwhile = pick(random, &[Transaction::Plain, Transaction::Savepoint, Transaction::Crossed]);
            match step {
                Step::Write(_, table, key) if random.below(2) == 0 => {
                    self.steps.push(Step::Replay(meanwhile, table, key))
                }
                Step::Start(_) => self.steps.push(Step::Replay(meanwhile, random.below(3), random.below(2))),
                _ => {}
            }
        }
        self.steps.push(Step::PruneNewest(random.below(2)));
    }

    /// Schedules an event before each step, and changes one of the recent events after about every second step.
    fn add_schedule(&mut self, random: &mut Random) {
        self.has_schedule = true;
        for (index, step) in std::mem::take(&mut self.steps).into_iter().enumerate() {
            // The first event waits until the first outage, by which time its transaction id is behind the horizon.
            let due = if index == 0 { Due::Tomorrow } else { due_time(random) };
            self.steps.extend([Step::Schedule(ScheduleStep::Add(due)), step]);
            if matches!(step, Step::Stop | Step::Kill) {
                let advance = ScheduleStep::Change(Change::Reschedule(Due::InMilliseconds(0)), 0);
                self.steps.extend([advance, ScheduleStep::Release].map(Step::Schedule));
            }
            let recent = index.saturating_sub(random.below(3) as usize);
            if recent > 0 && random.below(2) == 0 {
                self.steps.push(Step::Schedule(ScheduleStep::Change(change(random), recent)));
            }
        }
        self.steps.push(Step::Schedule(ScheduleStep::ChangeDuringRelease(change(random))));
    }

    /// Lets a job span the beginning of each outage. A copied row would end the trust in `inserted_by`.
    fn add_long_jobs(&mut self, random: &mut Random) {
        self.has_inserted_by = true;
        self.is_large = random.below(2) == 0;
        for step in std::mem::take(&mut self.steps) {
            match step {
                Step::CopyRow => {}
                Step::Stop | Step::Kill => {
                    let begin = Step::BeginJob { in_savepoint: random.below(2) == 0 };
                    self.steps.extend([begin, step, Step::CommitJob]);
                }
                _ => self.steps.push(step),
            }
        }
    }
}
