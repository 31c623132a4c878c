//! Replaces the primary with a standby. Each promotion builds its standby from a new backup, so no server is rewound.
//!
//! A promotion can undo transactions that are already in Kafka. To distinguish their rows from spurious ones, the
//! former primary is restarted where no client reaches it, and its table is read.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::time::{Duration, Instant};

use crate::cluster::{TortureCluster, kill};
use crate::lanes::{FaultStep, act, until};
use crate::plan::{Promotion, SlotCopy};
use kit::{Postgres, Proxy, ShutdownMode, Sql, seconds};

/// A proxy that leads to this port closes every new connection.
pub const NOWHERE: u16 = 0;

/// The physical slot from which the standby replicates.
const STANDBY_SLOT: &str = "standby";

/// Postgres synchronizes a slot only after the slot has advanced, which other faults can prevent. The standby is
/// promoted after this time regardless.
const SYNCHRONIZED_WITHIN: Duration = seconds(30);

const STEP_WITHIN: Duration = seconds(120);

/// The additional servers and the results of a run with promotions.
pub struct Promotions {
    /// The application's connections, which follow the primary.
    pub application: Proxy,
    /// The standby before a promotion, and the former primary after it.
    other: Option<Postgres>,
    /// The index of the line that leads to the primary.
    pub primary_line: usize,
    /// The message ids that the former primaries had.
    former_ids: HashSet<String>,
    /// The promotions, by the kind of slot that the standby actually had.
    pub counts: BTreeMap<SlotCopy, usize>,
}

impl Promotions {
    pub fn new(primary: &Postgres) -> Promotions {
        let application = Proxy::before(primary.port);
        Promotions { application, other: None, primary_line: 0, former_ids: HashSet::new(), counts: BTreeMap::new() }
    }

    /// Returns the ids of the committed rows that the current primary lacks.
    pub fn undone_ids(&self, primary: &Sql) -> HashSet<String> {
        &self.former_ids - &message_ids(primary)
    }
}

pub fn steps(Promotion { slot, lag }: Promotion) -> Vec<FaultStep> {
    let began = Instant::now();
    let mut steps = vec![
        act(move |cluster| cluster.start_standby(slot)),
        until("the standby to replicate", STEP_WITHIN, |cluster| {
            cluster.other_answers() && cluster.postgres.walsender(STANDBY_SLOT).is_some()
        }),
        match slot {
            SlotCopy::Synchronized => until("a synchronized slot", STEP_WITHIN, move |cluster| {
                // The first statement lets the slot advance, and the second wakes the worker that copies it.
                cluster.postgres.sql("postgres").execute("select pg_log_standby_snapshot()");
                cluster.other().sql("postgres").execute("select pg_reload_conf()");
                cluster.slot_copy() == slot || began.elapsed() > SYNCHRONIZED_WITHIN
            }),
            SlotCopy::None | SlotCopy::Stale => FaultStep::For(seconds(3)),
        },
    ];
    match lag {
        Some(lag) => steps.extend([
            act(|cluster| {
                cluster.postgres.walsender(STANDBY_SLOT).into_iter().for_each(|pid| kill(pid, libc::SIGSTOP))
            }),
            FaultStep::For(lag),
            act(|cluster| cluster.postgres.kill9()),
        ]),
        None => steps.extend([
            act(|cluster| cluster.postgres.ask_to_stop(ShutdownMode::Fast)),
            until("the primary to exit", STEP_WITHIN, |cluster| !cluster.postgres.is_running()),
        ]),
    }
    steps.extend([
        act(TortureCluster::promote),
        until("the promotion", STEP_WITHIN, |cluster| {
            cluster.other().sql("postgres").is_true("select not pg_is_in_recovery()")
        }),
        act(TortureCluster::exchange_roles),
        until("the former primary to answer", STEP_WITHIN, TortureCluster::other_answers),
        act(TortureCluster::retire_former_primary),
    ]);
    steps
}

impl TortureCluster {
    fn promotions(&mut self) -> &mut Promotions {
        self.promotions.as_mut().expect("a run with promotions")
    }

    fn other(&mut self) -> &mut Postgres {
        self.promotions().other.as_mut().expect("a promotion in progress")
    }

    fn other_answers(&mut self) -> bool {
        assert!(self.other().is_running(), "the second Postgres server ended while it started");
        self.other().answers()
    }

    fn start_standby(&mut self, slot: SlotCopy) {
        let create = format!("select pg_create_physical_replication_slot('{STANDBY_SLOT}', true)");
        self.postgres.sql("postgres").execute(&create);
        let backup = self.postgres.base_backup();
        for copy in fs::read_dir(backup.join("pg_replslot")).expect("the slots of the backup").flatten() {
            let is_relay_slot = copy.file_name() == *self.fixture.name && copy.path().join("state").exists();
            if slot != SlotCopy::Stale || !is_relay_slot {
                fs::remove_dir_all(copy.path()).expect("a slot that can be removed");
            }
        }
        let mut standby = self.postgres.of_disk(&backup);
        fs::remove_dir_all(backup).expect("a backup that can be removed");
        standby.follow(&self.postgres);
        standby.conf(&format!("primary_slot_name = '{STANDBY_SLOT}'"));
        standby.conf(&format!("sync_replication_slots = {}", slot == SlotCopy::Synchronized));
        standby.conf("hot_standby_feedback = on\nwal_retrieve_retry_interval = 500ms");
        standby.start_without_waiting();
        let line = 1 - self.promotions().primary_line;
        self.relays[line].line.lead_to(standby.port);
        self.promotions().other = Some(standby);
    }

    fn slot_copy(&mut self) -> SlotCopy {
        let slot = &self.fixture.name;
        let synced = format!("select synced from pg_replication_slots where slot_name = '{slot}' and not temporary");
        match self.other().sql("postgres").optional(&synced).as_deref() {
            None => SlotCopy::None,
            Some("t") => SlotCopy::Synchronized,
            Some(_) => SlotCopy::Stale,
        }
    }

    fn promote(&mut self) {
        let (slot, line) = (self.slot_copy(), self.promotions().primary_line);
        self.relays[line].line.lead_to(NOWHERE);
        self.promotions().application.lead_to(NOWHERE);
        self.event_log.note(&format!("the standby is promoted with {}", slot.name()));
        *self.promotions().counts.entry(slot).or_default() += 1;
        self.other().sql("postgres").execute("select pg_promote(false)");
    }

    fn exchange_roles(&mut self) {
        let promoted = self.promotions().other.take().expect("a promoted standby");
        self.promotions().application.lead_to(promoted.port);
        self.promotions().primary_line ^= 1;
        let mut former = std::mem::replace(&mut self.postgres, promoted);
        former.start_without_waiting();
        self.promotions().other = Some(former);
    }

    fn retire_former_primary(&mut self) {
        let former = self.promotions().other.take().expect("a former primary");
        let ids = message_ids(&former.sql(&self.fixture.name));
        self.promotions().former_ids.extend(ids);
        let timeline: usize = self.promotions().counts.values().sum();
        let _ = fs::copy(former.log_path(), self.logs.join(format!("postgres-{timeline:03}.log")));
    }
}

fn message_ids(sql: &Sql) -> HashSet<String> {
    let ids = sql.value("select string_agg(message_id::text, ',') from outbox_messages");
    ids.split(',').map(str::to_owned).collect()
}
