//! Handles the signals that end the process. The first signal requests a graceful stop. A second signal, or a time
//! limit, ends the process immediately.
//!
//! Signals are received on a separate thread, because the main loop's thread may be blocked by a client that waits for
//! a server.

use std::future::pending;
use std::time::Duration;
use std::{io, thread};

use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::status::logging;

/// The exit code of a command that a signal has ended before its work was done. It is the code for a temporary failure.
pub const INTERRUPTED: u8 = 75;

/// Notifies its holder that the relay should stop. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct Shutdown {
    asked: watch::Receiver<bool>,
}

impl Shutdown {
    /// Creates a shutdown that is requested by setting the channel to true.
    pub fn when(asked: watch::Receiver<bool>) -> Shutdown {
        Shutdown { asked }
    }

    /// Starts listening for SIGTERM and SIGINT. This fails if the signal handlers cannot be installed.
    pub fn on_signals() -> io::Result<Shutdown> {
        Shutdown::listen(None, INTERRUPTED)
    }

    /// Listens for signals, and ends the process with `exit_code` at the second signal, or `limit` after the first one
    /// even if something still hangs. SIGHUP is only logged.
    pub fn on_signals_within(limit: Duration, exit_code: u8) -> io::Result<Shutdown> {
        Shutdown::listen(Some(limit), exit_code)
    }

    fn listen(limit: Option<Duration>, exit_code: u8) -> io::Result<Shutdown> {
        let (sender, asked) = watch::channel(false);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let mut signals = {
            let _inside = runtime.enter();
            if limit.is_some() {
                runtime.spawn(log_hangups(signal(SignalKind::hangup())?));
            }
            Signals { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? }
        };
        let listen = async move {
            let name = signals.next().await;
            tracing::info!("{name}: stopping; a second signal ends the process immediately");
            let _ = sender.send(true);
            let over = async {
                match limit {
                    Some(limit) => sleep(limit).await,
                    None => pending().await,
                }
            };
            let why = tokio::select! {
                name = signals.next() => format!("{name} again"),
                () = over => "shutdown.timeout has expired".to_owned(),
            };
            tracing::warn!(
                "{why}: walpost is exiting immediately; rows that were delivered but not confirmed remain in the WAL, \
                 and the next start reads them again"
            );
            leave(exit_code)
        };
        thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(listen))?;
        Ok(Shutdown { asked })
    }

    /// Resolves as soon as a stop has been requested. This is cancel-safe.
    pub async fn asked(&mut self) {
        // An error means that the sender was dropped, so no stop can be requested.
        if self.asked.wait_for(|asked| *asked).await.is_err() {
            pending::<()>().await;
        }
    }

    pub fn is_asked(&self) -> bool {
        *self.asked.borrow()
    }
}

async fn log_hangups(mut hangups: Signal) {
    while hangups.recv().await.is_some() {
        tracing::warn!("SIGHUP has no effect, and the relay continues; to apply new settings, restart it");
    }
}

/// The handlers for SIGTERM and SIGINT.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Ends the process with this exit code. Every exit must use this function, after flushing standard output.
///
/// C's `exit` would have OpenSSL free what it holds while threads of Kafka's client still use it, which is a crash.
pub fn leave(code: u8) -> ! {
    logging::flush();
    // SAFETY: a plain system call that does not return.
    unsafe { libc::_exit(i32::from(code)) }
}
