//! Describes, creates and checks topics and privileges through librdkafka, whichever producer publishes the records.

pub(crate) mod client;
pub(crate) mod commands;
mod creation;
pub(crate) mod limits;
pub(super) mod metadata_worker;
mod missing_topics;
pub(super) mod replicas;
pub(crate) mod rights;
