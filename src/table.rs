//! Operations on the user's outbox table: cleanup, partitions, marks, recovery and replay. Streaming needs none
//! of them.

pub(crate) mod added_entries;
pub mod cleanup;
pub(crate) mod creation_time;
pub mod criteria;
pub(crate) mod days;
pub(crate) mod evidence;
pub mod find;
pub(crate) mod inserted_by;
pub(crate) mod joining;
pub(crate) mod last_row;
mod lookup;
pub mod marks;
pub(crate) mod merged_rows;
pub(crate) mod order;
pub(crate) mod newest_rows;
pub(crate) mod partitions;
pub(crate) mod polling_relay;
pub(crate) mod pre_slot_rows;
pub(crate) mod poller_marks;
pub(crate) mod pruned_rows;
pub mod reader;
pub mod receipts;
pub mod recovery;
pub mod replay;
pub(crate) mod ring;
pub mod scans;
pub(crate) mod scheduled;
pub mod sweep;
pub(crate) mod unsent;
