//! Notifies systemd (`Type=notify`) of the relay's readiness, its state and its liveness, as `/livez` determines it.
//!
//! The notifications come from a separate thread, so that the main loop never waits for systemd and cannot vouch for
//! its own liveness.

use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::time::{Instant, sleep};

use crate::background;
use crate::failure::Fallible;
use crate::shutdown::Shutdown;
use crate::status::ProcessStatus;

/// The interval until the main loop runs. It is short so that `systemctl start` returns promptly.
const POLL_EVERY_AT_START: Duration = Duration::from_millis(50);
const POLL_EVERY: Duration = Duration::from_secs(1);

/// Starts the notifications if systemd is listening. They continue until the process exits.
pub(super) fn start(process: Arc<ProcessStatus>, shutdown: Shutdown) -> Fallible {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(());
    }
    background::spawn("systemd", || async move { notify_loop(&process, shutdown).await }).map(drop)
}

/// Notifies systemd that the process is stopping. It can be called more than once.
pub(super) fn stopping() {
    send(&[NotifyState::Stopping]);
}

async fn notify_loop(process: &ProcessStatus, mut shutdown: Shutdown) {
    let mut notifier = NotificationSchedule::new(sd_notify::watchdog_enabled());
    loop {
        let why_not_live = process.why_not_live();
        let status = process.status();
        let sentence = why_not_live.clone().unwrap_or_else(|| format!("{}: {}", status.state, status.reason()));
        let updates = notifier.updates(process.has_begun(), why_not_live.is_none(), &sentence, Instant::now());
        if !updates.is_empty() {
            send(&updates);
        }
        let is_stopping = shutdown.is_asked();
        tokio::select! {
            () = sleep(notifier.pause()) => {}
            () = shutdown.asked(), if !is_stopping => stopping(),
        }
    }
}

fn send(updates: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(updates) {
        tracing::debug!("cannot notify systemd: {error}");
    }
}

/// Remembers which notifications were sent, and decides which are due.
struct NotificationSchedule {
    is_ready: bool,
    status: String,
    /// The interval between watchdog notifications, or `None` if there is no watchdog.
    alive_every: Option<Duration>,
    alive_at: Option<Instant>,
}

impl NotificationSchedule {
    /// `watchdog` is the time without a notification after which systemd kills the process.
    fn new(watchdog: Option<Duration>) -> NotificationSchedule {
        NotificationSchedule {
            is_ready: false,
            status: String::new(),
            alive_every: watchdog.map(|limit| limit / 3),
            alive_at: None,
        }
    }

    fn pause(&self) -> Duration {
        let every = if self.is_ready { POLL_EVERY } else { POLL_EVERY_AT_START };
        self.alive_every.map_or(every, |alive| alive.min(every))
    }

    fn updates(&mut self, has_begun: bool, is_live: bool, sentence: &str, now: Instant) -> Vec<NotifyState<'_>> {
        // Each line is a separate notification, so text from a server must not be able to start a new line.
        let sentence = sentence.split(char::is_control).filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ");
        let is_ready_now = has_begun && !self.is_ready;
        self.is_ready |= has_begun;
        let is_new = sentence != self.status;
        self.status = sentence;
        let is_due = self
            .alive_every
            .is_some_and(|every| self.alive_at.is_none_or(|at| now.saturating_duration_since(at) >= every));
        let is_alive_now = is_live && is_due;
        if is_alive_now {
            self.alive_at = Some(now);
        }
        let mut updates = Vec::new();
        updates.extend(is_ready_now.then_some(NotifyState::Ready));
        updates.extend(is_new.then_some(NotifyState::Status(&self.status)));
        updates.extend(is_alive_now.then_some(NotifyState::Watchdog));
        updates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_notification_is_sent_only_when_it_is_due() {
        let mut notifier = NotificationSchedule::new(Some(Duration::from_secs(30)));
        let began = Instant::now();
        let mut said = |seconds, has_begun, is_live, sentence| {
            let updates = notifier.updates(has_begun, is_live, sentence, began + Duration::from_secs(seconds));
            updates.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(said(0, false, true, "starting: a"), ["STATUS=starting: a", "WATCHDOG=1"]);
        assert_eq!(said(1, true, true, "starting: a"), ["READY=1"]);
        assert_eq!(said(9, true, true, "starting: a"), Vec::<String>::new());
        assert_eq!(said(10, true, true, "streaming: b"), ["STATUS=streaming: b", "WATCHDOG=1"]);
        // A blocked loop gets no watchdog notification, even if one is overdue.
        assert_eq!(said(45, true, false, "stands\n"), ["STATUS=stands"]);
        assert_eq!(said(46, true, false, "stands\n"), Vec::<String>::new());
        assert_eq!(said(47, true, true, "a\nSTOPPING=1\r\nb"), ["STATUS=a STOPPING=1 b", "WATCHDOG=1"]);
    }

    #[test]
    fn no_watchdog_notification_is_sent_without_a_watchdog() {
        let mut notifier = NotificationSchedule::new(None);
        assert_eq!(notifier.updates(true, true, "a", Instant::now()).len(), 2);
        assert_eq!(notifier.pause(), POLL_EVERY);
        assert_eq!(NotificationSchedule::new(Some(Duration::from_millis(300))).pause(), POLL_EVERY_AT_START);
    }
}
