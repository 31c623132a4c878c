//! The replication client. `connection` logs in, `stream` reads frames and sends status updates, and `protocol` encodes
//! and decodes them.

pub(crate) mod auth;
pub mod connection;
pub mod protocol;
pub mod stream;
