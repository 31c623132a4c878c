//! Work on the user's outbox table: clean-up, daily partitions, marks, recovery and replay. Streaming needs none of it.

pub mod cleanup;
pub mod days;
pub mod evidence;
pub mod marks;
pub mod order;
pub mod reader;
pub mod receipts;
pub mod recovery;
pub mod replay;
pub mod sweep;
