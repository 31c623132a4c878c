//! The end of the process. The first signal asks for an orderly one; the second, or a time limit, ends it at once.
//!
//! Signals are received on a thread of their own: the loop's may be held up by a client that waits for a server.

use std::future::pending;
use std::io;
use std::thread;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::status::logging;

/// Tells its holder that the relay is to stop. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Shutdown {
    asked: watch::Receiver<bool>,
}

impl Shutdown {
    /// Requested by setting the channel to true.
    pub fn when(asked: watch::Receiver<bool>) -> Shutdown {
        Shutdown { asked }
    }

    /// Listens for SIGTERM and SIGINT from now on. Fails where signals cannot be listened for.
    pub fn on_signals() -> io::Result<Shutdown> {
        Shutdown::listen(None)
    }

    /// The same; the process ends so long after the first signal, whatever still hangs.
    pub fn on_signals_within(limit: Duration) -> io::Result<Shutdown> {
        Shutdown::listen(Some(limit))
    }

    fn listen(limit: Option<Duration>) -> io::Result<Shutdown> {
        let (sender, asked) = watch::channel(false);
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let mut signals = {
            let _inside = runtime.enter();
            Signals { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? }
        };
        let listen = async move {
            let name = signals.next().await;
            tracing::info!("{name}: stopping; a second signal ends at once");
            let _ = sender.send(true);
            let over = async {
                match limit {
                    Some(limit) => sleep(limit).await,
                    None => pending().await,
                }
            };
            let why = tokio::select! {
                name = signals.next() => format!("{name} again"),
                () = over => "shutdown.timeout is over".to_owned(),
            };
            tracing::warn!(
                "{why}: ending at once; rows that were delivered but not confirmed stay in the log, and each comes \
                 again with the next start"
            );
            leave(0)
        };
        thread::Builder::new().name("signals".to_owned()).spawn(move || runtime.block_on(listen))?;
        Ok(Shutdown { asked })
    }

    /// Resolves when the relay is to stop, at once if it was told before. Cancel-safe.
    pub async fn asked(&mut self) {
        // An error means that nobody will ever ask.
        if self.asked.wait_for(|asked| *asked).await.is_err() {
            pending::<()>().await;
        }
    }

    pub fn is_asked(&self) -> bool {
        *self.asked.borrow()
    }
}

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

/// Ends the process with this exit code: the only way out of it. Standard output has to be flushed before.
///
/// C's `exit` would have OpenSSL free what it holds while threads of Kafka's client still use it, which is a crash.
pub fn leave(code: u8) -> ! {
    logging::flush();
    // SAFETY: a plain system call that does not return.
    unsafe { libc::_exit(i32::from(code)) }
}
