//! Pauses between reads of the socket, so that each read returns more rows. A wake-up costs both sides more than a row
//! does. For the same reason, frequent keepalives are read together. This module performs no I/O.

use std::time::Duration;

use tokio::time::Instant;

use crate::postgres::socket::SocketKind;

/// The pause within a large transaction that is not part of a backlog. The timer rounds it up to at most 2 ms.
const SHORT_PAUSE: Duration = Duration::from_millis(1);
/// A read of fewer bytes than this has emptied the socket, unless it completed a frame that is larger than the stream's
/// buffer.
const LARGE_READ: usize = 16 * 1024;
/// The number of bytes that must be read before a pause may interrupt a transaction.
const LARGE_TRANSACTION: usize = 64 * 1024;
/// The lag above which the stream counts as a backlog, regardless of the rate at which frames arrive.
const BEHIND: Duration = Duration::from_millis(20);
/// The pause during a backlog. The rows are late anyway, and larger batches help the relay to catch up.
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);
/// The longest pause on a loopback connection. The pause grows with the lag, so that the receive buffer is full for
/// most of it. [`crate::postgres::socket`] explains why that reduces the server's work.
const LOOPBACK_PAUSE_MAX: Duration = Duration::from_millis(40);
/// The most data that may accumulate during a pause on loopback. It must fit into the server's send buffer, because the
/// walsender would otherwise block.
const LOOPBACK_BYTES_MAX: f64 = 1.5e6;
/// The approximate period over which the data rate of the stream is averaged.
const RATE_PERIOD: Duration = Duration::from_millis(400);
/// The longest time for which delivery reports are deferred in the expectation that the next row will wake the loop.
const REPORTS_WITHIN: Duration = Duration::from_millis(10);
/// The longest time for which a keepalive stays unread. The server sends one after each transaction, even if it has no
/// event. Keepalives that are further apart than this are read at once, because the timer would only add a wake-up.
const KEEPALIVES_WITHIN: Duration = Duration::from_millis(50);

/// The last data frame that was decoded.
#[derive(Clone, Copy)]
pub struct LastFrame {
    /// The time from the transaction's commit until the server sent the frame.
    pub lag: Duration,
    /// The time since the server sent the frame.
    pub age: Duration,
    pub ends_transaction: bool,
}

/// Decides when the socket is read next.
pub struct ReadCoalescer {
    socket: SocketKind,
    last_read: usize,
    /// The bytes that were read since the last pause or the last end of a transaction.
    bytes: usize,
    /// The start of the period over which the data rate is measured, and the number of bytes read since then.
    rate: (Instant, usize),
    pub paused_until: Option<Instant>,
    /// The time until which a loop that is only waiting for rows need not wake up for delivery reports.
    pub reports_wait_until: Option<Instant>,
    keepalive_read_at: Option<Instant>,
    /// The time until which a loop that is between transactions need not wake up for a keepalive.
    pub keepalives_wait_until: Option<Instant>,
}

impl ReadCoalescer {
    pub fn new(socket: SocketKind, now: Instant) -> ReadCoalescer {
        ReadCoalescer {
            socket,
            last_read: 0,
            bytes: 0,
            rate: (now, 0),
            paused_until: None,
            reports_wait_until: None,
            keepalive_read_at: None,
            keepalives_wait_until: None,
        }
    }

    pub fn on_read(&mut self, bytes: usize) {
        self.last_read = bytes;
        self.bytes += bytes;
        self.rate.1 += bytes;
    }

    pub fn expire(&mut self, now: Instant) {
        self.paused_until.take_if(|until| now >= *until);
        self.reports_wait_until.take_if(|until| now >= *until);
        self.keepalives_wait_until.take_if(|until| now >= *until);
    }

    /// Decides whether the next keepalives may wait. A server that requests a reply may be shutting down.
    pub fn on_keepalive(&mut self, reply_requested: bool, now: Instant) {
        let previous = self.keepalive_read_at.replace(now);
        let are_frequent = previous.is_some_and(|previous| now - previous < KEEPALIVES_WITHIN);
        let may_wait = are_frequent && !reply_requested && self.socket != SocketKind::Unix;
        self.keepalives_wait_until = may_wait.then(|| now + KEEPALIVES_WITHIN);
    }

    /// Decides on a pause after all buffered frames were decoded.
    pub fn on_decoded(&mut self, frame: LastFrame, now: Instant) {
        while let (since, bytes) = self.rate
            && now - since > RATE_PERIOD
        {
            self.rate = (since + (now - since) / 2, bytes / 2);
        }
        self.paused_until = self.pause(frame, now).map(|pause| now + pause);
        self.reports_wait_until.get_or_insert(now + REPORTS_WITHIN);
        if self.paused_until.is_some() || frame.ends_transaction {
            self.bytes = 0;
        }
    }

