//! Logging to standard error, with one line per event. The format is readable text on a terminal, and JSON elsewhere.
//!
//! Logging only adds a line to a queue of bounded size, from which a dedicated thread writes. A full disk, a closed
//! standard error or a stalled reader therefore cannot fail or delay the relay. Lines are dropped while the queue is
//! full, and their number is logged afterwards.
//!
//! In JSON, an event's fields appear next to `timestamp`, `level`, `message` and `target`, so no field may have one of
//! these names.

use std::collections::VecDeque;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use indicatif::{ProgressBar, WeakProgressBar};
use tracing::Subscriber;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};

use super::Events;
use super::log_fields::PrettyFields;
use crate::config::{Log, LogFormat};
use crate::printable::Printable;

/// The capacity of the queue, which is about ten thousand lines. An empty queue also accepts one larger line.
const QUEUE_BYTES_MAX: usize = 4 << 20;

/// How long an exiting process waits for its last lines to be written.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);

/// The reasons why logging could not be started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoggingError {
    #[error(
        "log.level {level:?} has no level for {target:?}: use off, error, warn, info, debug or trace, or a target with \
         a level, such as info,{target}=debug (--log-level, WALPOST_LOG_LEVEL, RUST_LOG)"
    )]
    NoLevel { level: String, target: String },
    #[error(
        "log.level {level:?} is not a valid log filter: use a level such as info, or targets with levels such as \
         info,walpost=debug (--log-level, WALPOST_LOG_LEVEL, RUST_LOG)"
    )]
    Filter { level: String, source: tracing_subscriber::filter::ParseError },
    #[error("the thread that writes log lines could not be started")]
    Thread(#[source] io::Error),
    #[error("logging was started twice")]
    Twice(#[source] TryInitError),
}

/// The queue of the process, which is set when logging starts.
static LINES: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// The progress bar that shares standard error with the log.
static PROGRESS_BAR: Mutex<Option<WeakProgressBar>> = Mutex::new(None);

/// Makes log lines appear above a progress bar for as long as it exists.
pub(crate) fn write_above(bar: &ProgressBar) {
    if !bar.is_hidden() {
        *PROGRESS_BAR.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.downgrade());
    }
}

/// Waits up to a second for the queued lines to be written.
pub(crate) fn flush() {
    if let Some(lines) = LINES.get() {
        lines.flush(FLUSH_WITHIN);
    }
}

/// Starts logging for the whole process, including libraries that use the `log` crate. `events` receives the warnings
/// and errors.
pub(crate) fn init(log: &Log, events: Events) -> Result<(), LoggingError> {
    let filter = parse_filter(&log.level)?;
    let terminal = io::stderr().is_terminal();
    let format = log.format.unwrap_or(if terminal { LogFormat::Pretty } else { LogFormat::Json });
    let set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let color = terminal && !set("NO_COLOR");
    let queue = match format {
        // These lines may have colors, so their fields are escaped instead.
        LogFormat::Pretty => LogQueue::start(io::stderr()),
        LogFormat::Json => LogQueue::start(Printable(io::stderr())),
    };
    let queue = queue.map_err(LoggingError::Thread)?;
    let lines = subscriber(queue.clone(), filter, format, color);
    lines.with(events).try_init().map_err(LoggingError::Twice)?;
    // This cannot fail, because `try_init` succeeds only once.
    let _ = LINES.set(queue);
    Ok(())
}

/// Parses `log.level`. A bare word must be a level or one of walpost's modules. `EnvFilter` would treat a word such as
/// `verbose` as a target, and silence all other targets.
pub(crate) fn parse_filter(level: &str) -> Result<EnvFilter, LoggingError> {
    for directive in level.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        let bare = !directive.contains(['=', '[']);
        if bare && directive.parse::<LevelFilter>().is_err() && !directive.starts_with("walpost") {
            return Err(LoggingError::NoLevel { level: level.to_owned(), target: directive.to_owned() });
        }
    }
    let default = LevelFilter::INFO.into();
    let builder = EnvFilter::builder();
    let builder = if level.trim().is_empty() { builder.with_default_directive(default) } else { builder };
    // `EnvFilter` does not accept a space after a comma.
    let parsed = builder.parse(Vec::from_iter(level.split(',').map(str::trim)).join(","));
    parsed.map_err(|source| LoggingError::Filter { level: level.to_owned(), source })
}

