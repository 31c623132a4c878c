//! The replication protocol: `connection` logs in, `stream` reads CopyBoth and sends status updates, `protocol` has the frames.

pub(crate) mod auth;
pub mod connection;
pub mod protocol;
pub mod stream;
