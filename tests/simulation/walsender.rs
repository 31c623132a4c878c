//! Simulates the walsender. It streams transactions from the requested position and receives status updates until the
//! relay ends the stream or a fault breaks the connection.

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use walpost::database::catalog::TableFacts;
use walpost::pgoutput::parser::encode::{self, Cell};
use walpost::pgoutput::{Column, Relation};
use walpost::postgres::replication::protocol::{MESSAGE_BYTES_MAX, take_message};
use walpost::units::Lsn;

use std::sync::Arc;
use std::time::Duration;

use crate::log::{CommittedTransaction, RowId, RowKind};
use crate::streaming::OpenTransactionSender;
use crate::updates::changes;
use crate::world::{PostgresStatus, SharedWorld, WorldState};

pub const TABLE: u32 = 16_400;
/// The initial value of the server's clock. It is far from the real time, so the duration of a run has no effect.
const CLOCK_START_MICROS: i64 = 4_000_000_000_000_000;
const BACKLOG_MICROS: i64 = 10_000_000;
/// `wal_sender_timeout`. The server requests a reply after half of it.
const SENDER_TIMEOUT: Duration = Duration::from_secs(60);
const ASKS_AFTER: Duration = Duration::from_secs(30);
/// The longest permitted gap between status updates. A relay sends one each second, and a write may take five seconds.
const STATUS_WITHIN: Duration = Duration::from_secs(15);
/// The time for which the walsender waits for the relay to close the connection.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
/// The TCP user timeout. The relay detects a hung connection before the server does.
const NOTICED_AFTER: Duration = Duration::from_secs(20);

/// A handle with which the fault injector closes a replication connection or makes it hang.
#[derive(Default)]
pub struct WalsenderFaultHandle {
    pub cut: Notify,
    pub hang: Notify,
}

/// Starts streaming from the slot, which must be inactive. The start position is checked like a confirmation, because
/// earlier rows are never sent.
pub fn start(world: &SharedWorld, relay: u32, from: Lsn, streams: bool) -> DuplexStream {
    let mut state = world.lock();
    let begin = from.max(state.postgres.confirmed);
    state.note(|| format!("relay {relay}: streams from {begin}, asked for {from}"));
    state.check_confirmed(begin, "the start of a session");
    let (ours, theirs) = duplex(state.plan.pipe_bytes);
    let connection = state.postgres.connections;
    state.postgres.connections += 1;
    state.postgres.holder = Some(connection);
    let handle = Arc::new(WalsenderFaultHandle::default());
    let held = &mut state.relays[relay as usize];
    held.walsender = Some(handle.clone());
    held.sent_copy_done = false;
    held.cannot_confirm = None;
    // Some connections break after a random number of bytes.
    let cuts = state.plan.has(crate::plan::Fault::CutStream) && !state.faults_stopped && state.rng.percent(30);
    let bytes_until_cut = if cuts { state.rng.within(0..=6_000) } else { u64::MAX };
    let streamer =
        state.streaming.as_ref().filter(|_| streams).map(|plan| OpenTransactionSender::new(plan, relay, connection));
    drop(state);
    let sender = Walsender {
        world: world.clone(),
        relay,
        connection,
        bytes_until_cut,
        sent: begin,
        reply: Notify::new(),
        streamer,
    };
    tokio::spawn(sender.run(theirs, begin, handle));
    ours
}

/// The simulated Postgres walsender of one replication connection. It encodes the WAL as pgoutput messages.
struct Walsender {
    world: SharedWorld,
    relay: u32,
    connection: u64,
    /// The number of bytes that can be sent before the connection breaks.
    bytes_until_cut: u64,
    /// The position up to which the WAL has been sent.
    sent: Lsn,
    /// Signals that the relay has requested a reply.
    reply: Notify,
    /// This is `None` with protocol version 1.
    streamer: Option<OpenTransactionSender>,
}

/// Why a simulated walsender stopped: its connection was closed, timed out or hung.
enum WalsenderExit {
    Gone,
    TimedOut,
    Hung,
}

