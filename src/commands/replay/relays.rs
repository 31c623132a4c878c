//! Tells a replay what the relays have published and parked. It changes nothing, and never delays a relay.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::TableToReplay;
use crate::config::{AfterPublish, Outbox};
use crate::database::catalog::slot;
use crate::database::state::checkpoint::{self, CheckpointHolder, LastHolderState};
use crate::database::state::leader;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::replay::RowsToReplay;
use crate::features::shards;
use crate::parking::queues::OrderingScope;
use crate::postgres::{SqlSession, query};
use crate::printable;
use crate::units::{Lsn, counted};

/// The limit of each wait. It exceeds the minute between two checkpoints of an idle relay.
pub(super) const PATIENCE: Duration = Duration::from_secs(90);
const LOOK_EVERY: Duration = Duration::from_millis(200);
const LOG_AFTER: Duration = Duration::from_secs(5);

/// The relays of all shards. The rows of a key may have come through any shard, so `--shard` is ignored.
pub(super) struct Relays<'a> {
    session: &'a SqlSession,
    outbox: Outbox,
    at_start: Vec<SlotProgress>,
}

/// The state of one slot and of its checkpoint. Every relay that signs on or publishes changes it.
#[derive(PartialEq, Eq)]
struct SlotProgress {
    slot: String,
    /// Whether a relay streams from the slot, or a recovery publishes in its place.
    is_served: bool,
    /// Whether the slot exists and has not been invalidated.
    is_usable: bool,
    holder: Option<CheckpointHolder>,
    /// `None` if there is no checkpoint, or during a recovery, which may not have reached any row yet.
    confirmed: Option<Lsn>,
    horizon: Option<u64>,
}

/// The WAL position by which all selected rows had committed, and the time at which it was read.
#[derive(Clone, Copy)]
pub(super) struct Goal {
    position: Lsn,
    read_at: Instant,
    /// Whether the rows may follow unselected ones, so that only a relay may send them first.
    needs_relay: bool,
}

impl SlotProgress {
    async fn read(session: &SqlSession, slot: &str) -> Fallible<SlotProgress> {
        let facts = slot::facts(session, slot).await?;
        // A relay that changes its protocol reserves the slot while it reconnects.
        let is_held =
            facts.as_ref().is_some_and(|facts| facts.active) || leader::is_slot_reserved(session, slot).await?;
        let checkpoint = checkpoint::read(session, slot).await?;
        let is_recovering = checkpoint.as_ref().is_some_and(|it| it.state == LastHolderState::Recovering);
        let checkpoint = if is_recovering { None } else { checkpoint };
        Ok(SlotProgress {
            slot: slot.to_owned(),
            is_served: is_recovering || is_held,
            is_usable: facts.is_some_and(|facts| facts.lost().is_none()),
            confirmed: checkpoint.as_ref().map(|it| it.confirmed_lsn),
            horizon: checkpoint.as_ref().and_then(|it| it.horizon),
            holder: checkpoint.and_then(|it| it.holder),
        })
    }
}

