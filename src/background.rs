//! Runs tasks on separate threads, and handles signals for commands.

use std::thread;

use futures_util::future::select_all;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::failure::{Failure, Fallible};

pub(crate) const SIGINT: (SignalKind, &str) = (SignalKind::interrupt(), "SIGINT");
pub(crate) const SIGTERM: (SignalKind, &str) = (SignalKind::terminate(), "SIGTERM");
pub(crate) const SIGHUP: (SignalKind, &str) = (SignalKind::hangup(), "SIGHUP");

/// A shard's relay needs as much stack as one on the main thread. Only the used pages take memory.
const STACK_BYTES: usize = 8 << 20;

/// Runs a task on a new thread with its own runtime. Dropping the receiver does not stop the task.
pub(crate) fn spawn<F: Future<Output: Send + 'static>>(
    name: &str,
    task: impl FnOnce() -> F + Send + 'static,
) -> Fallible<oneshot::Receiver<F::Output>> {
    let runtime = Builder::new_current_thread().enable_all().build().map_err(Failure::thread)?;
    let (sender, result) = oneshot::channel();
    let run = move || {
        let _ = sender.send(runtime.block_on(task()));
        runtime.shutdown_background();
    };
    thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES).spawn(run).map_err(Failure::thread)?;
    Ok(result)
}

/// Installs handlers for the signals, and returns a future that yields the name of the first signal that arrives.
pub(crate) fn first_signal(signals: &'static [(SignalKind, &str)]) -> Fallible<impl Future<Output = &'static str>> {
    let handlers: Result<Vec<_>, _> = signals.iter().map(|(kind, _)| signal(*kind)).collect();
    let mut handlers = handlers.map_err(Failure::signals)?;
    Ok(async move {
        let (_, index, _) = select_all(handlers.iter_mut().map(|handler| Box::pin(handler.recv()))).await;
        signals[index].1
    })
}
