//! Describes, creates and checks topics and privileges through librdkafka, whichever producer publishes the records.

pub(crate) mod client;
pub(crate) mod commands;
mod creation;
pub(crate) mod description;
pub(crate) mod limits;
pub(super) mod metadata_worker;
mod missing_topics;
mod placing;
pub(super) mod replicas;
