//! Clusters that the tests of a run use one at a time, because they freeze the brokers or delay their connections.
//!
//! A turn is a lock on a file, which the kernel releases however the test ends. Each test repairs what its predecessor
//! has left, so no test needs to end in an orderly way. The groups in `.config/nextest.toml` keep these tests from
//! occupying nextest's slots while they wait for their turns.

use rdkafka::admin::{NewTopic, TopicReplication};

use super::{Kafka, KafkaBuilder, leftovers, options};
use crate::{block_on, seconds, shared, unique, wait_for};

impl Kafka {
    /// Waits for a turn on a broker that the test may freeze, but not stop. It has no topics.
    pub fn turn_on_one_broker() -> Kafka {
        take_turn(Kafka::builder(), "kafka-one-broker")
    }

    /// Does the same for two brokers that have proxies.
    pub fn turn_on_two_brokers() -> Kafka {
        take_turn(Kafka::builder().brokers(2).heap("256m").proxied(), "kafka-two-brokers")
    }

    /// Returns whether the controller has placed a new topic on all brokers. It fences a broker that was frozen, which the
    /// broker's own metadata shows only later.
    fn accepts_a_topic(&self) -> bool {
        let name = format!("probe-{}", unique());
        let topic = NewTopic::new(&name, 1, TopicReplication::Fixed(self.brokers.len() as i32));
        let created = block_on(self.admin().create_topics([&topic], &options()));
        let is_created = created.is_ok_and(|topics| topics.iter().all(Result::is_ok));
        if is_created {
            wait_for(seconds(60), "the new topic to be listed", || self.topics().contains(&name));
        }
        is_created
    }
}

fn take_turn(builder: KafkaBuilder, name: &str) -> Kafka {
    let turn = shared::lock(&shared::path(&format!("{name}-turn")));
    let kafka = Kafka { _turn: Some(turn), ..builder.start_shared(name) };
    kafka.resume();
    wait_for(seconds(60), "the brokers to accept a topic", || kafka.accepts_a_topic());
    leftovers::delete(&kafka, &kafka.topics());
    kafka
}
