//! Operations on the user's outbox table: cleanup, daily partitions, marks, recovery and replay. Streaming needs none
//! of them.

pub mod cleanup;
pub mod days;
pub mod evidence;
pub mod find;
pub mod joining;
pub mod last_row;
pub mod lookup;
pub mod marks;
pub mod order;
pub mod reader;
pub mod receipts;
pub mod recovery;
pub mod replay;
pub mod sweep;
pub mod unsent;
