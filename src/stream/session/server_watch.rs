//! Detects a silent server, clock skew and a server shutdown. A server that does not respond is hung, and one that
//! responds but withholds WAL is waiting for a standby. Neither must be mistaken for an idle stream.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::database::catalog::provider::Provider;
use crate::database::catalog::slot::SlotFacts;
use crate::database::catalog::synchronous::SynchronousStandbys;
use crate::stream::session::condition::ServerStall;
use crate::stream::session::read_coalescer::LastFrame;
use crate::units::Lsn;

/// The name of the connection in `pg_stat_replication`.
pub(crate) const APPLICATION_NAME: &str = "walpost";
/// The time within which the server must respond. While it decodes a large transaction on other tables, a response
/// takes half of `wal_sender_timeout`, which is 30 s by default.
const ANSWERS_WITHIN: Duration = Duration::from_secs(40);
/// The time after which a wait for a standby is reported. A connected standby confirms much sooner.
const STANDBY_WITHIN: Duration = Duration::from_secs(10);
/// The wait event that `pg_stat_activity` shows during a wait for `synchronized_standby_slots`.
const STANDBY_WAIT: &str = "WaitForStandbyConfirmation";
/// The server is shutting down if it requests this many replies within [`SHUTDOWN_WITHIN`] without sending a row,
/// because it then waits for everything to be confirmed. An idle server rarely requests a reply, since it receives a
/// status update every second.
const SHUTDOWN_KEEPALIVES: u32 = 50;
const SHUTDOWN_WITHIN: Duration = Duration::from_secs(15);
/// The time to wait for the error message of a walsender that has exited. On a working connection, the message arrives
/// much sooner.
const LAST_WORDS_WITHIN: Duration = Duration::from_secs(4);
/// A server clock that was set back is accepted after twice this time.
const CLOCK_PERIOD: Duration = Duration::from_secs(10);

/// Infers the condition of the server from the frames of one session and from the polls of its slot.
#[derive(Default)]
pub(super) struct ServerWatch {
    pub(super) clock: ServerClock,
    /// The commit time of the newest transaction that was read.
    pub(super) commit_time: Option<SystemTime>,
    data_sent_at: Option<SystemTime>,
    unanswered_since: Option<Instant>,
    /// The time since which every poll has found the walsender waiting for a standby, and the position received at that
    /// time.
    standby_wait: Option<(Instant, Lsn)>,
    /// The process that served the slot at the first poll of this session.
    walsender: Option<i32>,
    /// The time since which the polls have found the slot without that process, and no data has arrived.
    walsender_gone_since: Option<Instant>,
    standbys: SynchronousStandbys,
    pub(super) counts_us_as_standby: bool,
    /// The arrival time of the first reply request since the last row, and the number of such requests.
    reply_requests: Option<(Instant, u32)>,
}

impl ServerWatch {
    pub(super) fn on_status_sent(&mut self, reply_requested: bool, now: Instant) {
        self.unanswered_since = reply_requested.then(|| self.unanswered_since.unwrap_or(now));
    }

    pub(super) fn on_read(&mut self) {
        self.unanswered_since = None;
        self.walsender_gone_since = None;
    }

    /// Records a data frame. Only a frame of a committed transaction shows how far the stream lags behind.
    pub(super) fn on_data(&mut self, sent: SystemTime, is_committed: bool, now: Instant) {
        self.clock.on_frame(sent, now);
        if is_committed {
            self.data_sent_at = Some(sent);
        }
        self.reply_requests = None;
    }

    pub(super) fn on_keepalive(&mut self, sent: SystemTime, reply_requested: bool, now: Instant) {
        self.clock.on_frame(sent, now);
        if reply_requested {
            let recent = self.reply_requests.filter(|(since, _)| now - *since < SHUTDOWN_WITHIN);
            let (since, count) = recent.unwrap_or((now, 0));
            self.reply_requests = Some((since, count + 1));
        }
    }

    pub(super) fn on_slot(&mut self, slot: Option<&SlotFacts>, received: Lsn, now: Instant) {
        let event = slot.and_then(|slot| slot.holder.as_ref()?.wait_event.as_deref());
        let since = self.standby_wait.filter(|(_, before)| *before == received);
        self.standby_wait = (event == Some(STANDBY_WAIT)).then(|| since.unwrap_or((now, received)));
        let pid = slot.and_then(|slot| slot.holder.as_ref()).map(|holder| holder.pid);
        self.walsender = self.walsender.or(pid);
        let is_gone = !slot.is_some_and(|slot| slot.active) || pid.is_some_and(|pid| Some(pid) != self.walsender);
        self.walsender_gone_since = is_gone.then(|| self.walsender_gone_since.unwrap_or(now));
    }

