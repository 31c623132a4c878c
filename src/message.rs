//! A row becomes an [`outbox::OutboxMessage`], and that a [`router::Record`]. No I/O, and no input causes a panic.

pub mod outbox;
pub mod receipt;
pub mod router;
