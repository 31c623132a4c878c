//! Failures and changes of the Kafka cluster.

mod added_partitions;
mod broker_faults;
mod cluster_move;
mod direct_producer;
mod hosted;
mod leader_election;
mod many_topics;
mod one_bad_broker;
mod outage;
mod producer_switch;
mod refusals;
mod repeated_faults;
mod shard_read_back;
mod single_replica;
mod stuck_partition;
