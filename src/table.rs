//! Operations on the user's outbox table: cleanup, daily partitions, marks, recovery and replay. Streaming needs none
//! of them.

pub(crate) mod added_entries;
pub(crate) mod cleanup;
pub(crate) mod creation_time;
pub(crate) mod criteria;
pub(crate) mod days;
pub(crate) mod evidence;
pub(crate) mod find;
pub(crate) mod inserted_by;
pub(crate) mod joining;
pub(crate) mod last_row;
mod lookup;
pub(crate) mod marks;
pub(crate) mod order;
pub(crate) mod newest_rows;
pub(crate) mod polling_relay;
pub mod reader;
pub(crate) mod receipts;
pub mod recovery;
pub(crate) mod replay;
pub(crate) mod scans;
pub(crate) mod sweep;
pub(crate) mod unsent;
