//! A replication connection in CopyBoth mode, which receives frames and sends status updates. One task owns it.
//!
//! Reading is split in two, so that the caller can do other work in between. `readable` waits and fills the buffer, and
//! `next` takes frames from it without I/O. The caller drains `next` before it waits again. It may pause first, so that
//! each read returns more data, which reduces the walsender's load.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::postgres::error::{ServerError, StreamError};
use crate::postgres::replication::protocol::{
    Frame, MESSAGE_BYTES_MAX, ProtocolError, RawBackendMessage, StandbyStatusUpdate, message_bytes, take_message,
};
use crate::postgres::socket::{Socket, SocketKind};
use crate::units::Lsn;

/// The size of one buffer. Frames point into a buffer, which is freed with the last of them.
const CHUNK_BYTES: usize = 256 * 1024;

/// A new buffer is used when less than this much space is left in the current one, so that reads never become tiny.
const ROOM_BYTES_MIN: usize = 16 * 1024;

/// No transaction with a row is shorter than this. Its `Begin` has 51 bytes, an `Insert` at least 38, and its `Commit` 56.
/// A keepalive has 23 bytes, and about 45 with TLS.
const TRANSACTION_BYTES_MIN: usize = 145;

/// The timeout for a status update. A server that does not accept its 39 bytes in this time is unreachable or hung.
const WRITE_WITHIN: Duration = Duration::from_secs(5);

/// The time limit for ending the stream cleanly. The socket may still be full of rows.
const FINISH_WITHIN: Duration = Duration::from_secs(5);

/// The time to wait for an error message from a server that has closed the connection.
const FINAL_ERROR_WITHIN: Duration = Duration::from_secs(1);

/// The data whose arrival wakes the thread that reads a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listening {
    Off,
    /// A transaction with a row wakes the thread. Shorter messages do so only when several have accumulated.
    ForTransactions,
    ForEverything,
}

/// The connection over which a stream runs.
pub trait Transport: AsyncRead + AsyncWrite + Unpin {
    /// Implements [`Stream::listen`]. It affects only wake-ups, not the data that is read.
    fn listen(&self, _before: Listening, _after: Listening) {}

    fn kind(&self) -> SocketKind {
        SocketKind::Tcp
    }
}

impl Transport for Socket {
    fn listen(&self, before: Listening, after: Listening) {
        if before == Listening::Off {
            self.resume_reading();
        }
        match after {
            Listening::Off => self.pause_reading(CHUNK_BYTES),
            Listening::ForTransactions => self.wake_at(TRANSACTION_BYTES_MIN),
            Listening::ForEverything => self.wake_at(1),
        }
    }

    fn kind(&self) -> SocketKind {
        self.kind
    }
}

/// The simulation runs with the longest pauses.
impl Transport for tokio::io::DuplexStream {
    fn kind(&self) -> SocketKind {
        SocketKind::Loopback
    }
}

/// Reads the frames of one slot from the transport `S`, and sends status updates over it.
pub struct Stream<S = Socket> {
    socket: S,
    buffer: BytesMut,
    received: Lsn,
    out: BytesMut,
    listening: Listening,
    write_within: Duration,
    finish_within: Duration,
}

impl<S: Transport> Stream<S> {
    /// Creates a stream. `buffer` holds the bytes that were read after the response to START_REPLICATION.
    pub fn new(socket: S, buffer: BytesMut) -> Self {
        socket.listen(Listening::Off, Listening::ForEverything);
        let mut stream = Stream {
            socket,
            buffer,
            received: Lsn::INVALID,
            out: BytesMut::new(),
            listening: Listening::ForEverything,
            write_within: WRITE_WITHIN,
            finish_within: FINISH_WITHIN,
        };
        stream.renew(CHUNK_BYTES);
        stream
    }

    pub fn socket_kind(&self) -> SocketKind {
        self.socket.kind()
    }

    /// Sets which data wakes this thread. The server sends each message separately, and at a high rate the wake-ups are
    /// most of the cost on both sides. It must not be `Off` while [`Stream::readable`] is awaited.
    pub fn listen(&mut self, mut listening: Listening) {
        let awaits_rest_of_frame = !self.buffer.is_empty();
        if listening == Listening::ForTransactions && awaits_rest_of_frame {
            listening = Listening::ForEverything;
        }
        if self.listening != listening {
            self.socket.listen(self.listening, listening);
            self.listening = listening;
        }
    }

