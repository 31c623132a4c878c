//! The way in: frames off the stream, as long as the window has room, and what they tell beside the rows.

use super::*;
use crate::pgoutput::Ignored;

/// Frames handled before the loop looks at its other duties.
const FRAMES_A_TURN: usize = 512;
/// While there is a backlog, what comes within this time is read at once: each read wakes the walsender.
const GULP: Duration = Duration::from_millis(2);
/// So many bytes in one read need no pause before the next one: the walsender is ahead.
const GULP_BYTES: usize = 64 * 1024;
/// So many bytes within [`BACKLOG_WITHIN`] are a backlog.
const BACKLOG_BYTES: usize = 64 * 1024;
const BACKLOG_WITHIN: Duration = Duration::from_millis(5);
/// And so is what the server sends so long after it was committed, however slowly it comes: a server that has little time for
/// us would lose the rest of it to our reads.
const BEHIND: Duration = Duration::from_millis(20);
/// Then latency is lost already, and larger batches are the way out.
const LATE_GULP: Duration = Duration::from_millis(5);
/// A control connection that is away must not hold the rows up for longer.
const SURE_WITHIN: Duration = Duration::from_secs(5);
/// So many reply-requested keepalives within so long, without a row between them, come only from a server that shuts down.
/// An idle one has little to ask, because it hears from us every second.
const DRAINING_KEEPALIVES: u32 = 50;
const DRAINING_WITHIN: Duration = Duration::from_secs(15);

impl<S: Wire> Session<'_, S> {
    /// Whether a row may be read now.
    pub(super) fn reading_is_open(&self, now: Instant) -> bool {
        let stopping = self.draining_until.is_some() && self.may_stop_here();
        !stopping
            && self.pending.is_none()
            && !self.is_at_end()
            && self.stop.is_none()
            // What is parked is published between transactions: in the middle of one, reading on is the way there.
            && (self.transaction.is_some() || !self.parking.comes_first())
            && self.quiet_until.is_none_or(|at| now >= at)
            && self.unsure_until.is_none_or(|at| now >= at)
            && self.window_is_open()
    }

    /// Whether nothing that was delivered would come again to a relay that goes on from here, once all that was read is
    /// confirmed: not in the middle of a transaction, nor before what was delivered in a session that was cut, nor before
    /// what was parked can be confirmed.
    pub(super) fn may_stop_here(&self) -> bool {
        self.parking.is_passed(self.stream.received())
            && (self.transaction.is_none() || injected_bug!(StopsInATransaction))
            && (!self.remembered.awaits(self.read_to) || injected_bug!(StopsBeforeWhatItRemembers))
    }

    /// Whether one more record may be out.
    pub(super) fn window_is_open(&self) -> bool {
        let window = self.lent.config.window;
        (self.tracker.window_messages() < window.messages || injected_bug!(ReadsWithoutBound))
            && self.tracker.window_bytes() < window.bytes
    }

    /// Whether the loop is to read what comes next, as soon as it comes. Where it is not, rows that come do not wake it either.
    pub(super) fn listens(&mut self, pumped: &ReadOutcome) -> bool {
        let reads = *pumped == ReadOutcome::Empty && self.gulp.until.is_none();
        self.stream.listen(reads);
        reads
    }

    /// All was read that is to be.
    fn is_at_end(&self) -> bool {
        self.transaction.is_none() && self.ends_before.is_some_and(|end| self.read_to >= end)
    }

    /// What the loop does while it selects.
    pub(super) fn doing(&self, pumped: &ReadOutcome) -> Activity {
        match pumped {
            ReadOutcome::More => Activity::Work,
            ReadOutcome::Empty => Activity::WaitingForPostgres,
            ReadOutcome::Closed if self.pending.is_some() || !self.window_is_open() => Activity::WaitingForKafka,
            ReadOutcome::Closed => Activity::Paused,
        }
    }

    /// Takes frames from the stream's buffer, as long as reading is open.
    pub(super) fn pump(&mut self, now: Instant) -> Result<ReadOutcome, Failure> {
        self.gulp.until = self.gulp.until.filter(|at| now < *at);
        self.quiet_until = self.quiet_until.filter(|at| now < *at);
        self.unsure_until = self.unsure_until.filter(|at| now < *at);
        for _ in 0..FRAMES_A_TURN {
            if !self.reading_is_open(now) {
                return Ok(ReadOutcome::Closed);
            }
            match self.stream.next()? {
                None => {
                    self.gulp.pumped(self.commit_time, now);
                    return Ok(ReadOutcome::Empty);
                }
                Some(Frame::XLogData { data, sent, .. }) => {
                    self.server_clock.heard(sent, now);
                    self.gulp.sent = Some(sent);
                    self.insistence = ShutdownDetector::default();
                    let event = self.decoder.decode(data)?;
                    if self.decoder.take_announced() {
                        // Rows may be missing before those that follow: then these must not come first.
                        self.unsure_until = Some(now + SURE_WITHIN);
                        self.control.order(Order::Look);
                    }
                    if let Some(event) = event {
                        self.on_event(event, now);
                    }
                }
                Some(Frame::PrimaryKeepalive { wal_end, sent, reply_requested }) => {
                    if self.transaction.is_none() {
                        self.read_to = self.read_to.max(wal_end);
                    }
                    self.server_clock.heard(sent, now);
                    self.tracker.keepalive(wal_end);
                    if reply_requested {
                        self.insistence.reply_requested(now);
                    }
                }
            }
        }
        Ok(ReadOutcome::More)
    }

    fn on_event(&mut self, event: SourceEvent, now: Instant) {
        match event {
            // In the order of commits, so everything before it has come.
            SourceEvent::Begin { final_lsn, .. } if self.ends_before.is_some_and(|end| final_lsn >= end) => {
                let end = self.ends_before.unwrap_or(final_lsn);
                self.read_to = self.read_to.max(end);
                self.tracker.keepalive(end);
            }
            SourceEvent::Begin { final_lsn, commit_time, .. } => {
                self.tracker.begin(final_lsn, commit_time);
                self.commit_time = Some(commit_time);
                self.transaction = Some(Transaction { commit_lsn: final_lsn, ordinal: 0 });
            }
            SourceEvent::Row(row) => self.on_row(&row, now),
            SourceEvent::Commit { end_lsn, .. } => {
                self.transaction = None;
                self.read_to = self.read_to.max(end_lsn);
                self.tracker.commit(end_lsn);
            }
            SourceEvent::Keepalive { wal_end, .. } => self.tracker.keepalive(wal_end),
            SourceEvent::Ignored(kind) => {
                self.lent.telemetry.metrics.ignored(kind.as_str());
                if kind == Ignored::UnsafeMessage && !std::mem::replace(&mut self.unsafe_message_said, true) {
                    tracing::warn!(
                        "a logical message was not published because it is not transactional: it may come from a transaction that \
                         rolled back; write pg_logical_emit_message(true, ...)"
                    );
                }
            }
        }
    }
}