    fn pause(&self, frame: LastFrame, now: Instant) -> Option<Duration> {
        let emptied = self.last_read < LARGE_READ;
        let large = self.bytes > LARGE_TRANSACTION;
        match self.socket {
            _ if !frame.ends_transaction && !large => None,
            _ if frame.lag <= BEHIND => (emptied && large).then_some(SHORT_PAUSE),
            SocketKind::Unix => None,
            SocketKind::Tcp => emptied.then_some(BACKLOG_PAUSE),
            SocketKind::Loopback => {
                let (since, bytes) = self.rate;
                let until_full = (now - since).mul_f64(LOOPBACK_BYTES_MAX / bytes.max(1) as f64);
                let pause = (frame.lag / 8).clamp(BACKLOG_PAUSE, LOOPBACK_PAUSE_MAX).min(until_full);
                // Our socket may be empty while the server's is not. Only a recent frame shows that both are.
                (frame.age < pause / 4).then(|| pause - frame.age)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRESH: LastFrame = LastFrame { lag: Duration::ZERO, age: Duration::ZERO, ends_transaction: true };
    const LATE: LastFrame = LastFrame { lag: Duration::from_secs(60), ..FRESH };

    /// Returns the pause in milliseconds that follows `reads`, which take 100 ms in total.
    fn pause_ms(socket: SocketKind, reads: &[usize], frame: LastFrame) -> Option<u128> {
        let start = Instant::now();
        let mut coalescer = ReadCoalescer::new(socket, start);
        let now = start + Duration::from_millis(100);
        reads.iter().for_each(|bytes| coalescer.on_read(*bytes));
        coalescer.on_decoded(frame, now);
        coalescer.paused_until.map(|until| (until - now).as_millis())
    }

    #[test]
    fn late_rows_are_coalesced_only_if_the_server_can_keep_sending() {
        assert_eq!(pause_ms(SocketKind::Tcp, &[400], LATE), Some(5));
        assert_eq!(pause_ms(SocketKind::Tcp, &[20_000], LATE), None);
        assert_eq!(pause_ms(SocketKind::Unix, &[400], LATE), None);
    }

    #[test]
    fn a_pause_on_loopback_follows_the_lag_and_never_fills_the_servers_buffer() {
        let pause = |bytes, frame| pause_ms(SocketKind::Loopback, &[bytes], frame);
        assert_eq!(pause(400, LATE), Some(40));
        assert_eq!(pause(400, LastFrame { lag: Duration::from_millis(80), ..LATE }), Some(10));
        assert_eq!(pause(24_000_000, LATE), Some(6));
        assert_eq!(pause(400, LastFrame { age: Duration::from_millis(4), ..LATE }), Some(36));
        assert_eq!(pause(400, LastFrame { age: Duration::from_millis(30), ..LATE }), None);
    }

    #[test]
    fn steady_commits_are_never_paused_and_do_not_extend_the_wait_of_reports() {
        let start = Instant::now();
        let mut coalescer = ReadCoalescer::new(SocketKind::Loopback, start);
        let at = |millis| start + Duration::from_millis(millis);
        for millis in 0..1_000 {
            coalescer.expire(at(millis));
            coalescer.on_read(400);
            coalescer.on_decoded(FRESH, at(millis));
            assert_eq!((coalescer.paused_until, coalescer.reports_wait_until), (None, Some(at(millis / 10 * 10 + 10))));
        }
        coalescer.expire(at(1_000));
        assert_eq!(coalescer.reports_wait_until, None);
    }

    #[test]
    fn only_frequent_keepalives_wait_and_not_after_a_request_for_a_reply() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut coalescer = ReadCoalescer::new(SocketKind::Tcp, start);
        for (millis, reply_requested, until) in
            [(0, false, None), (50, false, None), (51, false, Some(101)), (52, true, None), (60, false, Some(110))]
        {
            coalescer.on_keepalive(reply_requested, at(millis));
            assert_eq!(coalescer.keepalives_wait_until, until.map(at), "at {millis} ms");
        }
        coalescer.expire(at(110));
        assert_eq!(coalescer.keepalives_wait_until, None);
    }

    #[test]
    fn only_a_large_transaction_is_interrupted() {
        let open = LastFrame { ends_transaction: false, ..FRESH };
        assert_eq!(pause_ms(SocketKind::Tcp, &[400], open), None);
        assert_eq!(pause_ms(SocketKind::Tcp, &[100_000, 400], open), Some(1));
    }
}
