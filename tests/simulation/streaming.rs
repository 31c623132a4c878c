//! The walsender's side of protocol version 2: it sends blocks of transactions before they end, and aborts some.
//!
//! The simulated WAL has only committed transactions. The walsender therefore streams those that lie a little ahead of
//! its position, and invents the rolled-back ones. A relay cannot tell that from transactions that are still running.

use std::collections::BTreeMap;

use walpost::pgoutput::decoder::DecodeError;
use walpost::pgoutput::parser::encode::{self, Cell, in_block};
use walpost::pgoutput::streamed::StreamingFallbackReason;
use walpost::stream::session::protocol::FallbackCause;
use walpost::units::Lsn;

use crate::log::BEGINNING;
use crate::rng::Rng;
use crate::updates::{changes, spoiling_update};
use crate::walsender::{insert, message, put, table};
use crate::world::WorldState;

/// The value of `messages.prefix`.
pub const PREFIX: &str = "outbox";
/// A transaction begins while this many earlier ones have not committed yet.
const OVERLAP: usize = 3;
/// These offsets give each aborted transaction and each subtransaction an id of its own.
const ABORTED_XIDS: u32 = 1_000;
const SUBTRANSACTION_XIDS: u32 = 2_000;
const RELEASED_XIDS: u32 = 4_000;
/// No row has this id, so the simulated Kafka client reports a record that carries it.
pub const ROLLED_BACK_ID: &str = "rolled-back";

/// Returns whether a subtransaction was rolled back to its savepoint.
pub fn is_rolled_back(xid: u32) -> bool {
    (SUBTRANSACTION_XIDS..RELEASED_XIDS).contains(&xid)
}

/// Decides which transactions the walsender streams before their commit (pgoutput protocol 2) and what they contain.
/// The decisions are the same for every connection.
#[derive(Clone)]
pub struct StreamingPlan {
    seed: u64,
    /// The percentage of streamed transactions that contain a change that is rolled back.
    hazards: u32,
}

/// A change in a streamed block that is never committed.
#[derive(Clone, Copy, PartialEq)]
enum RolledBackChangeKind {
    /// A row that is rolled back to a savepoint. The server does not always report the rollback.
    SubtransactionRow,
    /// A logical message that is rolled back to a savepoint.
    LogicalMessage,
    /// A row that makes the server fail, in a transaction that aborts.
    UnconvertibleRow,
}

impl StreamingPlan {
    /// Three of eight seeds use streaming.
    pub fn of(seed: u64) -> Option<StreamingPlan> {
        (seed % 8 < 3).then(|| StreamingPlan { seed, hazards: *Rng::of(seed).pick(&[0, 10, 30]) })
    }

    fn rng(&self, purpose: u64) -> Rng {
        Rng::of(self.seed << 16 ^ purpose)
    }

    /// Returns None if the transaction is not streamed, and otherwise its hazard.
    fn transaction(&self, xid: u32) -> Option<Option<RolledBackChangeKind>> {
        let mut rng = self.rng(xid.into());
        let all = [
            RolledBackChangeKind::SubtransactionRow,
            RolledBackChangeKind::LogicalMessage,
            RolledBackChangeKind::UnconvertibleRow,
        ];
        let (percent, hazards) = if xid > ABORTED_XIDS { (20, &all[..]) } else { (45, &all[..2]) };
        rng.percent(percent).then(|| rng.percent(self.hazards).then(|| *rng.pick(hazards)))
    }
}

/// A transaction that the walsender has begun to stream but has not ended, with the amount that was sent so far.
#[derive(Default)]
struct OpenTransaction {
    rows_sent: usize,
    bytes_sent: usize,
    /// The number of added columns in the last Relation message for this transaction, if that is still valid.
    announced: Option<usize>,
    has_changed_table: bool,
}

/// The part of a simulated walsender that streams in-progress transactions in blocks (pgoutput protocol 2).
pub struct OpenTransactionSender {
    plan: StreamingPlan,
    rng: Rng,
    relay: u32,
    open: BTreeMap<u32, OpenTransaction>,
    /// The table's committed definition, and whether the relay knows it.
    added_columns: usize,
    is_announced: bool,
    has_failed: bool,
}

