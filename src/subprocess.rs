//! Runs another program for its output, with limits on its time and on what it prints.

use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use crate::units::human_bytes;

/// The limit of standard output. Standard error is truncated to the same length.
const OUTPUT_BYTES_MAX: u64 = crate::files::SECRET_BYTES_MAX;
const TIMEOUT: Duration = Duration::from_secs(30);
/// A process that the program left running may keep standard error open.
const STDERR_TIMEOUT: Duration = Duration::from_millis(200);
const POLL_EVERY: Duration = Duration::from_millis(5);

/// Runs the program and blocks until it has exited. If it exceeds a limit, it is killed together with the processes
/// that it started.
pub(crate) fn output_limited(command: &mut Command) -> io::Result<Output> {
    output_within(command, TIMEOUT)
}

fn output_within(command: &mut Command, timeout: Duration) -> io::Result<Output> {
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0).spawn()?;
    collect(&mut child, timeout).inspect_err(|_| {
        // SAFETY: the child leads this process group. It has not been waited for, so its id cannot have been reused.
        unsafe { libc::killpg(child.id().cast_signed(), libc::SIGKILL) };
        let _ = child.wait();
    })
}

fn collect(child: &mut Child, timeout: Duration) -> io::Result<Output> {
    let until = Instant::now() + timeout;
    let late = || io::Error::new(io::ErrorKind::TimedOut, format!("it did not finish within {} s", timeout.as_secs()));
    let stdout = read_in_background(child.stdout.take())?;
    let stderr = read_in_background(child.stderr.take())?;
    let stdout = stdout.recv_timeout(timeout).map_err(|_| late())?;
    if stdout.len() as u64 > OUTPUT_BYTES_MAX {
        let text = format!("it printed more than the limit of {}", human_bytes(OUTPUT_BYTES_MAX));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    while Instant::now() < until {
        if let Some(status) = child.try_wait()? {
            return Ok(Output { status, stdout, stderr: stderr.recv_timeout(STDERR_TIMEOUT).unwrap_or_default() });
        }
        thread::sleep(POLL_EVERY);
    }
    Err(late())
}

/// Sends at most one byte more than the limit. The rest is discarded, so that the program never blocks on the pipe.
fn read_in_background(pipe: Option<impl Read + Send + 'static>) -> io::Result<Receiver<Vec<u8>>> {
    let mut pipe = pipe.expect("the stream is piped");
    let (sender, receiver) = mpsc::channel();
    thread::Builder::new().name("subprocess".into()).spawn(move || {
        let mut bytes = Vec::new();
        let _ = pipe.by_ref().take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut bytes);
        let _ = sender.send(bytes);
        let _ = io::copy(&mut pipe, &mut io::sink());
    })?;
    Ok(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, timeout: Duration) -> io::Result<Output> {
        output_within(Command::new("sh").args(["-c", script]), timeout)
    }

    #[test]
    fn endless_output_and_a_program_that_hangs_are_errors() {
        assert_eq!(shell("yes | cat", TIMEOUT).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        for script in ["tail -f /dev/null", "exec tail -f /dev/null >/dev/null"] {
            assert_eq!(shell(script, Duration::from_millis(50)).unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }

    #[test]
    fn long_standard_error_does_not_block_the_program() {
        let output = shell("head -c 1000000 /dev/zero >&2; echo done; exit 3", TIMEOUT).unwrap();
        assert_eq!((output.status.code(), &output.stdout[..]), (Some(3), &b"done\n"[..]));
        assert!(output.stderr.len() as u64 <= OUTPUT_BYTES_MAX + 1);
    }
}
