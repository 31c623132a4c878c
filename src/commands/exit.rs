//! Defines the exit codes of the process.

use crate::failure::FailureKind;

/// The command succeeded, or the relay was stopped by a signal.
pub const DONE: u8 = 0;

/// Returns the exit code of a command that has failed.
pub fn code(kind: FailureKind) -> u8 {
    match kind {
        FailureKind::CheckFailed => 1,
        FailureKind::Usage => 2,
        FailureKind::Unreachable => 69,
        FailureKind::Bug => 70,
        FailureKind::Temporary => 75,
        FailureKind::NotPermitted => 77,
        FailureKind::Configuration => 78,
        FailureKind::Decision => 100,
    }
}
