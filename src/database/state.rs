//! walpost's own tables in the schema `walpost`. Every later release must be able to read what is stored in them.

pub(crate) mod pre_slot_rows;
pub mod checkpoint;
pub mod receipts;
pub mod shard_layout;
pub(crate) mod definition;
mod earlier_rows;
pub(crate) mod epoch;
pub(crate) mod first_start;
pub(crate) mod hosts;
pub(crate) mod interval;
pub(crate) mod leader;
pub(crate) mod notes;
pub(crate) mod other_outboxes;
pub(crate) mod owner;
pub(crate) mod pruning;
pub mod shards;
pub mod steps;
pub(crate) mod table_list;
pub(crate) mod topics;
pub mod recovery_note;