fn subscriber(
    queue: Arc<LogQueue>,
    filter: EnvFilter,
    format: LogFormat,
    color: bool,
) -> Box<dyn Subscriber + Send + Sync> {
    // Internal errors would be printed to standard error, which panics if standard error itself has failed.
    let builder = tracing_subscriber::fmt()
        .with_writer(queue)
        .with_env_filter(filter)
        .log_internal_errors(false)
        .with_ansi(color);
    match format {
        LogFormat::Pretty => Box::new(builder.with_target(false).fmt_fields(PrettyFields).finish()),
        LogFormat::Json => {
            let builder = builder.json().flatten_event(true).with_current_span(false).with_span_list(false);
            Box::new(builder.finish())
        }
    }
}

/// The queue between the threads that log and the thread that writes.
#[derive(Default)]
struct LogQueue {
    waiting: Mutex<PendingLines>,
    changed: Condvar,
}

/// The contents of a [`LogQueue`].
#[derive(Default)]
struct PendingLines {
    lines: VecDeque<Vec<u8>>,
    /// The size of the queued lines and of those that are being written.
    bytes: usize,
    dropped: u64,
}

impl LogQueue {
    /// Starts the writer thread, which runs until the process exits.
    fn start(mut out: impl Write + Send + 'static) -> io::Result<Arc<LogQueue>> {
        let queue = Arc::new(LogQueue::default());
        let reader = queue.clone();
        std::thread::Builder::new().name("walpost-log".to_owned()).spawn(move || {
            loop {
                reader.write_batch(&mut out);
            }
        })?;
        Ok(queue)
    }

    fn push(&self, line: &[u8]) {
        let mut waiting = self.lock();
        if waiting.bytes > 0 && waiting.bytes + line.len() > QUEUE_BYTES_MAX {
            waiting.dropped += 1;
            return;
        }
        waiting.bytes += line.len();
        waiting.lines.push_back(line.to_owned());
        self.changed.notify_all();
    }

    /// Waits for lines and writes them without holding the lock. Write errors are ignored, because there is nowhere
    /// left to report them.
    fn write_batch(&self, out: &mut impl Write) {
        let lines = {
            let empty = |waiting: &mut PendingLines| waiting.lines.is_empty();
            let waiting = self.changed.wait_while(self.lock(), empty);
            std::mem::take(&mut waiting.unwrap_or_else(PoisonError::into_inner).lines)
        };
        let mut write = || {
            for line in &lines {
                let _ = out.write_all(line);
            }
            let _ = out.flush();
        };
        let bar =
            PROGRESS_BAR.lock().unwrap_or_else(PoisonError::into_inner).as_ref().and_then(WeakProgressBar::upgrade);
        match bar {
            Some(bar) => bar.suspend(write),
            None => write(),
        }
        let dropped = {
            let mut waiting = self.lock();
            waiting.bytes -= lines.iter().map(Vec::len).sum::<usize>();
            self.changed.notify_all();
            std::mem::take(&mut waiting.dropped)
        };
        if dropped > 0 {
            tracing::warn!(dropped, "log lines were dropped because standard error was not read fast enough");
        }
    }

    fn flush(&self, within: Duration) {
        drop(self.changed.wait_timeout_while(self.lock(), within, |waiting| waiting.bytes > 0));
    }

    fn lock(&self) -> MutexGuard<'_, PendingLines> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The formatter writes each line with a single call.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const SOON: Duration = Duration::from_secs(10);

    /// A writer that blocks until the test releases it.
    struct BlockingTestWriter {
        open: mpsc::Receiver<()>,
        written: mpsc::Sender<Vec<u8>>,
    }

    impl Write for BlockingTestWriter {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            // Once the test drops the sender, `recv` fails and the writer no longer blocks.
            let _ = self.open.recv();
            let _ = self.written.send(line.to_owned());
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    struct FailingWriter;

