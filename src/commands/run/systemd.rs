//! What systemd is told where a service asks for it (`Type=notify`): that the process works, its state in one
//! sentence, and that it is alive, as `/livez` judges it. On a thread of its own: the loop must neither wait for
//! systemd nor be vouched for by itself.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use sd_notify::NotifyState;
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};

use super::CommandError;
use crate::relay::shutdown::Shutdown;
use crate::status::ProcessStatus;

/// Until the loop has begun to turn: whoever waits for the start waits no longer than needed.
const LOOK_EVERY_FIRST: Duration = Duration::from_millis(50);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Begins to tell, if somebody listens. Ends with the process.
pub(super) fn start(board: Arc<ProcessStatus>, shutdown: Shutdown) -> Result<(), CommandError> {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return Ok(());
    }
    let runtime = Builder::new_current_thread().enable_all().build().map_err(CommandError::thread)?;
    let run = move || runtime.block_on(tell(&board, shutdown));
    thread::Builder::new().name("systemd".to_owned()).spawn(run).map(|_| ()).map_err(CommandError::thread)
}

/// Says that the process ends. Once more does no harm.
pub(super) fn stopping() {
    send(&[NotifyState::Stopping]);
}

async fn tell(board: &ProcessStatus, mut shutdown: Shutdown) {
    let mut told = Told::new(sd_notify::watchdog_enabled());
    loop {
        let (why_not_live, status) = (board.why_not_live(), board.status());
        let sentence = why_not_live.clone().unwrap_or_else(|| format!("{}: {}", status.state, status.reason()));
        let news = told.news(board.has_begun(), why_not_live.is_none(), &sentence, Instant::now());
        if !news.is_empty() {
            send(&news);
        }
        let is_stopping = shutdown.is_asked();
        tokio::select! {
            () = sleep(told.pause()) => {}
            () = shutdown.asked(), if !is_stopping => stopping(),
        }
    }
}

fn send(news: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(news) {
        tracing::debug!("systemd cannot be told: {error}");
    }
}

/// What was said already.
struct Told {
    is_ready: bool,
    status: String,
    /// How often a sign of life is due. None: nobody asks for any.
    alive_every: Option<Duration>,
    alive_at: Option<Instant>,
}

impl Told {
    /// `watchdog`: after how long a silence systemd ends the process.
    fn new(watchdog: Option<Duration>) -> Told {
        Told { is_ready: false, status: String::new(), alive_every: watchdog.map(|limit| limit / 3), alive_at: None }
    }

    fn pause(&self) -> Duration {
        let every = if self.is_ready { LOOK_EVERY } else { LOOK_EVERY_FIRST };
        self.alive_every.map_or(every, |alive| alive.min(every))
    }

    fn news(&mut self, has_begun: bool, is_live: bool, sentence: &str, now: Instant) -> Vec<NotifyState<'_>> {
        // A line is a message of its own, and what a server said must not pass for one of ours.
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
        let mut news = Vec::new();
        news.extend(is_ready_now.then_some(NotifyState::Ready));
        news.extend(is_new.then_some(NotifyState::Status(&self.status)));
        news.extend(is_alive_now.then_some(NotifyState::Watchdog));
        news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_thing_is_said_when_it_is_true_and_news() {
        let mut told = Told::new(Some(Duration::from_secs(30)));
        let began = Instant::now();
        let mut said = |seconds, has_begun, is_live, sentence| {
            let news = told.news(has_begun, is_live, sentence, began + Duration::from_secs(seconds));
            news.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(said(0, false, true, "starting: a"), ["STATUS=starting: a", "WATCHDOG=1"]);
        assert_eq!(said(1, true, true, "starting: a"), ["READY=1"]);
        assert_eq!(said(9, true, true, "starting: a"), Vec::<String>::new());
        assert_eq!(said(10, true, true, "streaming: b"), ["STATUS=streaming: b", "WATCHDOG=1"]);
        // A loop that stands still gets no sign of life, however long it is due.
        assert_eq!(said(45, true, false, "stands\n"), ["STATUS=stands"]);
        assert_eq!(said(46, true, false, "stands\n"), Vec::<String>::new());
        assert_eq!(said(47, true, true, "a\nSTOPPING=1\r\nb"), ["STATUS=a STOPPING=1 b", "WATCHDOG=1"]);
    }

    #[test]
    fn without_a_watchdog_there_is_no_sign_of_life() {
        let mut told = Told::new(None);
        assert_eq!(told.news(true, true, "a", Instant::now()).len(), 2);
        assert_eq!(told.pause(), LOOK_EVERY);
        assert_eq!(Told::new(Some(Duration::from_millis(300))).pause(), LOOK_EVERY_FIRST);
    }
}
