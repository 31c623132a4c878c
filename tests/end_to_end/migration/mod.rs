//! Switching to walpost from another relay, and back.

mod debezium;
mod existing_slot;
mod polling_relay;
