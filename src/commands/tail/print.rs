//! Writes on a thread of its own: a terminal that is paused, or a slow pipe, must not keep the loop from noticing how much log
//! the server holds for it.

use std::io::{self, ErrorKind, Write};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::commands::{CommandResult, background};

/// The length of the queue.
const LINES: usize = 1_000;
/// For what is still queued at the end.
const FINISH_WITHIN: Duration = Duration::from_secs(5);

pub(super) struct Printer {
    lines: mpsc::Sender<String>,
    written: oneshot::Receiver<io::Result<()>>,
}

impl Printer {
    pub fn start() -> CommandResult<Printer> {
        let (lines, mut queue) = mpsc::channel::<String>(LINES);
        let written = background::spawn("output", || async move {
            while let Some(line) = queue.recv().await {
                io::stdout().write_all(line.as_bytes())?;
            }
            Ok(())
        })?;
        Ok(Printer { lines, written })
    }

    /// Returns the line if the queue is full.
    pub fn print(&self, line: String) -> Option<String> {
        self.lines.try_send(line).err().map(mpsc::error::TrySendError::into_inner)
    }

    /// Waits for room in the queue. False: the output is closed. Cancel-safe.
    pub async fn room(&self) -> bool {
        self.lines.reserve().await.is_ok()
    }

    /// Waits for room, then prints. `finish` reports a failure.
    pub async fn print_all(&self, text: String) {
        let _ = self.lines.send(text).await;
    }

    /// Waits a bounded time until everything is written. A closed pipe is not an error.
    pub async fn finish(self) -> io::Result<()> {
        drop(self.lines);
        match timeout(FINISH_WITHIN, self.written).await {
            Ok(Ok(Err(error))) if error.kind() != ErrorKind::BrokenPipe => Err(error),
            _ => Ok(()),
        }
    }
}
