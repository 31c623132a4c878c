//! Switching to walpost from another relay, and back.

mod debezium;
mod earlier_release;
mod existing_slot;
mod polling_relay;
