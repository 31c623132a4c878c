//! Limits the number and the duration of connections to the admin server.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};

use super::tls::Tls;

/// The maximum number of concurrent connections. Probes, Prometheus and a few users need far fewer.
pub(super) const CONNECTIONS_MAX: usize = 64;

/// A listener that stops accepting connections while [`CONNECTIONS_MAX`] are open.
pub(super) struct BoundedListener {
    listener: TcpListener,
    /// `None` for plain HTTP.
    tls: Option<Tls>,
    /// How long a connection may last.
    within: Duration,
    permits: Arc<Semaphore>,
}

impl BoundedListener {
    pub(super) fn new(listener: TcpListener, tls: Option<Tls>, within: Duration) -> BoundedListener {
        BoundedListener { listener, tls, within, permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)) }
    }
}

impl axum::serve::Listener for BoundedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let Ok(permit) = self.permits.clone().acquire_owned().await else { std::future::pending().await };
        loop {
            let (stream, peer) = axum::serve::Listener::accept(&mut self.listener).await;
            let stream: Box<dyn PlainOrTlsStream> = match &mut self.tls {
                None => Box::new(stream),
                Some(tls) => match tls.accept(stream) {
                    Ok(stream) => Box::new(stream),
                    Err(error) => {
                        tracing::warn!(%error, "the admin server could not set up TLS for a connection");
                        continue;
                    }
                },
            };
            let deadline = Box::pin(tokio::time::sleep_until(Instant::now() + self.within));
            return (Connection { stream, deadline, _permit: permit }, peer);
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A socket, with or without TLS.
trait PlainOrTlsStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> PlainOrTlsStream for T {}

/// A connection whose pending reads and writes fail at its deadline.
pub(super) struct Connection {
    stream: Box<dyn PlainOrTlsStream>,
    deadline: Pin<Box<Sleep>>,
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    /// Polls the stream, and returns an error if it is still pending at the deadline.
    fn within<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut dyn PlainOrTlsStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Poll::Ready(done) = poll(Pin::new(&mut *self.stream), context) {
            return Poll::Ready(done);
        }
        ready!(self.deadline.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.within(context, |stream, context| stream.poll_read(context, into))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.within(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.within(context, |stream, context| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.within(context, |stream, context| stream.poll_shutdown(context))
    }
}
