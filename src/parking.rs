//! Keeps the messages that cannot be sent yet in `walpost.parked_messages`, in one queue for each key, and
//! lists the rows that are not due yet.
//!
//! `queues` and `buffer` are the state that the stream holds in memory, and perform no I/O. The other modules read and
//! write the table. The stream reaches them only by sending `requests` to its control connection.

pub(crate) mod buffer;
pub mod gaps;
pub mod messages;
pub(crate) mod overview;
pub mod queues;
pub mod requests;
pub mod waiting_rows;
pub(crate) mod stranger_tables;
pub(crate) mod vanished_row;