impl OpenTransactionSender {
    pub fn new(plan: &StreamingPlan, relay: u32, connection: u64) -> OpenTransactionSender {
        OpenTransactionSender {
            plan: plan.clone(),
            rng: plan.rng(10_000 + connection),
            relay,
            open: BTreeMap::new(),
            added_columns: 0,
            is_announced: false,
            has_failed: false,
        }
    }

    /// Returns whether the walsender has reported an error, after which it sends no more changes.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns whether a row of an ordinary transaction needs a Relation message, and the number of added columns.
    pub fn definition(&mut self) -> (bool, usize) {
        if self.rng.percent(10) {
            // A migration invalidates every definition that was sent.
            self.added_columns = self.rng.below(3) as usize;
            self.is_announced = false;
            self.open.values_mut().for_each(|open| open.announced = None);
        }
        if !self.is_announced {
            self.invalidate_other_than(self.added_columns);
        }
        (!std::mem::replace(&mut self.is_announced, true), self.added_columns)
    }

    /// The server caches one definition per table, so sending one invalidates all that differ from it.
    fn invalidate_other_than(&mut self, added_columns: usize) {
        for open in self.open.values_mut() {
            open.announced.take_if(|announced| *announced != added_columns);
        }
    }

    /// Sends a block or an abort that precedes the commit of the transaction `next`. Returns false if there is none.
    pub fn send_block(&mut self, state: &WorldState, next: usize, now: i64, out: &mut Vec<u8>) -> bool {
        if self.has_failed {
            return false;
        }
        let xid = next as u32 + 1;
        let ahead = (next..state.log.transactions.len().min(next + OVERLAP + 1)).map(|index| index as u32 + 1);
        let candidates = ahead.flat_map(|xid| [xid, ABORTED_XIDS + xid]);
        let streamed: Vec<u32> = candidates.filter(|xid| self.plan.transaction(*xid).is_some()).collect();
        // Each streamed transaction has at least one block before it ends.
        let overdue = streamed.iter().find(|other| *other % ABORTED_XIDS == xid && !self.open.contains_key(other));
        let chosen = match overdue {
            Some(xid) => *xid,
            None if !streamed.is_empty() && self.rng.percent(55) => *self.rng.pick(&streamed),
            None => return false,
        };
        let rows = self.rng.below(3) as usize;
        self.block(state, chosen, rows, now, out);
        true
    }

    /// Ends the streamed transactions at position `index`. Returns false if the committed one was not streamed.
    pub fn send_commit(
        &mut self,
        state: &mut WorldState,
        index: usize,
        now: i64,
        time: i64,
        out: &mut Vec<u8>,
    ) -> bool {
        let xid = index as u32 + 1;
        let commit_lsn = state.log.transactions[index].commit_lsn;
        let end_lsn = state.log.transactions[index].end_lsn;
        if self.open.remove(&(ABORTED_XIDS + xid)).is_some() {
            put(out, now, Lsn(commit_lsn.0 - 1), &encode::stream_abort(ABORTED_XIDS + xid, ABORTED_XIDS + xid));
        }
        if !self.open.contains_key(&xid) {
            return false;
        }
        self.block(state, xid, usize::MAX, now, out);
        put(out, now, end_lsn, &encode::stream_commit(xid, commit_lsn.0, end_lsn.0, time));
        let committed = self.open.remove(&xid).unwrap_or_default();
        if let Some(added_columns) = committed.announced {
            // The server assumes that the relay now applies this definition to other transactions, too.
            self.is_announced = true;
            self.added_columns = added_columns;
        } else if committed.has_changed_table {
            self.is_announced = false;
        }
        if committed.bytes_sent > state.plan.window_bytes / 4 {
            state.relays[self.relay as usize].cannot_confirm.get_or_insert(end_lsn);
        }
        true
    }

