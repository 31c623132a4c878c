//! Marking, deleting and pruning rows that are in Kafka.

mod after_publish;
mod combinations;
mod costs;
mod daily_partitions;
mod evidence;
mod identity;
mod interval;
mod locks;
mod privileges;
mod rejected_rows;
pub(crate) mod ring;
mod stored_settings;
mod unpublished_rows;
