//! Marking, deleting and pruning rows that are in Kafka.

mod after_publish;
mod combinations;
mod evidence;
mod privileges;
mod unpublished_rows;
