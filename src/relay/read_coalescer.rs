//! Pauses between reads of the socket, so that rows gather: a wake-up costs both sides more than a row does. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::postgres::socket::SocketKind;

/// Timers round this up to 2 ms at most.
const SHORT_PAUSE: Duration = Duration::from_millis(1);
/// A smaller read has emptied the socket, because the stream always has this much room.
const LARGE_READ: usize = 16 * 1024;
/// Only after this many bytes does a pause interrupt a transaction.
const LARGE_TRANSACTION: usize = 64 * 1024;
/// What the server sends this long after its commit is a backlog, however slowly it arrives.
const BEHIND: Duration = Duration::from_millis(20);
/// Latency is already lost then, and larger batches help to catch up.
const BACKLOG_PAUSE: Duration = Duration::from_millis(5);

/// The last data frame that was decoded.
#[derive(Clone, Copy)]
pub(super) struct LastFrame {
    /// From its commit until the server sent it.
    pub(super) lag: Duration,
    pub(super) ends_transaction: bool,
}

/// Decides when the socket is read next.
pub(super) struct ReadCoalescer {
    socket: SocketKind,
    last_read: usize,
    /// Read since the last pause or the last end of a transaction.
    bytes: usize,
    pub(super) paused_until: Option<Instant>,
}

impl ReadCoalescer {
    pub(super) fn new(socket: SocketKind) -> ReadCoalescer {
        ReadCoalescer { socket, last_read: 0, bytes: 0, paused_until: None }
    }

    pub(super) fn on_read(&mut self, bytes: usize) {
        self.last_read = bytes;
        self.bytes += bytes;
    }

    /// Everything that was read is decoded.
    pub(super) fn on_decoded(&mut self, frame: LastFrame, now: Instant) {
        self.paused_until = self.pause(frame).map(|pause| now + pause);
        if self.paused_until.is_some() || frame.ends_transaction {
            self.bytes = 0;
        }
    }

    fn pause(&self, frame: LastFrame) -> Option<Duration> {
        let (emptied, large) = (self.last_read < LARGE_READ, self.bytes > LARGE_TRANSACTION);
        match self.socket {
            _ if !frame.ends_transaction && !large => None,
            _ if frame.lag <= BEHIND => (emptied && large).then_some(SHORT_PAUSE),
            SocketKind::Unix => None,
            SocketKind::Tcp => emptied.then_some(BACKLOG_PAUSE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRESH: LastFrame = LastFrame { lag: Duration::ZERO, ends_transaction: true };
    const LATE: LastFrame = LastFrame { lag: Duration::from_secs(60), ..FRESH };

    /// After reads that took a tenth of a second.
    fn pause_ms(socket: SocketKind, reads: &[usize], frame: LastFrame) -> Option<u128> {
        let start = Instant::now();
        let (mut coalescer, now) = (ReadCoalescer::new(socket), start + Duration::from_millis(100));
        reads.iter().for_each(|bytes| coalescer.on_read(*bytes));
        coalescer.on_decoded(frame, now);
        coalescer.paused_until.map(|until| (until - now).as_millis())
    }

    #[test]
    fn late_rows_gather_only_where_the_server_can_go_on_sending() {
        assert_eq!(pause_ms(SocketKind::Tcp, &[400], LATE), Some(5));
        assert_eq!(pause_ms(SocketKind::Tcp, &[20_000], LATE), None);
        assert_eq!(pause_ms(SocketKind::Unix, &[400], LATE), None);
    }

    #[test]
    fn only_a_large_transaction_is_interrupted() {
        let open = LastFrame { ends_transaction: false, ..FRESH };
        assert_eq!(pause_ms(SocketKind::Tcp, &[400], open), None);
        assert_eq!(pause_ms(SocketKind::Tcp, &[100_000, 400], open), Some(1));
    }
}
