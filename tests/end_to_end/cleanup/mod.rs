//! Marking, deleting and pruning rows that are in Kafka.

mod after_publish;
mod unpublished_rows;
