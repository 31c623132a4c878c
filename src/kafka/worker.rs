//! A thread that serves blocking requests in batches, so that the relay's loop never waits for librdkafka.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use rdkafka::error::{KafkaError, KafkaResult};

/// The maximum number of requests in a batch. A session requests all its topics at once, and the limit keeps the first
/// responses from waiting for the last.
const BATCH_MAX: usize = 1_000;

/// A handle that sends requests to a worker thread. Dropping it stops the thread.
pub struct WorkerHandle<R> {
    sender: mpsc::Sender<R>,
    _alive: Arc<()>,
}

/// The worker thread's side of the channel.
pub(crate) struct RequestReceiver<R> {
    receiver: mpsc::Receiver<R>,
    /// A request that did not fit into the previous batch.
    next: Option<R>,
    worker: Weak<()>,
}

impl<R: Send + 'static> WorkerHandle<R> {
    pub(super) fn spawn(
        name: &str,
        serve: impl FnOnce(RequestReceiver<R>) + Send + 'static,
    ) -> KafkaResult<WorkerHandle<R>> {
        let (sender, receiver) = mpsc::channel();
        let alive = Arc::new(());
        let requests = RequestReceiver { receiver, next: None, worker: Arc::downgrade(&alive) };
        spawn(name, move || serve(requests))?;
        Ok(WorkerHandle { sender, _alive: alive })
    }

    pub fn send(&self, request: R) {
        // The thread outlives this handle unless it panics, which ends the process.
        let _ = self.sender.send(request);
    }
}

impl<R> RequestReceiver<R> {
    /// Returns the next request, and those queued behind it as long as each `fits` the batch. The batch is empty after
    /// a timeout, and `None` means that the worker has been dropped.
    pub(crate) fn next_batch(&mut self, timeout: Duration, fits: impl Fn(&[R], &R) -> bool) -> Option<Vec<R>> {
        let mut batch = match self.next.take().map_or_else(|| self.receiver.recv_timeout(timeout), Ok) {
            Ok(first) if !self.is_cancelled() => vec![first],
            Err(RecvTimeoutError::Timeout) => return Some(Vec::new()),
            _ => return None,
        };
        for request in self.receiver.try_iter().take(BATCH_MAX - 1) {
            if !fits(&batch, &request) {
                self.next = Some(request);
                break;
            }
            batch.push(request);
        }
        Some(batch)
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.worker.strong_count() == 0
    }
}

pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> KafkaResult<JoinHandle<()>> {
    let spawned = thread::Builder::new().name(name.into()).spawn(work);
    spawned.map_err(|error| KafkaError::ClientCreation(format!("could not start a thread: {error}")))
}

/// Runs `close` on a new thread, because dropping a client takes up to half a second. If no thread can be started, the
/// caller waits for the client to close.
pub(crate) fn close_in_background(close: impl FnOnce() + Send + 'static) {
    if let Err(error) = spawn("kafka-drop", close) {
        tracing::warn!(%error, "could not close a Kafka client in the background: the process is out of threads");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_keep_the_order_and_end_with_the_worker() {
        let (sender, receiver) = mpsc::channel();
        let worker = WorkerHandle::<u8>::spawn("test", move |requests| sender.send(requests).unwrap()).unwrap();
        let mut requests = receiver.recv().unwrap();
        let mut next = || requests.next_batch(Duration::ZERO, |batch, request| batch[0] == *request);
        [1, 1, 2, 1].into_iter().for_each(|request| worker.send(request));
        assert_eq!([next(), next(), next(), next()], [vec![1, 1], vec![2], vec![1], vec![]].map(Some));
        worker.send(3);
        drop(worker);
        assert_eq!(next(), None);
    }
}