    /// Waits for data, reads at most one buffer or the rest of one large frame, and returns the number of bytes.
    /// Returns 0 immediately if the buffer is full of unread frames. This is cancel-safe.
    pub async fn readable(&mut self) -> Result<usize, StreamError> {
        let limit = self.make_room()?;
        if limit == 0 {
            return Ok(0);
        }
        let Stream { socket, buffer, .. } = self;
        let count = poll_fn(|cx| {
            let mut total = 0;
            // With TLS, each row is a separate TLS record and a read returns only one, so this loop reads repeatedly.
            // Without TLS, the second iteration costs nothing.
            while total < limit {
                let mut room = (&mut *buffer).limit(limit - total);
                match pin!(socket.read_buf(&mut room)).poll(cx) {
                    Poll::Ready(Ok(0)) => break,
                    Poll::Ready(Ok(count)) => total += count,
                    // The data that was already read is returned first. An error occurs again on the next read.
                    Poll::Ready(Err(_)) | Poll::Pending if total > 0 => break,
                    Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                    Poll::Pending => return Poll::Pending,
                }
            }
            Poll::Ready(Ok(total))
        })
        .await;
        match count {
            Ok(0) => Err(StreamError::Closed),
            Ok(count) => Ok(count),
            Err(error) => Err(broken("reading", error)),
        }
    }

    /// Returns the next complete frame from the buffer without I/O or copying, or None if more data must be read.
    #[expect(clippy::should_implement_trait, reason = "as an Iterator it would end for good at the first None")]
    pub fn next(&mut self) -> Result<Option<Frame>, StreamError> {
        loop {
            let large = self.buffer.len() > CHUNK_BYTES;
            let Some(message) = take_message(&mut self.buffer, MESSAGE_BYTES_MAX)? else { return Ok(None) };
            if large && self.buffer.len() < ROOM_BYTES_MIN {
                // The remaining bytes must not keep the memory of a large frame allocated.
                self.renew(CHUNK_BYTES);
            }
            match self.take(message)? {
                BackendMessageKind::Frame(frame) => return Ok(Some(frame)),
                BackendMessageKind::Ignored => {}
                // The client did not request this. A walsender ends the stream in this way when it has sent everything
                // before a shutdown.
                BackendMessageKind::End | BackendMessageKind::Ready => return Err(StreamError::Ended),
            }
        }
    }

    /// Sends a status update. This is not cancel-safe, because half a frame would corrupt the stream. It has its own
    /// timeout, after which the stream is unusable.
    pub async fn send_status(&mut self, update: &StandbyStatusUpdate) -> Result<(), StreamError> {
        self.out.clear();
        update.encode(&mut self.out);
        match self.write_out().await {
            Err(StreamError::Io { during, source }) => {
                Err(self.final_error().await.unwrap_or(StreamError::Io { during, source }))
            }
            outcome => outcome,
        }
    }

    /// Returns the furthest position in any frame that was taken, which status updates report as `write`.
    pub fn received(&self) -> Lsn {
        self.received
    }

    /// Ends the stream cleanly. If this returns Ok, the server has received all earlier status updates. Frames that
    /// still arrive are dropped without being confirmed.
    pub async fn finish(mut self) -> Result<(), StreamError> {
        let within = self.finish_within;
        self.listen(Listening::ForEverything);
        let ending = async {
            self.out.clear();
            frontend::copy_done(&mut self.out);
            self.write_out().await?;
            loop {
                match take_message(&mut self.buffer, MESSAGE_BYTES_MAX)? {
                    Some(message) => match self.take(message)? {
                        BackendMessageKind::Ready => break,
                        BackendMessageKind::Frame(_) | BackendMessageKind::Ignored | BackendMessageKind::End => {}
                    },
                    None => {
                        self.readable().await?;
                    }
                }
            }
            self.out.clear();
            frontend::terminate(&mut self.out);
            self.write_out().await?;
            // The server may have closed the connection first.
            let _ = self.socket.shutdown().await;
            Ok(())
        };
        let late = |_| Err(broken("ending the stream", io::Error::new(io::ErrorKind::TimedOut, "no answer in time")));
        tokio::time::timeout(within, ending).await.unwrap_or_else(late)
    }