/// What stopped the reading of frames.
#[derive(PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// The buffer has no whole frame: the socket must be read.
    Empty,
    /// Reading is closed for now.
    Closed,
    /// More frames are waiting; the other duties come first.
    More,
}

/// Whether rows come so fast that it pays to let them gather.
pub(super) struct ReadCoalescer {
    since: Instant,
    bytes: usize,
    /// The last read brought little, and what it brought has not been looked at.
    small: bool,
    /// When the server sent the last frame, by its clock.
    sent: Option<SystemTime>,
    pub(super) until: Option<Instant>,
}

impl ReadCoalescer {
    pub(super) fn new(now: Instant) -> ReadCoalescer {
        ReadCoalescer { since: now, bytes: 0, small: false, sent: None, until: None }
    }

    /// So many bytes came with one read.
    pub(super) fn read(&mut self, bytes: usize, now: Instant) {
        if now.saturating_duration_since(self.since) > BACKLOG_WITHIN {
            self.since = now;
            self.bytes = 0;
        }
        self.bytes += bytes;
        self.small = bytes < GULP_BYTES;
        if self.bytes > BACKLOG_BYTES && bytes < GULP_BYTES {
            self.until = Some(now + GULP);
            self.bytes = 0;
            self.since = now;
        }
    }

    /// Everything that was read is decoded; the last transaction was committed at `commit_time`.
    fn pumped(&mut self, commit_time: Option<SystemTime>, now: Instant) {
        let small = std::mem::take(&mut self.small);
        let age = self.sent.zip(commit_time).and_then(|(sent, committed)| sent.duration_since(committed).ok());
        if small && age.is_some_and(|age| age > BEHIND) {
            self.until = Some(now + LATE_GULP);
        }
    }
}

/// How urgently the server asks for replies: one that shuts down waits for us to have confirmed all, and asks without a pause.
#[derive(Default)]
pub(super) struct ShutdownDetector {
    /// Keepalives that asked for a reply without a row between them, and when the first of them came.
    asked: Option<(Instant, u32)>,
}

impl ShutdownDetector {
    fn reply_requested(&mut self, now: Instant) {
        let recent = self.asked.filter(|(since, _)| now.saturating_duration_since(*since) < DRAINING_WITHIN);
        let (since, count) = recent.unwrap_or((now, 0));
        self.asked = Some((since, count + 1));
    }

    pub(super) fn is_of_a_shutdown(&self) -> bool {
        self.asked.is_some_and(|(_, count)| count > DRAINING_KEEPALIVES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_are_late_are_let_gather_however_slowly_they_come() {
        let now = Instant::now();
        let committed = SystemTime::UNIX_EPOCH;
        let pauses = |bytes: usize, late: Duration| {
            let mut gulp = ReadCoalescer::new(now);
            gulp.read(bytes, now);
            gulp.sent = Some(committed + late);
            gulp.pumped(Some(committed), now);
            gulp.until.is_some()
        };
        assert!(pauses(400, BEHIND * 2));
        assert!(!pauses(400, BEHIND / 2) && !pauses(GULP_BYTES, BEHIND * 2));
        // Nothing was read since: an idle stream is read at once.
        let mut gulp = ReadCoalescer { sent: Some(committed + BEHIND * 2), ..ReadCoalescer::new(now) };
        gulp.pumped(Some(committed), now);
        assert_eq!(gulp.until, None);
    }

    #[test]
    fn only_a_server_that_asks_without_a_pause_is_shutting_down() {
        let (mut patient, mut urgent) = (ShutdownDetector::default(), ShutdownDetector::default());
        let mut now = Instant::now();
        for _ in 0..=DRAINING_KEEPALIVES {
            assert!(!urgent.is_of_a_shutdown());
            urgent.reply_requested(now);
        }
        assert!(urgent.is_of_a_shutdown());
        for _ in 0..10_000 {
            now += Duration::from_secs(1);
            patient.reply_requested(now);
            assert!(!patient.is_of_a_shutdown());
        }
    }
}