impl<'a> Relays<'a> {
    pub(super) async fn watch(session: &'a SqlSession, outbox: &Outbox) -> Fallible<Relays<'a>> {
        let mut relays = Relays { session, outbox: outbox.with_all_shards(), at_start: Vec::new() };
        relays.at_start = relays.slots().await?;
        Ok(relays)
    }

    async fn slots(&self) -> Fallible<Vec<SlotProgress>> {
        let mut slots = Vec::new();
        for shard in shards::of(self.session, &self.outbox).await? {
            slots.push(SlotProgress::read(self.session, &shard.postgres.slot).await?);
        }
        Ok(slots)
    }

    /// Returns the failure for a slot that is missing or lost, unless it is being recovered.
    pub(super) fn unusable_slot(&self) -> Option<Failure> {
        let SlotProgress { slot, .. } = self.at_start.iter().find(|slot| !slot.is_usable && !slot.is_served)?;
        let reason = format!("slot {slot} does not exist or was invalidated, so no relay would publish newer events");
        let remedy = "follow the advice of `walpost doctor`, or publish to another topic with --to";
        Some(Failure::new(FailureKind::Configuration, reason, remedy))
    }

    /// Returns the slots for which the replay does not wait, each with its horizon.
    pub(super) fn idle_slots(&self) -> Vec<(&str, u64)> {
        let idle = self.at_start.iter().filter(|slot| !slot.is_served);
        idle.filter_map(|slot| Some((&*slot.slot, slot.horizon?))).collect()
    }

    /// Returns whether a relay may have published anything since [`Relays::watch`].
    pub(super) async fn may_have_published(&self) -> Fallible<bool> {
        Ok(self.at_start.iter().any(|slot| slot.is_served) || self.slots().await? != self.at_start)
    }

    /// Call this after the rows have been selected. With `needs_relay`, the replay also waits for the successor of a
    /// relay that was running at its start.
    pub(super) async fn goal(&self, needs_relay: bool) -> Fallible<Goal> {
        let position = query::read(self.session, "the WAL position").one(statement!(replay, end_of_wal), &[]).await?;
        Ok(Goal { position, read_at: Instant::now(), needs_relay })
    }

    /// Waits until every running relay has passed the rows, so that their first records arrive in commit order. Fails
    /// if one of the rows is then parked.
    pub(super) async fn wait_until_passed(&self, goal: Goal, part: &TableToReplay, rows: &RowsToReplay) -> Fallible {
        for progress in self.slots().await? {
            self.wait_for_slot(progress, goal, part, rows).await?;
        }
        self.parked(part, rows).await?.map_or(Ok(()), Err)
    }

    /// Either the horizon or the position suffices. Any long transaction holds back the former, and an idle relay records
    /// the latter only on request.
    async fn wait_for_slot(
        &self,
        mut progress: SlotProgress,
        goal: Goal,
        part: &TableToReplay,
        rows: &RowsToReplay,
    ) -> Fallible {
        let slot = progress.slot.clone();
        let trusts_marks = part.table.own.after_publish == AfterPublish::Mark;
        let was_served = self.at_start.iter().any(|start| start.slot == slot && start.is_served);
        let awaits_successor = goal.needs_relay && was_served;
        let (mut pages, mut ahead) = (rows.pages(self.session), Vec::new());
        let mut is_logged = false;
        while (progress.is_served || awaits_successor) && progress.confirmed < Some(goal.position) {
            let began = Instant::now();
            if ahead.is_empty() {
                let Some(page) = pages.next_page().await? else { break };
                ahead = page.into_iter().map(|row| row.id).collect();
            }
            if let Some(horizon) = progress.horizon {
                ahead = rows.ahead_of(self.session, &part.outbox, &ahead, (&slot, horizon), trusts_marks).await?;
            }
            if ahead.is_empty() {
                progress = SlotProgress::read(self.session, &slot).await?;
                continue;
            }
            let rows = counted(ahead.len() as u64, "selected row");
            if goal.read_at.elapsed() >= PATIENCE {
                let reason = format!("the relay of slot {slot} has not passed {rows} within {} s", PATIENCE.as_secs());
                let remedy = match progress.confirmed {
                    Some(_) if !progress.is_served => "the relay has stopped, so run this command again",
                    Some(_) => "resolve what `walpost status` reports, or stop the relay before the replay",
                    None => "wait for the recovery of the slot, or finish it with `walpost recover`",
                };
                return Err(Failure::new(FailureKind::Temporary, reason, remedy));
            }
            if !is_logged && goal.read_at.elapsed() >= LOG_AFTER {
                tracing::info!("waiting for the relay to pass {rows}");
                is_logged = true;
            }
            leader::await_checkpoints(self.session, &slot).await?;
            // A query about many rows takes at most half of the time.
            sleep(LOOK_EVERY.max(began.elapsed())).await;
            progress = SlotProgress::read(self.session, &slot).await?;
        }
        Ok(())
    }

    /// Returns a failure if sending the rows could overtake a parked message, or publish one.
    pub(super) async fn parked(&self, part: &TableToReplay, rows: &RowsToReplay) -> Fallible<Option<Failure>> {
        if rows.is_empty() {
            return Ok(None);
        }
        let mut parked = rows.summary.left_out.parked;
        let slots = shards::with_parked_messages(self.session, &self.outbox).await?;
        let queue = OrderingScope::table(part.outbox.table.oid).topic;
        let queues = query::read(self.session, "walpost.parked_messages");
        let (has_any, has_queue) = queues.one(statement!(replay, parked_queues), &[&slots, &&*queue]).await?;
        if has_any {
            // A running relay parks a row behind the earlier ones of its key. Without it, those must be looked up.
            let whole_keys = self.slots().await?.iter().any(|slot| !slot.is_served);
            parked = parked.max(rows.count_parked(self.session, &part.outbox, whole_keys).await?);
        }
        let table = part.outbox.table.sql();
        let table = printable::line(&table);
        let reason = match (has_queue, parked) {
            (true, _) => format!("the rows of {table} are parked as a whole"),
            (false, 0) => return Ok(None),
            (false, _) => format!("the selected keys of {table} have {}", counted(parked, "parked message")),
        };
        let remedy = "first resolve what `walpost parked list` shows, or publish to another topic with --to";
        Ok(Some(Failure::new(FailureKind::Decision, reason, remedy)))
    }
}
