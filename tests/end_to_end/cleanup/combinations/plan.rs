//! Derives the tables, the settings and the steps of a trial from its seed alone.

use kit::{EVENT_COLUMNS, Random};

const STEPS: usize = 7;

/// The primary key of the outbox tables.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Key {
    Integer,
    Uuid,
    Text,
    /// A tenant and an integer id.
    Composite,
    /// The message id and a number that is not named like an id.
    MessageAndNumber,
    None,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MessageIds {
    /// There is no column for them, so both tables count from one.
    RowIds,
    Unique,
    /// All rows of a transaction have the same message id.
    Repeated,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Cleanup {
    Mark,
    Delete,
    Prune,
}

/// With two tables, each transaction writes to both, and both have the same topic.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Layout {
    OneTable,
    TwoTablesOneRelay,
    TwoTablesTwoRelays,
}

#[derive(Clone, Copy, Debug)]
pub struct Features {
    pub layout: Layout,
    pub key: Key,
    pub message_ids: MessageIds,
    pub cleanup: Cleanup,
    pub is_partitioned: bool,
    pub has_filter: bool,
    /// A column that walpost does not need. The publication of a single table without shards omits it by a column list.
    pub has_unused_column: bool,
    /// Whether a setting names the column `customer` as the key of the records.
    pub has_key_setting: bool,
    pub skips_poison: bool,
    pub shards: u64,
    pub has_earlier_rows: bool,
}

/// What the relay does while a fault occurs and the operator responds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Moment {
    Stopped,
    Running,
    /// It starts after the fault, and waits for the operator.
    Starting,
}

/// The settings with which the operator runs a command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Shell {
    OfRelay,
    /// Only the addresses and the names that identify the outbox.
    Bare,
    /// The relay's settings, with a topic that no consumer reads.
    OtherTopic,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Change {
    Cleanup(Cleanup),
    MessageIdColumn,
    IdColumn,
    Topic,
}

/// The connectors whose slots the operator takes over.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Connectors {
    OneForAll,
    OnePerTable,
    FirstTableOnly,
    Crashed,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Insert,
    /// The polling relay counts an attempt on some rows.
    CountAttempts,
    /// Rows that the filter has excluded are updated so that they would pass it.
    ReleaseDrafts,
    /// The application empties the tables and restarts their ids.
    ReuseIds,
    /// A child table is created, or a table with rows is attached as a partition.
    AddRelative,
    /// A row is parked or skipped, and stays so.
    Poison,
    ParkAndDiscard,
    /// `on_poison = "stop"` ends a relay in the middle of a transaction.
    StopWithinTransaction,
    Kill,
    Settle,
    Backfill,
    AcceptGap(Moment, Shell),
    Recover(Moment, Shell),
    Prune(Shell),
    Replay(Shell),
    Teardown(Moment),
    TakeOver(Moment, Connectors),
    Reshard(Moment, u64),
    /// The data directory is reset to a snapshot, which lacks the slots if it is a backup.
    Restore {
        moment: Moment,
        is_backup: bool,
    },
    Change(Change),
}

