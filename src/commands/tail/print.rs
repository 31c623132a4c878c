//! Writes the output on a separate thread, so that the loop keeps monitoring the retained WAL while a paused terminal
//! or a slow pipe blocks the output.

use std::io::{self, ErrorKind, Write};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::background;
use crate::failure::Fallible;
use crate::printable::Printable;

/// The capacity of the queue.
const LINES: usize = 1_000;
/// The time allowed for writing the queued lines at the end.
const FINISH_WITHIN: Duration = Duration::from_secs(5);

/// A bounded queue of lines, which a separate thread writes to standard output.
pub(super) struct Printer {
    lines: mpsc::Sender<String>,
    written: oneshot::Receiver<io::Result<()>>,
}

impl Printer {
    pub(crate) fn start() -> Fallible<Printer> {
        let (lines, mut queue) = mpsc::channel::<String>(LINES);
        let written = background::spawn("output", || async move {
            while let Some(line) = queue.recv().await {
                Printable(io::stdout()).write_all(line.as_bytes())?;
            }
            Ok(())
        })?;
        Ok(Printer { lines, written })
    }

    /// Queues a line, or returns it if the queue is full.
    pub(crate) fn print(&self, line: String) -> Option<String> {
        self.lines.try_send(line).err().map(mpsc::error::TrySendError::into_inner)
    }

    /// Waits until the queue has capacity, and returns false if the output is closed. It is cancel-safe.
    pub(crate) async fn room(&self) -> bool {
        self.lines.reserve().await.is_ok()
    }

    /// Waits until the queue has capacity, and queues the text. `finish` reports any failure.
    pub(crate) async fn print_all(&self, text: String) {
        let _ = self.lines.send(text).await;
    }

    /// Waits a bounded time until everything is written. A closed pipe is not an error.
    pub(crate) async fn finish(self) -> io::Result<()> {
        drop(self.lines);
        match timeout(FINISH_WITHIN, self.written).await {
            Ok(Ok(Err(error))) if error.kind() != ErrorKind::BrokenPipe => Err(error),
            _ => Ok(()),
        }
    }
}
