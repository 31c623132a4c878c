//! A connected TCP or Unix socket, with or without TLS.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::postgres::tls::{Tls, TlsError, server_end_point};

/// The size of the receive buffer on loopback. There, the walsender executes both ends of TCP for each message, which
/// takes as long as decoding it. While the receive buffer is full, the walsender only appends to its own send buffer,
/// so the receive buffer is kept small. Linux doubles this number, and a much smaller buffer would not hold two
/// segments.
const LOOPBACK_RECEIVE_BUFFER: usize = 128 * 1024;

/// Any stream of bytes on which a [`Socket`] can be based.
trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> ByteStream for T {}

/// The transport between walpost and the server. It determines how much data can remain unread before the server
/// blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketKind {
    /// A Unix socket buffers only a few hundred messages.
    Unix,
    Tcp,
    /// TCP within one host, on Linux 5.14 or later. The server's send buffer holds megabytes.
    Loopback,
}

/// A connection to a Postgres server, before or after TLS was established.
pub struct Socket {
    pub(super) kind: SocketKind,
    stream: Box<dyn ByteStream>,
    /// The file descriptor of `stream`, if it uses TCP.
    tcp: Option<RawFd>,
    pub(super) is_tls: bool,
    /// The hash for SCRAM channel binding. It exists only with TLS, and only if the certificate's signature has a hash.
    pub(super) server_end_point: Option<Vec<u8>>,
}

impl Socket {
    pub(super) fn tcp(stream: TcpStream) -> Socket {
        let is_loopback = stream.peer_addr().is_ok_and(|peer| peer.ip().to_canonical().is_loopback())
            && send_buffers_are_large()
            && unlock_buffers(stream.as_raw_fd());
        Socket {
            kind: if is_loopback { SocketKind::Loopback } else { SocketKind::Tcp },
            tcp: Some(stream.as_raw_fd()),
            stream: Box::new(stream),
            is_tls: false,
            server_end_point: None,
        }
    }

    pub(super) fn unix(stream: UnixStream) -> Socket {
        Socket { kind: SocketKind::Unix, tcp: None, stream: Box::new(stream), is_tls: false, server_end_point: None }
    }

    pub(super) async fn encrypt(self, tls: &Tls, host: Option<&str>) -> Result<Socket, TlsError> {
        let kind = self.kind;
        let tcp = self.tcp;
        // OpenSSL reads a record's header and its body separately, so the buffer halves the number of system calls.
        let stream = tls.handshake(host, BufReader::with_capacity(64 * 1024, self)).await?;
        let server_end_point = stream.ssl().peer_certificate().and_then(|certificate| server_end_point(&certificate));
        Ok(Socket { kind, stream: Box::new(stream), tcp, is_tls: true, server_end_point })
    }

    /// Undoes the effect of [`Socket::pause_reading`] on the receive buffer.
    pub(super) fn resume_reading(&self) {
        let Some(socket) = self.tcp else { return };
        if self.kind == SocketKind::Loopback {
            set_option(socket, libc::SO_RCVBUF, LOOPBACK_RECEIVE_BUFFER);
        }
    }

    /// Wakes the reader whenever `bytes` are available, including those that have already arrived. On a Unix socket, every
    /// byte wakes the reader.
    pub(super) fn wake_at(&self, bytes: usize) {
        let Some(socket) = self.tcp else { return };
        set_option(socket, libc::SO_RCVLOWAT, bytes);
    }

    /// Like [`Socket::wake_at`], but also prepares the receive buffer for a long pause.
    pub(super) fn pause_reading(&self, bytes: usize) {
        let Some(socket) = self.tcp else { return };
        self.wake_at(bytes);
        if self.kind == SocketKind::Loopback {
            // A buffer of fixed size may drop a segment that its window had allowed, and the connection then breaks
            // during a long pause. This comes second, because the low-water mark would enlarge an unlocked buffer.
            unlock_buffers(socket);
        }
    }
}

/// Returns whether send buffers can grow large. A server on loopback shares this limit, which is 4 MiB by default.
fn send_buffers_are_large() -> bool {
    let limits = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem").unwrap_or_default();
    limits.split_whitespace().last().and_then(|max| max.parse::<usize>().ok()).is_some_and(|max| max >= 2 << 20)
}

/// Lets the kernel size the socket's buffers again. Returns false if that is not supported.
#[cfg(target_os = "linux")]
fn unlock_buffers(socket: RawFd) -> bool {
    set_option(socket, libc::SO_BUF_LOCK, 0)
}

#[cfg(not(target_os = "linux"))]
fn unlock_buffers(_socket: RawFd) -> bool {
    false
}

/// Sets a socket option. Returns false if the kernel rejects it.
fn set_option(socket: RawFd, option: libc::c_int, value: usize) -> bool {
    let value = libc::c_int::try_from(value).unwrap_or(libc::c_int::MAX);
    let size = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the callers keep the descriptor open, and the option's value is a c_int that outlives the call.
    unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, option, (&raw const value).cast(), size) == 0 }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