impl Walsender {
    async fn run(mut self, socket: DuplexStream, begin: Lsn, handle: Arc<WalsenderFaultHandle>) {
        let (mut reading, mut writing) = split(socket);
        let world = self.world.clone();
        let relay = self.relay;
        let mut server = world.server.subscribe();
        let timeline = world.lock().postgres.timeline;
        let reply = std::mem::take(&mut self.reply);
        let over = tokio::select! {
            biased;
            () = handle.cut.notified() => WalsenderExit::Gone,
            () = handle.hang.notified() => WalsenderExit::Hung,
            _ = server.wait_for(|server| *server == PostgresStatus::Down) => {
                // A primary whose host has failed closes no connection.
                let mut state = world.lock();
                let is_silent = state.postgres.timeline != timeline && state.rng.percent(30);
                if is_silent { WalsenderExit::Hung } else { WalsenderExit::Gone }
            }
            over = take_status(&world, relay, &mut reading, &reply) => over,
            () = self.send(&mut writing, begin, &reply) => WalsenderExit::Gone,
        };
        let end = match over {
            WalsenderExit::Gone => "ends",
            WalsenderExit::TimedOut => "exceeds wal_sender_timeout",
            WalsenderExit::Hung => "hangs",
        };
        world.lock().note(|| format!("relay {relay}: connection {} {end}", self.connection));
        if let WalsenderExit::Hung = over {
            world.pass(NOTICED_AFTER).await;
            drop((reading, writing));
            world.pass(SENDER_TIMEOUT - NOTICED_AFTER).await;
        } else {
            drop((reading, writing));
            let pause = world.lock().rng.delay(0..=400);
            world.pass(pause).await;
        }
        let mut state = world.lock();
        if state.postgres.holder == Some(self.connection) {
            state.postgres.holder = None;
        }
    }

    async fn send(&mut self, socket: &mut WriteHalf<DuplexStream>, begin: Lsn, reply: &Notify) {
        let world = self.world.clone();
        let mut next = world.lock().log.from(begin);
        let mut relation_sent = false;
        let mut fingerprint = world.lock().postgres.fingerprint;
        let mut asks_at = Instant::now() + ASKS_AFTER;
        let mut server = world.server.subscribe();
        loop {
            let grown = world.log_grown.notified();
            let out = {
                let mut state = world.lock();
                if fingerprint != state.postgres.fingerprint {
                    fingerprint = state.postgres.fingerprint;
                    relation_sent = false;
                }
                if state.relays[self.relay as usize].sent_copy_done {
                    self.bytes_until_cut = u64::MAX;
                    Some(([message(b'c', b""), message(b'C', b"COPY 0\0"), message(b'Z', b"I")].concat(), CLOSE_WAIT))
                } else if *server.borrow_and_update() == PostgresStatus::Stopping {
                    Some(self.shutdown_message(&mut state))
                } else {
                    self.next(&mut state, &mut next, &mut relation_sent)
                }
            };
            if let Some((bytes, pause)) = out {
                if !self.write(socket, &bytes).await {
                    return;
                }
                if !pause.is_zero() {
                    world.pass(pause).await;
                }
                continue;
            }
            let asked = tokio::select! {
                biased;
                () = reply.notified() => false,
                () = grown => continue,
                _ = server.changed() => continue,
                () = tokio::time::sleep_until(asks_at) => true,
            };
            asks_at = Instant::now() + ASKS_AFTER;
            let keepalive = self.keepalive(&mut world.lock(), asked);
            if !self.write(socket, &keepalive).await {
                return;
            }
        }
    }

