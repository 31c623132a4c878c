//! A TCP proxy on loopback between the relay and a server. It can cut, freeze and delay connections.
//!
//! Each connection has one thread for each direction. A frozen connection stays open on both sides and does not even
//! forward a close, so neither peer can distinguish it from a network partition.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use super::wait::{pace, seconds, wait_some};

const CHUNK_BYTES: usize = 64 * 1024;
/// A delayed connection holds this many reads in each direction. Beyond that, the sender has to wait.
const DELAYED_CHUNKS: usize = 256;

/// A TCP proxy that can cut, freeze or delay its connections.
pub struct Proxy {
    pub port: u16,
    /// The port of the server to which the proxy initially forwards.
    pub upstream: u16,
    shared: Arc<ProxyState>,
}

/// The state that a test proxy shares with its forwarding threads, and the condition variable that signals a change.
#[derive(Default)]
struct ProxyState {
    state: Mutex<FaultsAndConnections>,
    changed: Condvar,
}

/// The faults that a test proxy currently injects, and its open connections.
#[derive(Default)]
struct FaultsAndConnections {
    upstream: u16,
    frozen: bool,
    /// A single connection that is frozen while the others continue.
    frozen_connection: Option<u64>,
    delay: Duration,
    /// See [`Proxy::take_round_trips`]. The last one ends at the given time.
    round_trips: u64,
    round_trip_ends_at: Option<Instant>,
    closed: bool,
    next: u64,
    /// The sockets of each connection: first the client's, and then the server's once it is connected.
    connections: HashMap<u64, Vec<TcpStream>>,
}

impl Proxy {
    /// Starts a proxy in front of the loopback port `upstream`, on which the server need not be listening yet.
    pub fn before(upstream: u16) -> Proxy {
        Proxy::on_port(super::run::free_port(), upstream)
    }

    /// Starts a proxy on a port that an earlier proxy may still be releasing.
    pub(super) fn on_port(port: u16, upstream: u16) -> Proxy {
        let listener = wait_some(seconds(60), "the proxy's port", || TcpListener::bind(("127.0.0.1", port)).ok());
        let shared = Arc::new(ProxyState::default());
        shared.lock().upstream = upstream;
        let accepting = Arc::clone(&shared);
        spawn(move || {
            for client in listener.incoming() {
                if accepting.lock().closed {
                    return;
                }
                if let Ok(client) = client {
                    let shared = Arc::clone(&accepting);
                    spawn(move || serve(&shared, client));
                }
            }
        });
        Proxy { port, upstream, shared }
    }

    /// Closes all open connections. New connections are still accepted.
    pub fn cut(&self) {
        let connections = std::mem::take(&mut self.shared.lock().connections);
        connections.values().flatten().for_each(end);
        self.shared.changed.notify_all();
    }

    /// Forwards new connections to another server, as after a failover behind one address. Open connections are not
    /// affected. If nothing listens on `upstream`, new connections fail.
    pub fn lead_to(&self, upstream: u16) {
        self.shared.lock().upstream = upstream;
    }

    /// Stops forwarding data and closes until [`Proxy::resume`]. New connections are accepted, and are frozen too.
    pub fn freeze(&self) {
        self.shared.lock().frozen = true;
    }

    /// Freezes only the connection that the server knows by this client port.
    #[track_caller]
    pub fn freeze_connection(&self, client_port: u16) {
        let mut state = self.shared.lock();
        let is_it =
            |ends: &Vec<TcpStream>| ends.iter().any(|end| end.local_addr().is_ok_and(|at| at.port() == client_port));
        let (connection, _) = state.connections.iter().find(|(_, ends)| is_it(ends)).expect("such a connection");
        state.frozen_connection = Some(*connection);
    }

    /// Delays every byte by `delay` in each direction.
    pub fn delay(&self, delay: Duration) {
        self.shared.lock().delay = delay;
    }

    /// Ends the freeze and the delay. Buffered data is forwarded in order.
    pub fn resume(&self) {
        let mut state = self.shared.lock();
        (state.frozen, state.frozen_connection, state.delay) = (false, None, Duration::ZERO);
        self.shared.changed.notify_all();
    }

    /// Returns how often the clients have sent data since the last call. Everything that they send before a delayed
    /// answer can have arrived counts once.
    pub fn take_round_trips(&self) -> u64 {
        std::mem::take(&mut self.shared.lock().round_trips)
    }

    pub fn connections(&self) -> usize {
        self.shared.lock().connections.len()
    }