#[derive(Debug)]
pub struct Plan {
    pub seed: u64,
    pub features: Features,
    pub steps: Vec<Step>,
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

impl Plan {
    pub fn draw(seed: u64) -> Plan {
        let random = &mut Random::new(seed);
        let features = Features::draw(random);
        Plan { seed, features, steps: (0..STEPS).map(|_| Step::draw(random)).collect() }
    }
}

impl Step {
    fn draw(random: &mut Random) -> Step {
        let moment = pick(random, &[Moment::Stopped, Moment::Running, Moment::Starting]);
        let shell = pick(random, &[Shell::OfRelay, Shell::OfRelay, Shell::Bare, Shell::Bare, Shell::OtherTopic]);
        let cleanup = Change::Cleanup(pick(random, &CLEANUPS));
        let change = pick(random, &[cleanup, Change::MessageIdColumn, Change::IdColumn, Change::Topic]);
        let connectors =
            [Connectors::OneForAll, Connectors::OnePerTable, Connectors::FirstTableOnly, Connectors::Crashed];
        let steps = [
            Step::Insert,
            Step::CountAttempts,
            Step::ReleaseDrafts,
            Step::ReuseIds,
            Step::AddRelative,
            Step::Poison,
            Step::ParkAndDiscard,
            Step::StopWithinTransaction,
            Step::Kill,
            Step::Settle,
            Step::Backfill,
            Step::AcceptGap(moment, if shell == Shell::Bare { shell } else { Shell::OfRelay }),
            Step::AcceptGap(moment, Shell::OfRelay),
            Step::Recover(moment, shell),
            Step::Recover(moment, shell),
            Step::Prune(Shell::Bare),
            Step::Replay(shell),
            Step::Teardown(moment),
            Step::TakeOver(moment, pick(random, &connectors)),
            Step::Reshard(moment, 1 + random.below(3)),
            Step::Restore { moment, is_backup: random.below(3) == 0 },
            Step::Change(change),
            Step::Change(change),
        ];
        pick(random, &steps)
    }
}

const CLEANUPS: [Cleanup; 3] = [Cleanup::Mark, Cleanup::Delete, Cleanup::Prune];

impl Features {
    fn draw(random: &mut Random) -> Features {
        use Key::{Composite, Integer, MessageAndNumber, Text, Uuid};
        let layout =
            pick(random, &[Layout::OneTable, Layout::OneTable, Layout::TwoTablesOneRelay, Layout::TwoTablesTwoRelays]);
        let key =
            pick(random, &[Integer, Integer, Integer, Integer, Uuid, Text, Composite, MessageAndNumber, Key::None]);
        let has_several = layout == Layout::TwoTablesOneRelay;
        let message_ids = [MessageIds::RowIds, MessageIds::Unique, MessageIds::Repeated];
        Features {
            layout,
            key,
            message_ids: pick(random, &message_ids[usize::from(has_several || key == MessageAndNumber)..]),
            cleanup: pick(random, &CLEANUPS),
            is_partitioned: random.below(4) == 0,
            has_filter: random.below(3) == 0,
            has_unused_column: random.below(3) == 0,
            has_key_setting: random.below(2) == 0,
            skips_poison: random.below(3) == 0,
            shards: if has_several { 1 } else { pick(random, &[1, 1, 1, 2]) },
            has_earlier_rows: random.below(3) > 0,
        }
    }

    pub fn tables(self) -> &'static [&'static str] {
        if self.layout == Layout::OneTable { &["orders"] } else { &["orders", "billing"] }
    }

    /// Returns the statements that create a table. `kind` ends the name of its default topic.
    pub fn create(self, table: &str, kind: &str) -> String {
        let next = format!("nextval('{table}_ids')");
        let (id, key) = match self.key {
            Key::Integer => (format!("id bigint default {next}"), "id"),
            Key::Uuid => (format!("id uuid default md5({next}::text)::uuid"), "id"),
            Key::Text => (format!("id text default 'id-' || {next}"), "id"),
            Key::Composite => (format!("id integer default {next}"), "tenant, id"),
            Key::MessageAndNumber => (format!("recipient bigint default {next}"), "message_id, recipient"),
            Key::None => (format!("id bigint default {next}"), ""),
        };
        let message_id = match self.message_ids {
            MessageIds::RowIds => "",
            MessageIds::Unique => "message_id uuid not null default gen_random_uuid(),",
            MessageIds::Repeated => "message_id uuid not null default md5(now()::text)::uuid,",
        };
        let unused = if self.has_unused_column { "last_response jsonb," } else { "" };
        let partition_key = if self.is_partitioned { ", day" } else { "" };
        let key = if key.is_empty() { String::new() } else { format!(", primary key ({key}{partition_key})") };
        let partitions =
            format!("partition by range (day); create table {table}_1 partition of {table} for values from (1) to (2)");
        format!(
            "create sequence {table}_ids; create sequence {table}_tickets start 1000000;
             create table {table} ({id} not null, {message_id} {unused} tenant int default 1, day int not null default 1,
                 status text, attempts int default 0, published_at timestamptz, aggregate_type text default '{kind}',
                 customer text, voucher uuid not null default gen_random_uuid(),
                 ticket bigint not null default nextval('{table}_tickets'), {EVENT_COLUMNS}{key}) {}",
            if self.is_partitioned { &partitions } else { "" }
        )
    }
}