    /// Returns the encoded messages of the next transaction and the delay that follows them, or `None` if there is
    /// nothing to send.
    fn next(
        &mut self,
        state: &mut WorldState,
        next: &mut usize,
        relation_sent: &mut bool,
    ) -> Option<(Vec<u8>, Duration)> {
        let mut out = Vec::new();
        let Some(transaction) = state.log.transactions.get(*next) else {
            let grown = self.sent < state.log.end;
            self.sent = self.sent.max(state.log.end);
            // After decoding WAL without outbox rows, the server sometimes sends an unsolicited keepalive.
            let says = grown && state.rng.percent(30);
            return says.then(|| (self.keepalive(state, false), Duration::ZERO));
        };
        let CommittedTransaction { commit_lsn, end_lsn, rows, .. } = transaction.clone();
        let now = clock_micros(state);
        if self.streamer.as_mut().is_some_and(|streamer| streamer.send_block(state, *next, now, &mut out)) {
            // This position can be confirmed while the streamed transaction is still open.
            if state.rng.percent(30) {
                out.extend(self.keepalive(state, false));
            }
            return Some((out, state.rng.delay(0..=600)));
        }
        if self.streamer.as_ref().is_some_and(OpenTransactionSender::has_failed) {
            return None;
        }
        let index = *next;
        *next += 1;
        let xid = *next as u32;
        // Every eighth transaction is recent, so the backlog ends and begins again.
        let committed = if state.backlog && !xid.is_multiple_of(8) { now - BACKLOG_MICROS } else { now };
        let committed = *state.log.transactions[index].commit_micros.get_or_insert(committed);
        if self.streamer.as_mut().is_some_and(|streamer| streamer.send_commit(state, index, now, committed, &mut out)) {
            return Some(self.transaction_sent(state, end_lsn, out));
        }
        put(&mut out, now, commit_lsn, &encode::begin(commit_lsn.0, committed, xid));
        for row in rows {
            let at = Lsn(commit_lsn.0 - 1);
            let (is_due, added_columns) = match &mut self.streamer {
                Some(streamer) => streamer.definition(),
                None => (!std::mem::replace(relation_sent, true) || state.rng.percent(3), 0),
            };
            if is_due {
                put(&mut out, now, at, &encode::relation(&table(added_columns)));
            }
            if state.rng.percent(5) {
                // A keepalive can also arrive within a transaction, where it repeats the previous position.
                let keepalive = self.keepalive(state, false);
                out.extend(keepalive);
            }
            for change in changes(state, row, added_columns) {
                put(&mut out, now, at, &change);
            }
        }
        put(&mut out, now, end_lsn, &encode::commit(commit_lsn.0, end_lsn.0, committed));
        Some(self.transaction_sent(state, end_lsn, out))
    }

    fn transaction_sent(&mut self, state: &mut WorldState, end_lsn: Lsn, out: Vec<u8>) -> (Vec<u8>, Duration) {
        self.sent = end_lsn;
        state.postgres.highest_sent = state.postgres.highest_sent.max(end_lsn);
        (out, state.rng.delay(0..=60))
    }

    fn keepalive(&self, state: &mut WorldState, reply_requested: bool) -> Vec<u8> {
        state.postgres.highest_sent = state.postgres.highest_sent.max(self.sent);
        let mut body = vec![b'k'];
        body.extend(self.sent.0.to_be_bytes());
        body.extend(clock_micros(state).to_be_bytes());
        body.push(reply_requested.into());
        message(b'd', &body)
    }

    /// Returns what the server sends while it shuts down: a FATAL error, or one of a rapid series of keepalives.
    fn shutdown_message(&mut self, state: &mut WorldState) -> (Vec<u8>, Duration) {
        if state.rng.percent(50) {
            let words = b"SFATAL\0VFATAL\0C57P01\0Mterminating connection due to administrator command\0\0";
            self.bytes_until_cut = 0;
            return (message(b'E', words), Duration::ZERO);
        }
        (self.keepalive(state, true), Duration::from_millis(1))
    }

    /// Writes to the connection. Returns false if either end has closed it.
    async fn write(&mut self, socket: &mut WriteHalf<DuplexStream>, bytes: &[u8]) -> bool {
        let is_fatal_error = self.bytes_until_cut == 0 && bytes.first() == Some(&b'E');
        let count = if is_fatal_error { bytes.len() } else { self.bytes_until_cut.min(bytes.len() as u64) as usize };
        self.bytes_until_cut = self.bytes_until_cut.saturating_sub(count as u64);
        socket.write_all(&bytes[..count]).await.is_ok() && count == bytes.len() && !is_fatal_error
    }
}