    /// Returns the number of connections so far, including those that are closed.
    pub fn accepted(&self) -> u64 {
        self.shared.lock().next
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shared.lock().closed = true;
        self.cut();
        // This connection wakes the accepting thread.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

impl ProxyState {
    fn lock(&self) -> MutexGuard<'_, FaultsAndConnections> {
        self.state.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Waits while the connection is frozen. Returns None if it was cut.
    fn gate(&self, connection: u64) -> Option<()> {
        let mut state = self.lock();
        while (state.frozen || state.frozen_connection == Some(connection))
            && state.connections.contains_key(&connection)
        {
            state = self.changed.wait(state).unwrap_or_else(|poisoned| poisoned.into_inner());
        }
        state.connections.contains_key(&connection).then_some(())
    }

    /// Returns `None` if the proxy is closed or the connection was cut.
    fn register(&self, connection: Option<u64>, stream: &TcpStream) -> Option<u64> {
        let stream = stream.try_clone().ok()?;
        let mut state = self.lock();
        match connection {
            Some(connection) => state.connections.get_mut(&connection)?.push(stream),
            None if state.closed => return None,
            None => {
                state.next += 1;
                let number = state.next;
                state.connections.insert(number, vec![stream]);
            }
        }
        Some(connection.unwrap_or(state.next))
    }

    /// Returns when data that has just been read must be forwarded.
    fn due(&self, is_from_client: bool) -> Instant {
        let (mut state, now) = (self.lock(), Instant::now());
        if is_from_client && state.round_trip_ends_at.is_none_or(|end| end <= now) {
            state.round_trips += 1;
            state.round_trip_ends_at = Some(now + state.delay * 2);
        }
        now + state.delay
    }

    fn finish(&self, connection: u64) {
        let ends = self.lock().connections.remove(&connection);
        ends.iter().flatten().for_each(end);
    }
}

fn serve(shared: &Arc<ProxyState>, client: TcpStream) -> Option<()> {
    let connection = shared.register(None, &client)?;
    let server = shared.gate(connection).and_then(|()| {
        let upstream = shared.lock().upstream;
        TcpStream::connect(("127.0.0.1", upstream)).ok()
    });
    let Some(server) = server.filter(|server| shared.register(Some(connection), server).is_some()) else {
        shared.finish(connection);
        return None;
    };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (other_client, other_server) = (client.try_clone().ok()?, server.try_clone().ok()?);
    let back = {
        let shared = Arc::clone(shared);
        spawn(move || copy(&shared, connection, other_server, other_client, false))
    };
    copy(shared, connection, client, server, true);
    let _ = back.join();
    shared.finish(connection);
    Some(())
}

/// Copies data in one direction. The end of the stream is forwarded to the other side, and an error closes both sides.
fn copy(shared: &ProxyState, connection: u64, mut from: TcpStream, mut to: TcpStream, is_from_client: bool) {
    if pass(shared, connection, &mut from, &mut to, is_from_client).is_err() {
        shared.finish(connection);
    }
}

/// Keeps reading while earlier bytes are delayed, so that each byte is delayed once and does not also wait for those
/// before it.
fn pass(
    shared: &ProxyState,
    connection: u64,
    from: &mut TcpStream,
    to: &mut TcpStream,
    is_from_client: bool,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    // Each chunk is stored with the time at which it is due. An empty chunk is the end of the stream.
    let mut delayed: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    loop {
        let has_room = delayed.len() < DELAYED_CHUNKS && delayed.back().is_none_or(|(_, chunk)| !chunk.is_empty());
        if delayed.front().is_some_and(|(due, _)| !has_room || *due <= Instant::now())
            && let Some((due, chunk)) = delayed.pop_front()
        {
            pace(due);
            shared.gate(connection).ok_or(io::ErrorKind::ConnectionAborted)?;
            if chunk.is_empty() {
                return to.shutdown(Shutdown::Write);
            }
            to.write_all(&chunk)?;
            continue;
        }
        let until_due = delayed.front().map(|(due, _)| due.saturating_duration_since(Instant::now()));
        from.set_read_timeout(until_due.map(|timeout| timeout.max(Duration::from_millis(1))))?;
        match from.read(&mut buffer) {
            Ok(count) => delayed.push_back((shared.due(is_from_client), buffer[..count].to_vec())),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
}

fn end(stream: &TcpStream) {
    let _ = stream.shutdown(Shutdown::Both);
}

fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> thread::JoinHandle<T> {
    thread::Builder::new().name("proxy".into()).spawn(work).expect("a thread")
}
