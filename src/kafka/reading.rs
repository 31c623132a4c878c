//! Reads topics through librdkafka's consumers, whichever producer publishes the records. No consumer joins a group.

pub(crate) mod consumer;
pub(crate) mod groups;
pub mod read_back;
pub(crate) mod sample;
pub mod phantoms;
pub(crate) mod scanner;
pub mod search;
