//! Which partitions the current producer has *opened*. The first record for a partition is sent alone until it is
//! acknowledged.
//!
//! A broker that does not know a producer in a partition accepts *any* first sequence number. A new partition may reject one
//! batch (`NOT_LEADER_OR_FOLLOWER`: metadata names the leader just before it leads) and accept the next, which is already in
//! flight. librdkafka then reports the rejected batch as stored without resending it, because it applies an acknowledgement
//! to all earlier batches. On Apache Kafka 4.3 this lost a few rows in ten thousand of topics created under load. After the
//! first acknowledgement the broker knows the sequence and rejects a gap.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::kafka::TopicId;

/// Well before a broker forgets an idle producer (`producer.id.expiration.ms`, a day by default).
const REOPEN_AFTER: Duration = Duration::from_secs(600);

#[derive(Default)]
pub struct PartitionStates(HashMap<(TopicId, u32), Partition>);

struct Partition {
    state: PartitionState,
    /// Of the last acknowledged record, or -1.
    offset: i64,
}

enum PartitionState {
    Closed,
    /// Until the record with this ticket is acknowledged.
    Opening(usize),
    /// With the time of the last acknowledgement.
    Open(Instant),
}

impl PartitionStates {
    pub fn accepts(&self, topic: TopicId, partition: u32) -> bool {
        !matches!(self.0.get(&(topic, partition)), Some(Partition { state: PartitionState::Opening(_), .. }))
    }

    /// For a new producer, which no partition knows.
    pub fn close_all(&mut self) {
        self.0.values_mut().for_each(|partition| partition.state = PartitionState::Closed);
    }

    pub fn produced(&mut self, topic: TopicId, partition: u32, ticket: usize, now: Instant) {
        let partition =
            self.0.entry((topic, partition)).or_insert(Partition { state: PartitionState::Closed, offset: -1 });
        match partition.state {
            PartitionState::Opening(_) => {}
            PartitionState::Open(last) if now - last <= REOPEN_AFTER => {}
            PartitionState::Open(_) | PartitionState::Closed => partition.state = PartitionState::Opening(ticket),
        }
    }

    /// Returns the previous offset if it was not lower. Acknowledgements come in offset order, so the partition has then lost
    /// records.
    pub fn delivered(&mut self, topic: TopicId, number: u32, ticket: usize, offset: i64, now: Instant) -> Option<i64> {
        let partition = self.0.get_mut(&(topic, number))?;
        match partition.state {
            PartitionState::Opening(opener) if opener != ticket => {}
            PartitionState::Opening(_) | PartitionState::Open(_) => partition.state = PartitionState::Open(now),
            PartitionState::Closed => {}
        }
        let before = std::mem::replace(&mut partition.offset, offset);
        (offset <= before).then_some(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_record_of_a_partition_travels_alone_until_it_is_acknowledged() {
        let (mut states, now, topic) = (PartitionStates::default(), Instant::now(), TopicId(0));
        assert!(states.accepts(topic, 3));
        states.produced(topic, 3, 7, now);
        assert!(!states.accepts(topic, 3));
        assert!(states.accepts(topic, 4) && states.accepts(TopicId(1), 3), "others go on");
        states.delivered(topic, 3, 6, 0, now);
        assert!(!states.accepts(topic, 3), "another record's acknowledgement opens nothing");
        states.delivered(topic, 3, 7, 1, now);
        states.produced(topic, 3, 8, now);
        assert!(states.accepts(topic, 3));
    }

    #[test]
    fn a_partition_that_goes_on_below_its_end_has_lost_records_also_with_another_producer() {
        let (mut states, now, topic) = (PartitionStates::default(), Instant::now(), TopicId(0));
        let mut delivered = |ticket, offset| {
            states.close_all();
            states.produced(topic, 0, ticket, now);
            states.delivered(topic, 0, ticket, offset, now)
        };
        assert_eq!((delivered(1, 0), delivered(2, 1), delivered(3, 17)), (None, None, None));
        assert_eq!((delivered(4, 3), delivered(5, 4)), (Some(17), None), "told once");
        assert_eq!(delivered(6, 0), Some(4));
    }

    #[test]
    fn a_partition_that_was_silent_for_long_is_reopened() {
        let (mut states, topic) = (PartitionStates::default(), TopicId(0));
        let now = Instant::now();
        states.produced(topic, 0, 1, now);
        states.delivered(topic, 0, 1, 0, now);
        let later = now + REOPEN_AFTER + Duration::from_secs(1);
        states.produced(topic, 0, 2, later);
        assert!(!states.accepts(topic, 0));
    }
}
