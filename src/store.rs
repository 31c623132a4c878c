//! walpost's own tables in the schema `walpost`. Every later release must be able to read what is stored in them.

pub mod backlog;
pub mod checkpoint;
pub mod closing;
pub mod receipts;
pub mod shard_layout;
pub mod definition;
mod earlier_rows;
pub mod epoch;
pub mod failovers;
pub mod interval;
pub mod leader;
pub mod notes;
pub mod parked;
pub mod shards;
pub mod steps;
pub mod table_list;
pub mod take_over;
pub mod development;
pub mod parked_queues;
