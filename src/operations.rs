//! Provides the operations on the servers that the commands share with recovery and cleanup. Each combines several
//! lower modules, and reports a [`Failure`](crate::failure::Failure) with its remedy. None of them prints or prompts.

pub(crate) mod background;
pub(crate) mod connect;
pub(crate) mod copies;
pub mod outbox;
pub(crate) mod shards;
pub mod slot_admin;