    /// Returns whether the walsender has exited although the connection is still open. A proxy that has lost its
    /// connection to the server still acknowledges all packets, so no TCP timeout would end the stream.
    pub(super) fn has_lost_walsender(&self, now: Instant) -> bool {
        self.walsender_gone_since.is_some_and(|since| now - since >= LAST_WORDS_WITHIN)
    }

    /// Stores the synchronous standbys. Returns true if the server must be told immediately that the relay is not a
    /// standby.
    pub(super) fn on_standbys(&mut self, standbys: SynchronousStandbys) -> bool {
        let counted = std::mem::replace(&mut self.counts_us_as_standby, standbys.count(APPLICATION_NAME));
        if self.counts_us_as_standby && standbys.names != self.standbys.names {
            tracing::warn!(
                "synchronous_standby_names = '{}' counts every replication client as a standby, including walpost: \
                 walpost opts out, so no commit waits for Kafka, but every commit waits for another standby; {}",
                standbys.names,
                standbys.remedy(Provider::Owner)
            );
        }
        self.standbys = standbys;
        self.counts_us_as_standby && !counted
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.reply_requests.is_some_and(|(_, count)| count > SHUTDOWN_KEEPALIVES)
    }

    /// Returns the last data frame, or None if none has arrived since the previous call.
    pub(super) fn take_last_frame(&mut self, ends_transaction: bool, now: Instant) -> Option<LastFrame> {
        let lag = self.lag();
        let sent = self.data_sent_at.take()?;
        Some(LastFrame { lag: lag?, age: self.clock.age(sent, now)?, ends_transaction })
    }

    /// Returns the time from the commit of the current transaction until the server sent its latest frame.
    pub(super) fn lag(&self) -> Option<Duration> {
        Some(self.data_sent_at?.duration_since(self.commit_time?).unwrap_or_default())
    }

    pub(super) fn stall(&self, now: Instant) -> Option<ServerStall> {
        match (self.standby_wait, self.unanswered_since) {
            (Some((since, _)), _) if now - since >= STANDBY_WITHIN => Some(ServerStall::ForStandby),
            (_, Some(since)) if now - since >= ANSWERS_WITHIN => Some(ServerStall::NoAnswer),
            _ => self.standbys.commits_wait.then_some(ServerStall::CommitsWait),
        }
    }
}

/// Estimates the server's clock. The age of a commit is measured only on that clock, so that a wrong local clock does
/// not make rows appear old. A frame may have waited before it was read, so the timestamp that is furthest ahead is the
/// most accurate.
#[derive(Default)]
pub(super) struct ServerClock {
    /// The timestamp that was furthest ahead in this period and the previous one.
    furthest: Option<(Instant, SystemTime)>,
    /// The timestamp that was furthest ahead in this period.
    newer: Option<(Instant, SystemTime)>,
    period_start: Option<Instant>,
}

impl ServerClock {
    fn on_frame(&mut self, sent: SystemTime, now: Instant) {
        if self.period_start.is_none_or(|start| now - start > CLOCK_PERIOD) {
            self.furthest = self.newer.take();
            self.period_start = Some(now);
        }
        for known in [&mut self.furthest, &mut self.newer] {
            if known.is_none_or(|(at, time)| time + (now - at) < sent) {
                *known = Some((now, sent));
            }
        }
    }

    /// Returns the estimated time on the server, or None before the first frame.
    fn now(&self, now: Instant) -> Option<SystemTime> {
        self.furthest.map(|(at, time)| time + (now - at))
    }

    pub(super) fn age(&self, at: SystemTime, now: Instant) -> Option<Duration> {
        self.now(now).map(|server| server.duration_since(at).unwrap_or_default())
    }

