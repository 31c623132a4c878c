//! The client of a relay's test channel (`src/test_channel.rs`), which only a build with the feature `simulation` has.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use super::wait::{seconds, wait_for};

/// A relay that is paused, or whose rows cannot be delivered, does not answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The sockets of all relays that this process has started and not yet dropped.
static SOCKETS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// The channel of one relay.
pub(crate) struct Channel(PathBuf);

/// Holds a relay at a point until it is dropped.
#[must_use = "the relay continues when this is dropped"]
pub struct HeldPoint {
    _connection: UnixStream,
}

impl Channel {
    /// Tells the relay that `command` will start to open its socket in `dir`.
    pub(crate) fn of(command: &mut Command, dir: &Path) -> Channel {
        let path = dir.join("socket");
        command.env("RELAY_TEST_SOCKET", &path);
        SOCKETS.lock().expect("no panic under this lock").push(path.clone());
        Channel(path)
    }

    /// Does nothing if the binary has no channel.
    #[track_caller]
    pub(crate) fn settle(&self) {
        if self.0.exists() {
            self.request("settle");
        }
    }

    #[track_caller]
    pub(crate) fn hold_at(&self, point: &str) -> HeldPoint {
        assert!(self.0.exists(), "this test needs a binary that was built with the feature `simulation`");
        HeldPoint { _connection: self.request(&format!("hold {point}")) }
    }

    #[track_caller]
    fn request(&self, request: &str) -> UnixStream {
        let mut connection = send(&self.0, request).expect("a relay that is running");
        wait_for(seconds(60), &format!("the answer to `{request}`"), || match read_answer(&mut connection) {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => false,
            Err(error) => panic!("the relay has not answered `{request}`: {error}"),
        });
        connection
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        SOCKETS.lock().expect("no panic under this lock").retain(|path| *path != self.0);
    }
}

/// Asks every running relay to move its checkpoint and its horizon to the present. Returns whether there is such a
/// relay, and all of them have done so.
pub(crate) fn settle_horizons() -> bool {
    let sockets = SOCKETS.lock().expect("no panic under this lock").clone();
    let (mut answered, mut silent) = (0, 0);
    for path in sockets {
        match send(&path, "settle horizon").and_then(|mut connection| read_answer(&mut connection)) {
            Ok(()) => answered += 1,
            // The relay has exited.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
            Err(_) => silent += 1,
        }
    }
    answered > 0 && silent == 0
}

fn send(path: &Path, request: &str) -> io::Result<UnixStream> {
    let mut connection = UnixStream::connect(path)?;
    connection.set_read_timeout(Some(ANSWER_WITHIN))?;
    connection.write_all(format!("{request}\n").as_bytes())?;
    Ok(connection)
}

fn read_answer(connection: &mut UnixStream) -> io::Result<()> {
    let mut answer = [0; 5];
    connection.read_exact(&mut answer)?;
    assert_eq!(&answer, b"done\n", "the relay knows the request");
    Ok(())
}
