//! `walpost top` shows the status page in a terminal, and refreshes it every second. It only queries the admin server,
//! and restores the terminal however it exits.

use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::time::Duration;

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{Event, EventStream, KeyCode, KeyEventKind, KeyModifiers};
use crossterm::style::Stylize as _;
use crossterm::terminal::{
    self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen,
};
use crossterm::{execute, queue};
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use crate::background::{self, SIGHUP, SIGTERM};
use crate::config::Settings;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::status::client::{TIMEOUT, request_status};
use lines::{LineStyle, StyledLine, Terminal};

mod lines;

const REFRESH_EVERY: Duration = Duration::from_secs(1);

/// Shows the relay's state until the user presses `q`, Esc or Ctrl-C, or a signal arrives.
pub(crate) async fn run(settings: &Settings) -> Fallible {
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        return Err(Failure::new(
            FailureKind::Usage,
            "`walpost top` needs a terminal",
            "use `walpost status` to print the state once",
        ));
    }
    let mut signal = pin!(background::first_signal(&[SIGTERM, SIGHUP])?);
    let _screen = FullScreenGuard::enter()?;
    let mut responses = pin!(stream::unfold(Duration::ZERO, |pause| async move {
        sleep(pause).await;
        Some((request_status(&settings.http, TIMEOUT).await, REFRESH_EVERY))
    }));
    let mut keys = EventStream::new();
    let mut latest = None;
    loop {
        tokio::select! {
            biased;
            _ = &mut signal => return Ok(()),
            // Any other event, such as a resize, causes a redraw.
            event = keys.next() => if event.transpose()?.is_none_or(|event| is_quit(&event)) { return Ok(()) },
            response = responses.next() => latest = response,
        }
        draw(latest.as_ref())?;
    }
}

fn is_quit(event: &Event) -> bool {
    let Event::Key(key) = event else { return false };
    let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
    key.kind != KeyEventKind::Release && (is_interrupt || matches!(key.code, KeyCode::Char('q' | 'Q') | KeyCode::Esc))
}

/// Restores the terminal when dropped.
struct FullScreenGuard;

impl FullScreenGuard {
    fn enter() -> io::Result<FullScreenGuard> {
        terminal::enable_raw_mode()?;
        let screen = FullScreenGuard;
        // A panic exits without running destructors, so the hook restores the terminal to make the message readable.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            report(panic);
        }));
        execute!(io::stdout(), EnterAlternateScreen, DisableLineWrap, Hide)?;
        Ok(screen)
    }
}

impl Drop for FullScreenGuard {
    fn drop(&mut self) {
        restore();
    }
}

fn restore() {
    // A failure cannot be reported anywhere.
    let _ = execute!(io::stdout(), Show, EnableLineWrap, LeaveAlternateScreen);
    let _ = terminal::disable_raw_mode();
}

fn draw(latest: Option<&lines::StatusResult>) -> io::Result<()> {
    let (width, height) = terminal::size()?;
    let set = |name| std::env::var(name).ok().filter(|value: &String| !value.is_empty());
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(set).unwrap_or_default().to_ascii_lowercase();
    let is_unicode = locale.contains("utf-8") || locale.contains("utf8");
    let terminal = Terminal { width: width.into(), height: height.into(), is_unicode };
    let has_colour = set("NO_COLOR").is_none();
    let mut frame = Vec::new();
    queue!(frame, MoveTo(0, 0))?;
    let lines = lines::of(latest, terminal);
    let count = lines.len();
    for (index, StyledLine { text, style }) in lines.into_iter().enumerate() {
        let styled = match style {
            LineStyle::Plain => text.stylize(),
            LineStyle::Good if has_colour => text.bold().green(),
            LineStyle::Busy if has_colour => text.bold().yellow(),
            LineStyle::Bad if has_colour => text.bold().red(),
            _ => text.bold(),
        };
        // A line is cleared before it is written, because the cursor stays on the last character of a full one.
        if index + 1 < count {
            write!(frame, "{}{styled}\r\n", Clear(ClearType::UntilNewLine))?;
        } else {
            write!(frame, "{}{styled}", Clear(ClearType::FromCursorDown))?;
        }
    }
    // The frame is written at once, so that a partial frame is never visible.
    io::stdout().write_all(&frame)?;
    io::stdout().flush()
}
