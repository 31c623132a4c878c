use std::time::SystemTime;

use bytes::Bytes;
use tokio::io::{DuplexStream, duplex};

use super::*;

/// Returns a stream, and the end on which the test acts as the server. The pipe buffers `pipe_bytes` bytes.
fn stream(pipe_bytes: usize) -> (Stream<DuplexStream>, DuplexStream) {
    let (ours, theirs) = duplex(pipe_bytes);
    (Stream::new(ours, BytesMut::new()), theirs)
}

fn message(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![tag];
    bytes.extend((body.len() as u32 + 4).to_be_bytes());
    bytes.extend(body);
    bytes
}

fn row(position: u64, data: &[u8]) -> Vec<u8> {
    let mut body = vec![b'w'];
    body.extend(position.to_be_bytes());
    body.extend(position.to_be_bytes());
    body.extend(0_u64.to_be_bytes());
    body.extend(data);
    message(b'd', &body)
}

async fn frame<S: Transport>(stream: &mut Stream<S>) -> Result<Frame, StreamError> {
    loop {
        if let Some(frame) = stream.next()? {
            return Ok(frame);
        }
        stream.readable().await?;
    }
}

fn data(frame: &Frame) -> Bytes {
    match frame {
        Frame::XLogData { data, .. } => data.clone(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn frames_come_whole_however_the_network_cuts_them() {
    for cut in [1, 3, 29, 30, 31, 1000] {
        let (mut stream, mut server) = stream(64);
        let bytes: Vec<u8> = (1..=20).flat_map(|n| row(n, &vec![n as u8; n as usize])).collect();
        let writer = tokio::spawn(async move {
            for piece in bytes.chunks(cut) {
                server.write_all(piece).await.unwrap();
            }
            server
        });
        for n in 1..=20_u64 {
            let frame = frame(&mut stream).await.unwrap();
            assert_eq!(data(&frame), vec![n as u8; n as usize]);
            assert_eq!(stream.received(), Lsn(n));
        }
        drop(writer.await.unwrap());
    }
}

#[tokio::test]
async fn a_cancelled_wait_loses_no_byte() {
    let (mut stream, mut server) = stream(1 << 20);
    let bytes: Vec<u8> = (1..=50).flat_map(|n| row(n, b"abc")).collect();
    let mut seen = 0;
    for piece in bytes.chunks(7) {
        // The future is polled once while no data is available, and is then dropped.
        tokio::select! {
            biased;
            outcome = stream.readable() => panic!("nothing was sent: {outcome:?}"),
            () = std::future::ready(()) => {}
        }
        server.write_all(piece).await.unwrap();
        stream.readable().await.unwrap();
        while let Some(frame) = stream.next().unwrap() {
            seen += 1;
            assert_eq!(frame.received(), Lsn(seen));
        }
    }
    assert_eq!(seen, 50);
}

#[tokio::test]
async fn a_large_frame_gets_its_room_and_gives_it_back() {
    let (mut stream, mut server) = stream(1 << 16);
    let large = vec![7; 5 << 20];
    let bytes = [row(1, b"before"), row(2, &large), row(3, b"after")].concat();
    let writer = tokio::spawn(async move {
        server.write_all(&bytes).await.unwrap();
        server
    });
    assert_eq!(data(&frame(&mut stream).await.unwrap()), "before");
    let seen = frame(&mut stream).await.unwrap();
    assert_eq!(data(&seen), large);
    drop(seen);
    assert_eq!(data(&frame(&mut stream).await.unwrap()), "after");
    stream.make_room().unwrap();
    assert!(stream.buffer.capacity() <= 2 * CHUNK_BYTES, "{}", stream.buffer.capacity());
    drop(writer.await.unwrap());
}

#[tokio::test]
async fn one_read_takes_no_more_than_a_chunk_and_then_waits_to_be_emptied() {
    let (mut stream, mut server) = stream(4 << 20);
    let bytes = row(1, &[0; 100]).repeat(10_000);
    server.write_all(&bytes).await.unwrap();
    for _ in 0..5 {
        stream.readable().await.unwrap();
        assert!(stream.buffer.len() <= CHUNK_BYTES && stream.buffer.capacity() <= 2 * CHUNK_BYTES);
    }
    let mut count = 0;
    while count < 10_000 {
        count += usize::from(frame(&mut stream).await.is_ok());
    }
}

#[tokio::test]
async fn memory_is_used_again_once_its_frames_are_gone() {
    let (mut stream, mut server) = stream(CHUNK_BYTES);
    let mut held = Vec::new();
    for n in 1..=4_000 {
        server.write_all(&row(n, &[0; 1000])).await.unwrap();
        let frame = frame(&mut stream).await.unwrap();
        held.push(frame);
        held.drain(..held.len().saturating_sub(10));
        assert!(stream.buffer.capacity() <= 2 * CHUNK_BYTES);
    }
}

#[tokio::test]
async fn what_the_server_says_beside_the_rows_is_passed_over() {
    let (mut stream, mut server) = stream(1 << 16);
    let notice = message(b'N', b"SNOTICE\0C00000\0Mhello\0\0");
    let setting = message(b'S', b"TimeZone\0UTC\0");
    server.write_all(&[notice, setting, row(9, b"x")].concat()).await.unwrap();
    assert_eq!(frame(&mut stream).await.unwrap().received(), Lsn(9));
}

#[tokio::test]
async fn an_error_of_the_server_keeps_its_sqlstate() {
    let (mut stream, mut server) = stream(1 << 16);
    let error = message(b'E', b"SFATAL\0VFATAL\0C57P01\0Mterminating connection\0\0");
    server.write_all(&error).await.unwrap();
    let error = frame(&mut stream).await.unwrap_err();
    assert_eq!((error.sqlstate(), error.kind()), (Some("57P01"), crate::postgres::ErrorKind::ShuttingDown));
    assert_eq!(
        error.to_string(),
        "Postgres ended the replication stream: FATAL: terminating connection (SQLSTATE 57P01)"
    );
}

#[tokio::test]
async fn the_end_of_the_stream_says_who_ended_it() {
    let (mut stream, server) = self::stream(64);
    drop(server);
    let error = frame(&mut stream).await.unwrap_err();
    assert!(matches!(error, StreamError::Closed), "{error}");

    let (mut stream, mut server) = self::stream(64);
    server.write_all(&message(b'C', b"COPY 0\0")).await.unwrap();
    let error = frame(&mut stream).await.unwrap_err();
    assert!(matches!(error, StreamError::Ended), "{error}");
}

#[tokio::test]
async fn nonsense_is_an_error_and_not_a_wait_for_gigabytes() {
    for nonsense in
        [&b"HTTP/1.1 400 Bad Request"[..], &[b'd', 0xff, 0xff, 0xff, 0xff], &[b'd', 0, 0, 0, 0], &message(b'?', b"")]
    {
        let (mut stream, mut server) = stream(64);
        server.write_all(nonsense).await.unwrap();
        let error = frame(&mut stream).await.unwrap_err();
        assert!(matches!(error, StreamError::Protocol(_)), "{error}");
    }
}

#[tokio::test]
async fn a_server_that_takes_nothing_is_given_up_after_the_deadline() {
    let (mut stream, _server) = stream(10);
    stream.write_within = Duration::from_millis(20);
    let update = StandbyStatusUpdate { sent: SystemTime::UNIX_EPOCH, ..StandbyStatusUpdate::new(Lsn(1), Lsn(1)) };
    let error = stream.send_status(&update).await.unwrap_err();
    assert!(matches!(error, StreamError::WriteTimeout(_)), "{error}");
}

/// A transport whose writes fail while buffered data can still be read, like a socket that the peer has closed.
struct HalfClosedStream(DuplexStream);

impl AsyncRead for HalfClosedStream {
    fn poll_read(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
        buffer: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        std::pin::Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl Transport for HalfClosedStream {}

impl AsyncWrite for HalfClosedStream {
    fn poll_write(self: std::pin::Pin<&mut Self>, _: &mut std::task::Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()))
    }
    fn poll_flush(self: std::pin::Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
    fn poll_shutdown(self: std::pin::Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn a_write_that_fails_reports_why_the_server_left() {
    for (words, expected) in [(&b"SFATAL\0VFATAL\0C57P01\0Mbye\0\0"[..], Some("57P01")), (b"", None)] {
        let (ours, mut server) = duplex(1 << 16);
        let mut stream = Stream::new(HalfClosedStream(ours), BytesMut::new());
        server.write_all(&row(1, b"unread")).await.unwrap();
        if !words.is_empty() {
            server.write_all(&message(b'E', words)).await.unwrap();
        }
        drop(server);
        let error = stream.send_status(&StandbyStatusUpdate::new(Lsn(1), Lsn(1))).await.unwrap_err();
        assert_eq!(error.sqlstate(), expected, "{error}");
        assert!(expected.is_some() || matches!(error, StreamError::Io { .. }), "{error}");
    }
}

async fn tcp_stream() -> (Stream, tokio::net::TcpStream) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ours = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (server, _) = listener.accept().await.unwrap();
    server.set_nodelay(true).unwrap();
    (Stream::new(Socket::tcp(ours), BytesMut::new()), server)
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_smallest_transaction_and_the_rest_of_a_frame_wake_the_reader_but_a_keepalive_does_not() {
    const WITHIN: Duration = Duration::from_secs(20);
    let (mut stream, mut server) = tcp_stream().await;
    let keepalive = message(b'd', &[&b"k"[..], &[0; 17]].concat());
    // These are the sizes of pgoutput's Begin, of an Insert without columns, and of a Commit.
    let transaction = [row(1, &[0; 21]), row(2, &[0; 8]), row(3, &[0; 26])].concat();
    // Each call returns 0 if the reader is not woken.
    let read = async |stream: &mut Stream, within| {
        stream.listen(Listening::ForTransactions);
        let read = tokio::time::timeout(within, stream.readable()).await;
        while stream.next().unwrap().is_some() {}
        read.map_or(0, Result::unwrap)
    };
    assert_eq!(read(&mut stream, Duration::ZERO).await, 0);

    server.write_all(&transaction).await.unwrap();
    assert_eq!(read(&mut stream, WITHIN).await, transaction.len());
    server.write_all(&keepalive).await.unwrap();
    assert_eq!(read(&mut stream, Duration::from_millis(50)).await, 0);
    let (most, last_byte) = transaction.split_at(transaction.len() - 1);
    server.write_all(most).await.unwrap();
    assert_eq!(read(&mut stream, WITHIN).await, keepalive.len() + most.len());
    server.write_all(last_byte).await.unwrap();
    assert_eq!(read(&mut stream, WITHIN).await, 1);

    assert_eq!(read(&mut stream, Duration::ZERO).await, 0);
    server.write_all(&keepalive).await.unwrap();
    stream.listen(Listening::ForEverything);
    assert_eq!(tokio::time::timeout(WITHIN, stream.readable()).await.expect("an event").unwrap(), keepalive.len());
}

#[tokio::test]
async fn what_came_while_nobody_listened_is_there_when_somebody_does() {
    let (mut stream, mut server) = tcp_stream().await;
    for count in 1..=100 {
        // This read finds the socket empty, so the next read depends on a readiness event.
        assert!(tokio::time::timeout(Duration::ZERO, stream.readable()).await.is_err());
        stream.listen(Listening::Off);
        server.write_all(&row(count, b"a row")).await.unwrap();
        // The main loop also waits for other events between two reads.
        tokio::task::yield_now().await;
        stream.listen(Listening::ForEverything);
        let read = tokio::time::timeout(Duration::from_secs(20), stream.readable()).await;
        assert_eq!(read.expect("an event").unwrap(), row(count, b"a row").len());
        assert!(stream.next().unwrap().is_some());
    }
}

#[tokio::test]
async fn finish_reads_over_what_still_comes_and_then_says_goodbye() {
    let (stream, mut server) = stream(1 << 16);
    let writer = tokio::spawn(async move {
        let mut done = [0; 5];
        server.read_exact(&mut done).await.unwrap();
        assert_eq!(done, [b'c', 0, 0, 0, 4]);
        let rest = [row(1, b"late"), message(b'c', b""), message(b'C', b"COPY 0\0"), message(b'Z', b"I")].concat();
        server.write_all(&rest).await.unwrap();
        let mut goodbye = Vec::new();
        server.read_to_end(&mut goodbye).await.unwrap();
        assert_eq!(goodbye, [b'X', 0, 0, 0, 4]);
    });
    stream.finish().await.unwrap();
    writer.await.unwrap();
}

#[tokio::test]
async fn finish_does_not_wait_for_ever() {
    let (mut stream, _server) = stream(1 << 16);
    stream.finish_within = Duration::from_millis(20);
    let error = stream.finish().await.unwrap_err();
    assert!(error.to_string().contains("ending the stream"), "{error}");
}