    impl Write for FailingWriter {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::ErrorKind::StorageFull.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn gated() -> (Arc<LogQueue>, mpsc::Sender<()>, mpsc::Receiver<Vec<u8>>) {
        let (opener, open) = mpsc::channel();
        let (written, lines) = mpsc::channel();
        (LogQueue::start(BlockingTestWriter { open, written }).unwrap(), opener, lines)
    }

    /// Returns the output that `log` produces.
    fn logged(format: LogFormat, log: impl FnOnce()) -> String {
        let (queue, opener, lines) = gated();
        drop(opener);
        let filter = parse_filter("info").unwrap();
        tracing::subscriber::with_default(subscriber(queue.clone(), filter, format, false), log);
        queue.flush(SOON);
        String::from_utf8(lines.try_iter().flatten().collect()).unwrap()
    }

    #[test]
    fn a_json_line_has_its_fields_beside_the_message() {
        let text = logged(LogFormat::Json, || tracing::warn!(slot = "walpost", lag_bytes = 5, "the slot \"lags\""));
        let line: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(text.matches('\n').count(), 1, "{text}");
        assert_eq!(
            (&line["level"], &line["message"], &line["slot"], &line["lag_bytes"]),
            (&"WARN".into(), &"the slot \"lags\"".into(), &"walpost".into(), &5.into())
        );
        assert!(line["timestamp"].as_str().unwrap().ends_with('Z') && line["target"].is_string(), "{text}");
    }

    #[test]
    fn a_pretty_line_has_no_color_codes_if_color_is_disabled() {
        let text = logged(LogFormat::Pretty, || tracing::info!(slot = "walpost", "streaming"));
        assert!(text.contains(" INFO streaming slot=\"walpost\"\n") && !text.contains('\u{1b}'), "{text:?}");
    }

    #[test]
    fn a_pretty_line_says_nothing_twice_and_has_no_control_characters() {
        let text = logged(LogFormat::Pretty, || {
            tracing::info!(topic = "x", partitions = 8, bytes = 1, "the topic \"x\" has 8 of 12\n\u{202e}");
        });
        assert!(text.ends_with(" the topic \"x\" has 8 of 12\\u000a\\u202e bytes=1\n"), "{text:?}");
    }

    #[test]
    fn a_blocked_reader_causes_dropped_lines_but_no_delay() {
        let (queue, opener, lines) = gated();
        let line = vec![b'x'; 1 << 20];
        for _ in 0..50 {
            queue.push(&line);
        }
        assert!(queue.lock().dropped >= 40);
        assert!(queue.lock().bytes <= QUEUE_BYTES_MAX);
        queue.flush(Duration::from_millis(1));
        drop(opener);
        queue.flush(SOON);
        assert!((1..=4).contains(&lines.try_iter().count()));
        assert_eq!(queue.lock().bytes, 0);
    }

    #[test]
    fn a_message_larger_than_the_queue_is_still_logged() {
        let (queue, opener, lines) = gated();
        drop(opener);
        queue.push(&vec![b'x'; 2 * QUEUE_BYTES_MAX]);
        assert_eq!(lines.recv_timeout(SOON).unwrap().len(), 2 * QUEUE_BYTES_MAX);
    }

    #[test]
    fn a_full_disk_stops_neither_the_relay_nor_later_lines() {
        let queue = LogQueue::start(FailingWriter).unwrap();
        for _ in 0..3 {
            queue.push(b"line\n");
            queue.flush(SOON);
            assert_eq!(queue.lock().bytes, 0);
        }
    }

    #[test]
    fn an_unknown_level_is_refused_instead_of_silencing_the_log() {
        for right in ["info", "WARN", "off", "walpost=debug,info", "walpost::relay", "info, rdkafka=debug", ""] {
            assert!(parse_filter(right).is_ok(), "{right:?}");
        }
        for wrong in ["verbose", "info,hyper", "walpost=loud", "info,=="] {
            let error = parse_filter(wrong).expect_err(wrong).to_string();
            assert!(error.contains("log.level") && error.contains("--log-level"), "{error}");
        }
    }
}
