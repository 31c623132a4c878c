//! Passes rows to the stream's publisher outside a session, for recovery, backfill, replay and a takeover.
//! [`table_publisher`] reads them from a table, and [`slot_publisher`] from the copy of another slot.

pub(crate) mod copied_slot;
mod driving;
mod error;
pub(crate) mod slot_publisher;
pub(crate) mod table_publisher;

pub(crate) use error::PublishError;
