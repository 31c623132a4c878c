//! A connected socket: TCP or Unix, with or without TLS.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::postgres::tls::{Tls, TlsError, server_end_point};

trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> ByteStream for T {}

/// What lies between walpost and the server. It decides how much can wait unread before the server blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketKind {
    /// Holds only a few hundred messages.
    Unix,
    Tcp,
}

pub struct Socket {
    pub(super) kind: SocketKind,
    stream: Box<dyn ByteStream>,
    /// The descriptor under `stream`, if that is TCP.
    tcp: Option<RawFd>,
    pub(super) is_tls: bool,
    /// The hash for SCRAM's channel binding: only with TLS, and only where the certificate has one.
    pub(super) server_end_point: Option<Vec<u8>>,
}

impl Socket {
    pub(super) fn tcp(stream: TcpStream) -> Socket {
        Socket {
            kind: SocketKind::Tcp,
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
        let (kind, tcp) = (self.kind, self.tcp);
        // OpenSSL reads a record's header and its body apart; the buffer halves the system calls.
        let stream = tls.handshake(host, BufReader::with_capacity(64 * 1024, self)).await?;
        let server_end_point = stream.ssl().peer_certificate().and_then(|certificate| server_end_point(&certificate));
        Ok(Socket { kind, stream: Box::new(stream), tcp, is_tls: true, server_end_point })
    }

    /// Sets how many unread bytes wake a reader; 1 is usual. Lowering it reports what has arrived meanwhile. On a Unix socket
    /// every byte wakes.
    pub(crate) fn set_low_water_mark(&self, bytes: usize) {
        let Some(socket) = self.tcp else { return };
        let bytes = libc::c_int::try_from(bytes).unwrap_or(libc::c_int::MAX);
        let size = size_of::<libc::c_int>() as libc::socklen_t;
        // SAFETY: `stream` keeps the descriptor open, and the option's value is a c_int that outlives the call.
        unsafe { libc::setsockopt(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, (&raw const bytes).cast(), size) };
    }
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