/// Receives status updates until the relay ends the stream.
async fn take_status(
    world: &SharedWorld,
    relay: u32,
    socket: &mut ReadHalf<DuplexStream>,
    reply: &Notify,
) -> WalsenderExit {
    let mut buffer = BytesMut::new();
    let mut heard_at = Instant::now();
    loop {
        match timeout_at(heard_at + SENDER_TIMEOUT, socket.read_buf(&mut buffer)).await {
            Ok(Ok(count)) if count > 0 => {}
            Ok(_) => return WalsenderExit::Gone,
            Err(_) => return WalsenderExit::TimedOut,
        }
        while let Ok(Some(message)) = take_message(&mut buffer, MESSAGE_BYTES_MAX) {
            let mut body = message.body;
            match message.tag {
                b'd' if body.len() == 34 => {
                    body.advance(1);
                    let write = Lsn(body.get_u64());
                    let flush = Lsn(body.get_u64());
                    let mut state = world.lock();
                    if heard_at.elapsed() > STATUS_WITHIN && !state.relays[relay as usize].was_frozen {
                        state.violated(format!("relay {relay} sent no status update for {:?}", heard_at.elapsed()));
                    }
                    heard_at = Instant::now();
                    if state.relays[relay as usize].cannot_confirm.is_some_and(|end| flush >= end) {
                        state.violated(format!("relay {relay} has held a transaction that exceeds its budget"));
                    }
                    state.status(write, flush);
                    body.advance(16);
                    if body.get_u8() != 0 {
                        reply.notify_one();
                    }
                }
                b'c' => {
                    world.lock().relays[relay as usize].sent_copy_done = true;
                    reply.notify_one();
                }
                _ => return WalsenderExit::Gone,
            }
        }
    }
}

pub fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![tag];
    bytes.extend((body.len() as u32 + 4).to_be_bytes());
    bytes.extend(body);
    bytes
}

fn clock_micros(state: &WorldState) -> i64 {
    CLOCK_START_MICROS + state.began.elapsed().as_micros() as i64
}

pub fn put(out: &mut Vec<u8>, sent_micros: i64, position: Lsn, data: &[u8]) {
    let mut body = vec![b'w'];
    body.extend(position.0.to_be_bytes());
    body.extend(position.0.to_be_bytes());
    body.extend(sent_micros.to_be_bytes());
    body.extend(data);
    out.extend(message(b'd', &body));
}

/// Describes the outbox after migrations that have added this many columns.
pub fn table(added_columns: usize) -> Relation {
    let names = ["id", "message_id", "aggregate_type", "aggregate_id", "event_type", "payload"];
    let names = names.map(str::to_owned).into_iter().chain((0..added_columns).map(|number| format!("added{number}")));
    let columns = names.map(|name| Column { key: name == "id", name, type_oid: 25 });
    Relation { oid: TABLE, schema: "public".to_owned(), name: "outbox_messages".to_owned(), columns: columns.collect() }
}

pub fn outbox_table() -> TableFacts {
    let Relation { oid, schema, name, .. } = table(0);
    TableFacts { oid, schema, name, ..TableFacts::default() }
}

pub fn cells(state: &WorldState, id: RowId) -> [Cell; 6] {
    let row = &state.log.rows[id];
    let text = |text: String| Cell::Text(text.into_bytes());
    [
        text(id.to_string()),
        text(id.to_string()),
        text(format!("t{}", row.topic)),
        if row.kind == RowKind::NoKey { Cell::Null } else { text(format!("k{}", row.key)) },
        Cell::from("happened"),
        if row.kind == RowKind::Unwanted { Cell::Null } else { Cell::Text(vec![b'x'; row.bytes]) },
    ]
}

pub fn insert(cells: [Cell; 6], added_columns: usize) -> Vec<u8> {
    let cells: Vec<Cell> = cells.into_iter().chain(std::iter::repeat_n(Cell::Null, added_columns)).collect();
    encode::insert(TABLE, &cells)
}
