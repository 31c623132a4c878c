//! Which partitions the producer in use has opened. The first record for a partition travels alone until it is
//! acknowledged.
//!
//! A broker that knows nothing of a producer in a partition accepts *any* sequence number as its first. A partition that
//! has just been made may refuse one batch (`NOT_LEADER_OR_FOLLOWER`: metadata name the leader a moment before it leads)
//! and accept the next one that is already under way. librdkafka then reports the refused one as stored, without sending it
//! again: it takes an acknowledgement as one for all batches before it. Seen on Apache Kafka 4.3: some rows in ten thousand of
//! topics that came into being under load. Once the first record is acknowledged the broker knows the sequence, and refuses
//! a gap.
//!
//! And up to where each partition was filled: one that goes on below that has lost records that it had acknowledged.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::kafka::TopicId;

/// A broker forgets a producer that was silent (`producer.id.expiration.ms`, a day by default): long before that the
/// partition is opened anew.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);

/// See the module.
#[derive(Default)]
pub struct Opened {
    partitions: HashMap<(TopicId, u32), Partition>,
}

struct Partition {
    state: State,
    /// The offset of the record that was acknowledged last; -1: none yet.
    last: i64,
}

enum State {
    /// By this producer, not yet.
    Closed,
    /// Until the record with this ticket is acknowledged.
    Opening(usize),
    /// With the moment of the last acknowledgement.
    Open(Instant),
}

impl Opened {
    /// Whether a record may go to the partition now.
    pub fn may_feed(&self, topic: TopicId, partition: u32) -> bool {
        !matches!(self.partitions.get(&(topic, partition)), Some(Partition { state: State::Opening(_), .. }))
    }

    /// Another producer takes over, which no partition knows.
    pub fn close_all(&mut self) {
        for partition in self.partitions.values_mut() {
            partition.state = State::Closed;
        }
    }

    /// A record went to the partition.
    pub fn fed(&mut self, topic: TopicId, partition: u32, ticket: usize, now: Instant) {
        let partition =
            self.partitions.entry((topic, partition)).or_insert(Partition { state: State::Closed, last: -1 });
        let fresh = match partition.state {
            State::Open(last) => now.saturating_duration_since(last) > FORGOTTEN_AFTER,
            State::Opening(_) => false,
            State::Closed => true,
        };
        if fresh {
            partition.state = State::Opening(ticket);
        }
    }

    /// A record was acknowledged, at this offset. The offset of the one before it, where that was no lower: the partition has
    /// lost it. Acknowledgements of a partition come in the order of its offsets.
    pub fn delivered(
        &mut self,
        topic: TopicId,
        partition: u32,
        ticket: usize,
        offset: i64,
        now: Instant,
    ) -> Option<i64> {
        let partition = self.partitions.get_mut(&(topic, partition))?;
        match partition.state {
            State::Opening(opener) if opener != ticket => {}
            State::Opening(_) | State::Open(_) => partition.state = State::Open(now),
            State::Closed => {}
        }
        let before = std::mem::replace(&mut partition.last, offset);
        (offset <= before).then_some(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_record_of_a_partition_travels_alone_until_it_is_acknowledged() {
        let (mut opened, now, topic) = (Opened::default(), Instant::now(), TopicId(0));
        assert!(opened.may_feed(topic, 3));
        opened.fed(topic, 3, 7, now);
        assert!(!opened.may_feed(topic, 3));
        assert!(opened.may_feed(topic, 4) && opened.may_feed(TopicId(1), 3), "others go on");
        opened.delivered(topic, 3, 6, 0, now);
        assert!(!opened.may_feed(topic, 3), "another record's acknowledgement opens nothing");
        opened.delivered(topic, 3, 7, 1, now);
        opened.fed(topic, 3, 8, now);
        assert!(opened.may_feed(topic, 3));
    }

    #[test]
    fn a_partition_that_goes_on_below_its_end_has_lost_records_also_with_another_producer() {
        let (mut opened, now, topic) = (Opened::default(), Instant::now(), TopicId(0));
        let mut delivered = |ticket, offset| {
            opened.close_all();
            opened.fed(topic, 0, ticket, now);
            opened.delivered(topic, 0, ticket, offset, now)
        };
        assert_eq!((delivered(1, 0), delivered(2, 1), delivered(3, 17)), (None, None, None));
        assert_eq!((delivered(4, 3), delivered(5, 4)), (Some(17), None), "told once");
        assert_eq!(delivered(6, 0), Some(4));
    }

    #[test]
    fn a_partition_that_was_silent_for_long_is_opened_anew() {
        let (mut opened, topic) = (Opened::default(), TopicId(0));
        let now = Instant::now();
        opened.fed(topic, 0, 1, now);
        opened.delivered(topic, 0, 1, 0, now);
        let later = now + FORGOTTEN_AFTER + Duration::from_secs(1);
        opened.fed(topic, 0, 2, later);
        assert!(!opened.may_feed(topic, 0));
    }
}
