//! Switching to walpost from another relay, and back.

mod connect;
mod debezium;
mod existing_topics;
mod formats;
mod earlier_release;
mod existing_slot;
mod init;
mod poller_kinds;
mod polling_relay;
mod slips;
mod take_over;
mod verdict;
