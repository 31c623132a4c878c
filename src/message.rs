//! Converts a row to an [`outbox::OutboxMessage`], and then to a Kafka [`router::Record`]. This module does no I/O, and
//! no input makes it panic.

pub(crate) mod identity;
pub mod outbox;
pub mod receipt;
pub mod router;
