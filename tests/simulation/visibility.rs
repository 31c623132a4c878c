//! Simulates commits that are streamed before other sessions can see them, and the connection that asks about them.

use std::time::Duration;

use tokio::time::Instant;
use walpost::config::WaitUntilVisible;
use walpost::stream::control::{TransactionAnswer, TransactionQuestion};
use walpost::stream::visibility::Snapshot;
use walpost::units::Lsn;

use crate::log::{CommittedTransaction, RowId};
use crate::streaming::is_rolled_back;
use crate::world::{PostgresStatus, SharedWorld, WorldState};

/// Answers the question of a session that streams from `timeline`.
pub async fn answer(world: &SharedWorld, timeline: Option<u32>, question: TransactionQuestion) -> TransactionAnswer {
    match question {
        TransactionQuestion::Snapshot(pause, _) => TransactionAnswer::Snapshot(snapshot(world, timeline, pause).await),
        TransactionQuestion::StableTables(_) => {
            let round_trip = world.lock().rng.delay(10..=400);
            world.pass(round_trip).await;
            let is_up = *world.server.borrow() == PostgresStatus::Up;
            let answer =
                if is_up { Ok(!world.lock().rng.percent(2)) } else { Err("the connection was lost".to_owned()) };
            TransactionAnswer::StableTables(answer)
        }
        TransactionQuestion::RolledBack(of) => {
            let round_trip = world.lock().rng.delay(10..=400);
            world.pass(round_trip).await;
            let is_known = *world.server.borrow() == PostgresStatus::Up && !world.lock().rng.percent(15);
            let answer = is_known.then(|| of.xids.into_iter().filter(|xid| is_rolled_back(*xid)).collect());
            TransactionAnswer::RolledBack(answer.ok_or_else(|| "the status is unknown".to_owned()))
        }
    }
}

async fn snapshot(world: &SharedWorld, timeline: Option<u32>, pause: Duration) -> Result<Snapshot, String> {
    let one_way = world.lock().rng.delay(5..=200);
    world.pass(pause + one_way).await;
    let answer = {
        let mut state = world.lock();
        if !state.guarantees_visibility() {
            state.violated("a relay waits for a snapshot, although it is not configured to");
        }
        let rate = state.plan.failover.snapshot_fails;
        let is_there = *world.server.borrow() == PostgresStatus::Up && timeline == Some(state.postgres.timeline);
        (is_there && !state.happens(rate)).then(|| state.snapshot())
    };
    world.pass(one_way).await;
    answer.ok_or_else(|| "the connection was lost".to_owned())
}

impl WorldState {
    fn guarantees_visibility(&self) -> bool {
        let plan = &self.plan.failover;
        matches!(
            (plan.wait_until_visible, plan.is_synchronous),
            (WaitUntilVisible::Always, _) | (WaitUntilVisible::Auto, true)
        )
    }

    /// Returns the time at which a transaction that commits now becomes visible. This need not be in commit order.
    pub fn visible_at(&mut self) -> Instant {
        if !self.plan.failover.is_synchronous {
            return Instant::now() + Duration::from_millis(1);
        }
        let most = if self.rng.percent(3) { 30_000 } else { 1_000 };
        Instant::now() + self.rng.delay(0..=most)
    }

    fn is_visible(&self, transaction: &CommittedTransaction) -> bool {
        transaction.rows.clone().next().is_none_or(|row| self.log.rows[row].is_visible())
    }

    fn snapshot(&self) -> Snapshot {
        let all = &self.log.transactions;
        // The transaction at index 0 has the id 1.
        let xmax = all.iter().rposition(|it| self.is_visible(it)).map_or(1, |index| index as u32 + 2);
        Snapshot { xmax, in_progress: (1..xmax).filter(|xid| !self.is_visible(&all[*xid as usize - 1])).collect() }
    }

    /// Returns the position up to which a synchronous standby is certain to have the WAL.
    pub fn replicated_lsn(&self) -> Lsn {
        let last = self.log.transactions.iter().rfind(|it| self.plan.failover.is_synchronous && self.is_visible(it));
        last.map_or(Lsn::INVALID, |last| last.end_lsn)
    }

    /// Checks that a consumer could read the row that is being published. No synchronous failover loses such a row.
    pub fn check_visible(&mut self, process: u32, row: RowId) {
        if self.guarantees_visibility() && !self.log.rows[row].is_visible() {
            self.violated(format!("relay {process} publishes row {row}, which no other session has been able to see"));
        }
    }
}
