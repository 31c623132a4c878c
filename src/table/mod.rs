//! Work on the user's outbox table: clean-up, daily partitions, marks, recovery and replay. Streaming needs none of it.

pub mod cleanup;
mod cleanup_unsupported;
pub mod days;
pub mod marks;
pub mod recovery;
pub mod replay;
pub mod reader;