    fn block(&mut self, state: &WorldState, xid: u32, most_rows: usize, now: i64, out: &mut Vec<u8>) {
        let index = (xid % ABORTED_XIDS) as usize - 1;
        let mut send = |data: &[u8]| put(out, now, state.first_change(index), data);
        let is_first = !self.open.contains_key(&xid);
        let hazard = self.plan.transaction(xid).flatten().filter(|_| is_first);
        send(&encode::stream_start(xid, is_first));
        let mut open = self.open.remove(&xid).unwrap_or_default();
        let rows = state.log.transactions[index].rows.clone().skip(open.rows_sent).take(most_rows);
        if open.announced.is_none() && (rows.len() > 0 || xid > ABORTED_XIDS || hazard.is_some()) {
            // The transaction may have added a column that no other transaction sees yet.
            open.has_changed_table |= self.rng.percent(30);
            let added_columns = self.added_columns + usize::from(open.has_changed_table);
            send(&in_block(xid, encode::relation(&table(added_columns))));
            self.invalidate_other_than(added_columns);
            open.announced = Some(added_columns);
        }
        let added_columns = open.announced.unwrap_or_default();
        let rolled_back = insert([ROLLED_BACK_ID, ROLLED_BACK_ID, "t0", "k0", "e", "x"].map(Cell::from), added_columns);
        if xid > ABORTED_XIDS {
            send(&in_block(xid, rolled_back.clone()));
        } else {
            for row in rows {
                let written_by = if row % 3 == 0 { RELEASED_XIDS + xid } else { xid };
                open.rows_sent += 1;
                for change in changes(state, row, added_columns) {
                    let change = in_block(written_by, change);
                    open.bytes_sent += change.len();
                    send(&change);
                }
                if row % 4 == 2 {
                    for change in spoiling_update(state, row, added_columns) {
                        send(&in_block(SUBTRANSACTION_XIDS + xid, change));
                    }
                }
            }
        }
        match hazard {
            Some(RolledBackChangeKind::SubtransactionRow) => send(&in_block(SUBTRANSACTION_XIDS + xid, rolled_back)),
            Some(RolledBackChangeKind::LogicalMessage) => {
                let content = serde_json::json!({
                    "message_id": ROLLED_BACK_ID, "aggregate_type": "t0", "aggregate_id": "k0", "payload": 1
                });
                send(&in_block(xid, encode::logical(true, 0, PREFIX, content.to_string().as_bytes())));
            }
            Some(RolledBackChangeKind::UnconvertibleRow) => {
                self.has_failed = true;
                return out.extend(message(b'E', b"SERROR\0VERROR\0C22P05\0Mcharacter has no equivalent\0\0"));
            }
            None => {}
        }
        send(&encode::stream_stop());
        if self.rng.percent(30) {
            send(&encode::stream_abort(xid, SUBTRANSACTION_XIDS + xid));
            open.announced = None;
        }
        self.open.insert(xid, open);
    }
}

impl WorldState {
    /// Returns the position of the first change of the transaction at `index`.
    fn first_change(&self, index: usize) -> Lsn {
        let earlier = index.checked_sub(OVERLAP).map(|index| &self.log.transactions[index]);
        earlier.map_or(BEGINNING, |earlier| Lsn(earlier.commit_lsn.0 - 1))
    }

    /// Returns the position from which the server must decode in order to send every unconfirmed transaction.
    pub fn restart_lsn(&self) -> Lsn {
        self.streaming.as_ref().map_or(BEGINNING, |_| self.first_change(self.log.from(self.postgres.confirmed)))
    }

    /// A relay may fall back only for a transaction that it cannot hold, and only once for each.
    pub fn check_fallback(&mut self, relay: u32, epoch: u64, cause: &FallbackCause) {
        use StreamingFallbackReason::{LogicalMessage, OverBudget};
        let xid = match cause {
            FallbackCause::Decode(DecodeError::Hold(OverBudget { xid, .. } | LogicalMessage { xid })) => *xid,
            FallbackCause::Decode(error) => {
                return self.violated(format!("relay {relay} cannot decode the stream: {error}"));
            }
            FallbackCause::Server(_)
            | FallbackCause::Savepoints(_)
            | FallbackCause::ChangedTables
            | FallbackCause::UncheckedTables(_) => return,
        };
        let earlier = &mut self.relays[relay as usize].fell_back_for;
        if earlier.contains(&(epoch, xid)) {
            return self.violated(format!("relay {relay} falls back a second time for transaction {xid}"));
        }
        earlier.push((epoch, xid));
    }
}
