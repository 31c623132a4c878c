//! The column `walpost.checkpoint.holder`. Its prefix tells which command has set the state, and therefore which command
//! must be repeated after an interruption.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;

/// Returns the name of a streaming relay. `started` is the time since 1970, and must remain the last word.
pub fn of_relay(host: &str, process_id: u32, started: Duration) -> String {
    format!("{host} pid {process_id} {}", started.as_nanos())
}

/// A command that sets the state of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HoldingCommand {
    Recover,
    /// A backfill remains the holder until a relay signs on, because only until then is there nothing more to backfill.
    Backfill,
    /// It becomes the holder once all rows are marked.
    HandBack,
    Replay,
    /// A relay that recovers by itself.
    Run,
}

impl HoldingCommand {
    /// Returns the command line, with which the stored name of the holder begins.
    pub const fn as_str(self) -> &'static str {
        match self {
            HoldingCommand::Recover => "walpost recover",
            HoldingCommand::Backfill => "walpost backfill",
            HoldingCommand::HandBack => "walpost hand-back",
            HoldingCommand::Replay => "walpost replay",
            HoldingCommand::Run => "walpost run",
        }
    }

    /// Returns this process as a holder.
    pub fn holder(self) -> CheckpointHolder {
        self.holder_with_id(std::process::id())
    }

    pub(super) fn holder_with_id(self, process_id: u32) -> CheckpointHolder {
        CheckpointHolder { name: format!("{}, process {process_id}", self.as_str()), command: Some(self) }
    }
}

/// The process that set the state of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct CheckpointHolder {
    name: String,
    /// `None` for a relay.
    pub(crate) command: Option<HoldingCommand>,
}

impl CheckpointHolder {
    /// Returns the stored name.
    pub fn as_str(&self) -> &str {
        &self.name
    }
}

impl From<String> for CheckpointHolder {
    fn from(name: String) -> CheckpointHolder {
        use HoldingCommand::{Backfill, HandBack, Recover, Replay, Run};
        let command = [Recover, Backfill, HandBack, Replay, Run].into_iter().find(|it| name.starts_with(it.as_str()));
        CheckpointHolder { name, command }
    }
}

impl fmt::Display for CheckpointHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
