//! The notifications that `run` sends to systemd (`Type=notify`), read from a real `NOTIFY_SOCKET`. Neither Postgres
//! nor Kafka is available here, which is when a supervisor must not take the relay for dead.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use kit::*;

/// A Unix socket that receives the relay's `sd_notify` messages in place of systemd, and buffers them until a test
/// waits for them.
struct NotifySocket {
    socket: UnixDatagram,
    path: String,
    told: Vec<String>,
}

impl NotifySocket {
    fn new() -> NotifySocket {
        let path = new_dir("systemd").join("notify");
        let socket = UnixDatagram::bind(&path).expect("a socket");
        NotifySocket { socket, path: path.to_str().expect("a plain path").to_owned(), told: Vec::new() }
    }

    /// Waits for the first line that starts with `begins`, and removes it from the buffer.
    #[track_caller]
    fn wait(&mut self, begins: &str, patience: Duration) -> String {
        self.socket.set_nonblocking(true).expect("a socket");
        let mut datagram = [0; 4096];
        wait_some(patience, &format!("the notification {begins}"), || {
            while let Ok(length) = self.socket.recv(&mut datagram) {
                self.told.extend(String::from_utf8_lossy(&datagram[..length]).lines().map(str::to_owned));
            }
            let found = self.told.iter().position(|line| line.starts_with(begins))?;
            Some(self.told.remove(found))
        })
    }
}

#[test]
fn systemd_is_notified_while_both_servers_are_unavailable() {
    let mut systemd = NotifySocket::new();
    let relay = walpost("run")
        .env("WALPOST_DATABASE_URL", format!("postgres://app@127.0.0.1:{}/app", free_port()))
        .env("WALPOST_BROKERS", format!("127.0.0.1:{}", free_port()))
        .env("NOTIFY_SOCKET", systemd.path.clone())
        .env("WATCHDOG_USEC", "900000")
        .spawn();
    systemd.wait("READY=1", seconds(20));
    let status = systemd.wait("STATUS=starting: no broker answers", seconds(20));
    assert!(relay.readyz().1.starts_with(&status["STATUS=".len()..]), "{status}");
    for _ in 0..3 {
        systemd.wait("WATCHDOG=1", seconds(5));
    }
    assert!(!systemd.told.iter().any(|line| line == "READY=1"), "ready once");
    relay.sigterm();
    systemd.wait("STOPPING=1", seconds(10));
    assert_eq!(relay.wait_exit(seconds(40)), 0);
}

#[test]
fn a_relay_with_wrong_settings_never_reports_ready() {
    let systemd = NotifySocket::new();
    let wrong = walpost("run")
        .env("WALPOST_DATABASE_URL", "postgres://app@127.0.0.1/app")
        .env("WALPOST_BROKERS", "127.0.0.1:1")
        .env("WALPOST_KAFKA_SSL_CA_LOCATION", "/nowhere/ca.pem")
        .env("WALPOST_KAFKA_SECURITY_PROTOCOL", "ssl")
        .env("NOTIFY_SOCKET", systemd.path.clone());
    assert_eq!(wrong.output(seconds(20)).code, 78);
    systemd.socket.set_nonblocking(true).expect("a socket");
    let mut datagram = [0; 4096];
    while let Ok(length) = systemd.socket.recv(&mut datagram) {
        assert!(!datagram[..length].starts_with(b"READY=1"), "{}", String::from_utf8_lossy(&datagram[..length]));
    }
}
