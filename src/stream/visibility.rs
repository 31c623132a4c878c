//! Holds a transaction back until other sessions can see it. This module performs no I/O.
//!
//! Postgres streams a transaction as soon as its commit is in the WAL, which is before a synchronous standby has it. The
//! relay therefore compares each transaction with a snapshot, and asks for a newer snapshot only if the last one does
//! not show it. Later frames stay in the socket's buffer meanwhile, so one snapshot serves all of them, in commit order.

use std::num::ParseIntError;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use crate::config::WaitUntilVisible;
use crate::diagnosis::Diagnosis;
use crate::pgoutput::SourceEvent;
use crate::stream::session::condition::{COMMITS_WAIT, STALLED_AFTER};

/// The stream has 32-bit transaction ids, which cannot wrap around within this age of a snapshot.
const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(60);
/// The pause between two snapshots is a quarter of the wait so far, up to this limit.
const PAUSE_MAX: Duration = Duration::from_millis(250);

const SKIPPED_IDS_MAX: u32 = 1_000;

/// The result of `pg_current_snapshot()`, with 32-bit transaction ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// No transaction with this id or a later one had ended.
    pub xmax: u32,
    pub in_progress: Vec<u32>,
}

impl Snapshot {
    /// Makes the snapshot show a later transaction of the relay itself, which Postgres 14 streams although it is empty.
    pub(crate) fn add(&mut self, xid: u32) {
        let skipped = xid.wrapping_sub(self.xmax);
        if skipped < SKIPPED_IDS_MAX {
            self.in_progress.extend((0..skipped).map(|offset| self.xmax.wrapping_add(offset)));
            self.xmax = xid.wrapping_add(1);
        }
    }

    /// Returns whether a committed top-level transaction is visible.
    fn shows(&self, xid: u32) -> bool {
        let is_in_progress = self.in_progress.contains(&xid) || xid.wrapping_sub(self.xmax).cast_signed() >= 0;
        !is_in_progress || injected_bug!(PublishesInvisibleRows)
    }
}

impl FromStr for Snapshot {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Snapshot, ParseIntError> {
        let xid = |text: &str| text.parse::<u64>().map(|xid| xid as u32);
        let mut ids = text.split_terminator([':', ',']).skip(1);
        Ok(Snapshot {
            xmax: xid(ids.next().unwrap_or_default())?,
            in_progress: ids.map(xid).collect::<Result<_, _>>()?,
        })
    }
}

/// The wait of one session.
#[derive(Default)]
pub(super) struct VisibilityWait {
    is_enabled: bool,
    snapshot: Option<(Snapshot, Instant)>,
    /// The `Begin` of the transaction that is held, and the time of its arrival.
    held: Option<(SourceEvent, Instant)>,
    is_requested: bool,
    /// The reason why the last request has failed.
    error: Option<String>,
}

impl VisibilityWait {
    pub(super) fn configure(&mut self, setting: WaitUntilVisible, has_synchronous_standbys: bool) {
        self.is_enabled = match setting {
            WaitUntilVisible::Auto => has_synchronous_standbys,
            WaitUntilVisible::Always => true,
            WaitUntilVisible::Never => false,
        };
    }

    fn must_wait(&self, event: &SourceEvent) -> bool {
        let is_shown = |xid: u32| self.snapshot.as_ref().is_some_and(|(snapshot, _)| snapshot.shows(xid));
        self.is_enabled && matches!(event, SourceEvent::Begin { xid, .. } if !is_shown(*xid))
    }

    /// Returns the event, unless it begins a transaction that may be invisible.
    pub(super) fn admit(&mut self, event: SourceEvent, now: Instant) -> Option<SourceEvent> {
        debug_assert!(self.held.is_none(), "no frame is read while a transaction is held");
        self.snapshot.take_if(|(_, taken_at)| now - *taken_at > SNAPSHOT_LIFETIME);
        if !self.must_wait(&event) {
            return Some(event);
        }
        self.held = Some((event, now));
        None
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.held.as_ref().is_some_and(|(event, _)| self.must_wait(event))
    }

    /// Returns the held event, once its transaction is visible.
    pub(super) fn release(&mut self) -> Option<SourceEvent> {
        if self.is_waiting() { None } else { self.held.take().map(|(event, _)| event) }
    }

    /// Returns the pause after which a snapshot should be taken and the time of the held commit, if a snapshot must be
    /// requested now.
    pub(super) fn next_request(&mut self, now: Instant) -> Option<(Duration, SystemTime)> {
        let since = self.waiting_since().filter(|_| !self.is_requested)?;
        let (SourceEvent::Begin { commit_time, .. }, _) = self.held.as_ref()? else { return None };
        self.is_requested = true;
        Some((((now - since) / 4).min(PAUSE_MAX), *commit_time))
    }

    pub(super) fn on_snapshot(&mut self, result: Result<Snapshot, String>, now: Instant) {
        self.is_requested = false;
        match result {
            Ok(snapshot) => {
                self.snapshot = Some((snapshot, now));
                self.error = None;
            }
            Err(error) => self.error = Some(error),
        }
    }

    pub(super) fn waiting_since(&self) -> Option<Instant> {
        self.held.as_ref().filter(|_| self.is_waiting()).map(|(_, since)| *since)
    }

    /// Describes a wait that has lasted too long.
    pub(super) fn stall(&self, now: Instant) -> Option<Diagnosis> {
        self.waiting_since().filter(|since| now - *since >= STALLED_AFTER)?;
        let waits = "rows are waiting until their transaction is visible (postgres.wait_until_visible)";
        Some(match &self.error {
            Some(error) => Diagnosis::new(
                format!("{waits}, but walpost cannot ask Postgres about it: {error}"),
                "let the relay's role open one more SQL connection to the primary; walpost retries automatically",
            ),
            None => Diagnosis::new(format!("{waits}: {}", COMMITS_WAIT.0), COMMITS_WAIT.1),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_shows_the_ended_transactions_across_a_wraparound() {
        let snapshot: Snapshot = "4294967290:4294967301:4294967290,4294967299".parse().unwrap();
        let shown = [u32::MAX - 6, u32::MAX - 5, u32::MAX, 3, 4, 5, 6].map(|xid| snapshot.shows(xid));
        assert_eq!(shown, [true, false, true, false, true, false, false]);
        assert_eq!("7:7:".parse(), Ok(Snapshot { xmax: 7, in_progress: Vec::new() }));
    }
}
