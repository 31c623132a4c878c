//! walpost's own tables in the schema `walpost`. Every later release must be able to read what is stored here.

pub mod backlog;
pub mod checkpoint;
pub mod shard_layout;
pub mod epoch;
pub mod first_rows;
pub mod parked;
pub mod shards;
pub mod steps;
pub mod parking;