    /// Returns how far the server's clock is ahead of the local one.
    pub(super) fn skew_seconds(&self, now: Instant) -> Option<f64> {
        self.now(now).map(|server| match server.duration_since(SystemTime::now()) {
            Ok(ahead) => ahead.as_secs_f64(),
            Err(behind) => -behind.duration().as_secs_f64(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_does_not_answer_is_not_idle() {
        let mut server = ServerWatch::default();
        let start = Instant::now();
        for second in 0..100 {
            server.on_status_sent(true, start + Duration::from_secs(second));
        }
        assert_eq!(server.stall(start + Duration::from_secs(39)), None);
        assert_eq!(server.stall(start + Duration::from_secs(40)), Some(ServerStall::NoAnswer));
        server.on_read();
        server.on_status_sent(true, start + Duration::from_secs(100));
        assert_eq!(server.stall(start + Duration::from_secs(139)), None);
        // While reading is paused, the relay requests no reply and expects none.
        server.on_status_sent(false, start + Duration::from_secs(139));
        assert_eq!(server.stall(start + Duration::from_secs(500)), None);
    }

    #[test]
    fn a_server_that_waits_for_a_standby_all_the_time_is_not_idle() {
        let mut server = ServerWatch::default();
        let start = Instant::now();
        let waiting: SlotFacts = serde_json::from_value(serde_json::json!({
            "slot_name": "s", "slot_type": "logical", "temporary": false, "active": true,
            "holder": {"pid": 1, "user": null, "application": null, "address": null, "since": null,
                       "wait_event": STANDBY_WAIT}
        }))
        .expect("a slot");
        let mut at = |seconds, slot: Option<&SlotFacts>, received| {
            let now = start + Duration::from_secs(seconds);
            server.on_slot(slot, Lsn(received), now);
            server.stall(now)
        };
        assert_eq!(at(0, Some(&waiting), 7), None);
        // The server is waiting again, but it has sent data since the previous poll.
        assert_eq!(at(20, Some(&waiting), 8), None);
        assert_eq!(at(30, Some(&waiting), 8), Some(ServerStall::ForStandby));
        assert_eq!(at(40, None, 8), None);
    }

    #[test]
    fn delayed_frames_do_not_reduce_ages_and_a_clock_reset_is_eventually_accepted() {
        let start = Instant::now();
        let epoch = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
        let moment = |s| start + Duration::from_secs(s);
        let server = |s| epoch + Duration::from_secs(s);
        let mut clock = ServerClock::default();
        assert_eq!(clock.age(epoch, start), None);
        clock.on_frame(server(0), moment(0));
        // This frame was sent long before it is read.
        clock.on_frame(server(1), moment(5));
        assert_eq!(clock.age(server(2), moment(8)), Some(Duration::from_secs(6)));
        assert_eq!(clock.age(server(9), moment(8)), Some(Duration::ZERO), "a commit after now is not old");
        // The server's clock moves back by an hour, or the local clock moves forward by an hour.
        for second in 9..40 {
            clock.on_frame(server(second) - Duration::from_secs(3_600), moment(second));
        }
        assert_eq!(clock.now(moment(40)), Some(server(40) - Duration::from_secs(3_600)));
        clock.on_frame(server(41), moment(41));
        assert_eq!(clock.now(moment(42)), Some(server(42)), "and forward at once");
    }

    #[test]
    fn only_continuous_reply_requests_indicate_a_shutdown() {
        let mut patient = ServerWatch::default();
        let mut urgent = ServerWatch::default();
        let mut now = Instant::now();
        for _ in 0..=SHUTDOWN_KEEPALIVES {
            assert!(!urgent.is_shutting_down());
            urgent.on_keepalive(SystemTime::UNIX_EPOCH, true, now);
        }
        assert!(urgent.is_shutting_down());
        for _ in 0..10_000 {
            now += Duration::from_secs(1);
            patient.on_keepalive(SystemTime::UNIX_EPOCH, true, now);
            assert!(!patient.is_shutting_down());
        }
    }

    #[test]
    fn a_late_frame_is_reported_once_so_that_an_idle_stream_is_not_paused() {
        let now = Instant::now();
        let committed = SystemTime::now();
        let lag = Duration::from_secs(3);
        let mut watch = ServerWatch { commit_time: Some(committed), ..ServerWatch::default() };
        watch.on_data(committed + lag, true, now);
        assert_eq!(
            watch.take_last_frame(true, now + 2 * lag).map(|frame| (frame.lag, frame.age)),
            Some((lag, 2 * lag))
        );
        watch.on_keepalive(committed + lag, false, now);
        watch.on_data(committed + lag, false, now);
        assert!(watch.take_last_frame(true, now).is_none());
    }
}
