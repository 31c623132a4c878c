//! One file per command. A command takes the configuration and its own options, writes results to standard output, and
//! says with its exit code how it went.

pub mod bench;
mod certificates;
pub mod cli;
pub mod completions;
pub mod config;
mod confirm;
pub mod demo;
pub mod doctor;
pub mod hand_back;
pub mod man;
pub mod parked;
mod progress;
pub mod prune;
pub mod recover;
pub mod replay;
pub mod run;
pub mod setup;
pub mod shards;
pub mod status;
pub mod tail;
pub mod teardown;
pub mod top;
pub mod version;
