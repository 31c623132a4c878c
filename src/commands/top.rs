//! `walpost top`: the status page in a terminal, anew each second. It asks the admin server and changes nothing; whatever ends it,
//! the terminal is as it was before.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{Event, EventStream, KeyCode, KeyEventKind, KeyModifiers};
use crossterm::style::{Attribute, Color, SetAttribute, SetForegroundColor};
use crossterm::terminal::{
    self, Clear, ClearType, DisableLineWrap, EnableLineWrap, EnterAlternateScreen, LeaveAlternateScreen,
};
use crossterm::{Command, execute};
use futures_util::StreamExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{MissedTickBehavior, interval};

use crate::commands::cli::exit;
use crate::config::Config;
use crate::status::client::ask;
use lines::{Line, Look, Terminal};

mod lines;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The relay answers in a millisecond; what takes this long hangs.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum TopError {
    #[error("this needs a terminal; `walpost status` says the same once, anywhere")]
    NoTerminal,
    #[error("the terminal cannot be used")]
    Terminal(#[from] io::Error),
}

impl TopError {
    pub fn exit_code(&self) -> u8 {
        match self {
            TopError::NoTerminal => exit::USAGE,
            TopError::Terminal(_) => exit::TEMPORARY,
        }
    }
}

/// Shows the relay until `q`, Esc, Ctrl-C or a signal.
pub async fn run(config: &Config) -> Result<(), TopError> {
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        return Err(TopError::NoTerminal);
    }
    let (mut terminated, mut hung_up) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let _screen = Screen::take()?;
    let (mut keys, mut moments) = (EventStream::new(), interval(LOOK_EVERY));
    moments.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut heard = None;
    loop {
        let look = async {
            moments.tick().await;
            ask(&config.http, ANSWER_WITHIN).await
        };
        let mut look = std::pin::pin!(look);
        loop {
            tokio::select! {
                biased;
                _ = terminated.recv() => return Ok(()),
                _ = hung_up.recv() => return Ok(()),
                event = keys.next() => match event {
                    Some(Ok(event)) if ends(&event) => return Ok(()),
                    Some(Ok(Event::Resize(..))) => draw(heard.as_ref())?,
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return Err(error.into()),
                    None => return Ok(()),
                },
                said = &mut look => {
                    heard = Some(said);
                    break;
                }
            }
        }
        draw(heard.as_ref())?;
    }
}

fn ends(event: &Event) -> bool {
    let Event::Key(key) = event else { return false };
    let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
    key.kind != KeyEventKind::Release && (is_interrupt || matches!(key.code, KeyCode::Char('q' | 'Q') | KeyCode::Esc))
}

/// The terminal while it is ours.
struct Screen;

impl Screen {
    fn take() -> io::Result<Screen> {
        terminal::enable_raw_mode()?;
        let screen = Screen;
        // A panic ends the process where it happens, and what it says must be readable.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            report(panic);
        }));
        execute!(io::stdout(), EnterAlternateScreen, DisableLineWrap, Hide)?;
        Ok(screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore();
    }
}

fn restore() {
    // There is nobody left to tell where it fails.
    let _ = execute!(io::stdout(), Show, EnableLineWrap, LeaveAlternateScreen);
    let _ = terminal::disable_raw_mode();
}

fn draw(heard: Option<&lines::Heard>) -> io::Result<()> {
    let (width, height) = terminal::size()?;
    let set = |name| std::env::var(name).ok().filter(|value: &String| !value.is_empty());
    let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(set).unwrap_or_default().to_ascii_lowercase();
    let is_unicode = locale.contains("utf-8") || locale.contains("utf8");
    let terminal = Terminal { width: width.into(), height: height.into(), is_unicode };
    let has_colour = set("NO_COLOR").is_none();
    let mut text = String::new();
    add(&mut text, MoveTo(0, 0));
    for (index, line) in lines::of(heard, terminal).iter().enumerate() {
        if index > 0 {
            text.push_str("\r\n");
        }
        write_line(&mut text, line, has_colour);
    }
    add(&mut text, Clear(ClearType::FromCursorDown));
    // At once, so that no half of it is seen.
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

fn write_line(text: &mut String, line: &Line, has_colour: bool) {
    let (colour, is_bold) = match line.look {
        Look::Plain => (None, false),
        Look::Heading => (None, true),
        Look::Good => (Some(Color::Green), true),
        Look::Busy => (Some(Color::Yellow), true),
        Look::Bad => (Some(Color::Red), true),
    };
    if is_bold {
        add(text, SetAttribute(Attribute::Bold));
    }
    if let Some(colour) = colour.filter(|_| has_colour) {
        add(text, SetForegroundColor(colour));
    }
    text.push_str(&line.text);
    add(text, SetAttribute(Attribute::Reset));
    add(text, Clear(ClearType::UntilNewLine));
}

fn add(text: &mut String, command: impl Command) {
    // Writing to a String cannot fail.
    let _ = command.write_ansi(text);
}