    /// Looks for the error that a server sends before it closes the connection. If a write fails first, that error is
    /// still unread behind the rows.
    async fn final_error(&mut self) -> Option<StreamError> {
        self.listen(Listening::ForEverything);
        let reading = async {
            loop {
                match take_message(&mut self.buffer, MESSAGE_BYTES_MAX) {
                    Ok(Some(message)) => match self.take(message) {
                        Ok(BackendMessageKind::Frame(_) | BackendMessageKind::Ignored) => {}
                        Ok(_) => return Some(StreamError::Ended),
                        Err(error) => return Some(error),
                    },
                    Ok(None) => {
                        self.readable().await.ok()?;
                    }
                    Err(_) => return None,
                }
            }
        };
        tokio::time::timeout(FINAL_ERROR_WITHIN, reading).await.ok().flatten()
    }

    fn take(&mut self, message: RawBackendMessage) -> Result<BackendMessageKind, StreamError> {
        match message.tag {
            b'd' => {
                let frame = Frame::parse(message.body)?;
                self.received = self.received.max(frame.received());
                Ok(BackendMessageKind::Frame(frame))
            }
            b'c' | b'C' => Ok(BackendMessageKind::End),
            b'Z' => Ok(BackendMessageKind::Ready),
            b'E' => Err(StreamError::Server(Box::new(ServerError::parse(&message.body)))),
            b'N' => {
                let notice = ServerError::parse(&message.body);
                if notice.severity == "WARNING" && notice.is_unknown_publication() {
                    // Up to PostgreSQL 17 this is an error. If the stream continued, rows would be silently omitted.
                    return Err(StreamError::Server(Box::new(notice)));
                }
                tracing::debug!(sqlstate = notice.sqlstate, "Postgres says: {}", notice.message);
                Ok(BackendMessageKind::Ignored)
            }
            // A setting was reloaded.
            b'S' => Ok(BackendMessageKind::Ignored),
            tag => Err(ProtocolError::Unexpected { tag, during: "in the replication stream" }.into()),
        }
    }

    async fn write_out(&mut self) -> Result<(), StreamError> {
        let Stream { socket, out, write_within, .. } = self;
        let write = async {
            socket.write_all(out).await?;
            socket.flush().await
        };
        match tokio::time::timeout(*write_within, write).await {
            Ok(written) => written.map_err(|error| broken("writing", error)),
            Err(_) => Err(StreamError::WriteTimeout(write_within.as_secs())),
        }
    }

    /// Ensures that reading can make progress, and returns how many bytes may be read. That is the rest of the buffer
    /// or of one oversized frame, or 0 if the buffer is full and holds a complete frame.
    fn make_room(&mut self) -> Result<usize, StreamError> {
        let buffered = self.buffer.len();
        let needed = message_bytes(&self.buffer, MESSAGE_BYTES_MAX)?.unwrap_or(0);
        if needed > CHUNK_BYTES && buffered < needed {
            if self.buffer.capacity() < needed {
                self.renew(needed);
            }
            return Ok(needed - buffered);
        }
        let whole = needed > 0 && buffered >= needed;
        let room = |buffer: &BytesMut| buffer.capacity() - buffer.len();
        if room(&self.buffer) < ROOM_BYTES_MIN {
            if whole {
                return Ok(room(&self.buffer));
            }
            self.renew(CHUNK_BYTES);
        }
        Ok(room(&self.buffer).min(CHUNK_BYTES))
    }

    /// Continues in a buffer of `bytes`. The old buffer is reused if it has that size and no frame points into it.
    fn renew(&mut self, bytes: usize) {
        let buffered = self.buffer.len();
        let bytes = bytes.max(buffered + ROOM_BYTES_MIN);
        let fits = |buffer: &BytesMut| buffer.capacity() >= bytes && buffer.capacity() <= 2 * CHUNK_BYTES.max(bytes);
        if fits(&self.buffer) || (self.buffer.try_reclaim(bytes - buffered) && fits(&self.buffer)) {
            return;
        }
        let mut chunk = BytesMut::with_capacity(bytes);
        chunk.extend_from_slice(&self.buffer);
        self.buffer = chunk;
    }
}

impl<S> std::fmt::Debug for Stream<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Stream(received {})", self.received)
    }
}

/// The meaning of a message in the replication stream.
enum BackendMessageKind {
    Frame(Frame),
    Ignored,
    /// CopyDone or CommandComplete.
    End,
    Ready,
}

fn broken(during: &'static str, source: io::Error) -> StreamError {
    match source.kind() {
        io::ErrorKind::UnexpectedEof => StreamError::Closed,
        _ => StreamError::Io { during, source },
    }
}

#[cfg(test)]
mod tests;
