//! The consumer that reads the ends of partitions. It joins no group, commits nothing, creates no topic, and
//! keeps little in memory: see [`properties::tail`](crate::kafka::properties::tail). Each call blocks, within the ask's time.
//!
//! Topics are read together where several are asked for: one after the other, a thousand of them would take half a minute.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};

use crate::kafka::tail::backwards::{Backwards, Progress};
use crate::kafka::tail::events::{Heard, Queue, Record};
use crate::kafka::tail::listener::Listener;
use crate::kafka::tail::own::OwnNames;
use crate::kafka::tail::{Cut, Limits, Question, Tail, TailError, Tails};

/// A record counts as so many bytes at least: what librdkafka needs for it besides its content.
const RECORD_BYTES: u64 = 256;
/// Offsets that are read at once, over all partitions.
const OFFSETS_AT_ONCE: i64 = 32_768;
/// Partitions that are read at once.
const PARTITIONS_AT_ONCE: usize = 1_000;
/// A partition with so long a chunk goes before the others: where there is too much to read in all, some tails are then
/// read whole, and a tail that is not helps little.
const LONG_CHUNK: i64 = 256;
/// Between two looks at whether nobody wants the answer any more.
const SLICE: Duration = Duration::from_millis(100);
/// What is not read by then is read alone.
const TOGETHER_WITHIN: Duration = Duration::from_secs(5);
/// Why a connection failed is told by another way, and a moment later.
const REASON_WITHIN: Duration = Duration::from_millis(300);

/// See the module.
pub struct Client {
    pub(super) consumer: BaseConsumer<Listener>,
}

/// A partition: its topic's place among the questions, and its number.
pub type Place = (usize, i32);

/// Some topics while they are read together.
pub struct Reading<'a> {
    pub questions: &'a [Question],
    pub stopping: &'a AtomicBool,
    names: &'a OwnNames,
    within: Duration,
    until: Instant,
    bytes_left: u64,
    bytes: u64,
    /// Records and ends of partitions.
    heard: u64,
    topics: HashMap<&'a [u8], usize>,
    partitions: HashMap<Place, Backwards>,
    /// Topics that may not be read.
    refused: HashMap<usize, Code>,
}

/// Why a topic cannot be read.
#[derive(Clone)]
pub enum Trouble {
    /// A partition without a leader, a leader that has just changed, no answer: it will be another way in a moment.
    Passing(String),
    NotAllowed(Code),
    /// Nobody wants the answer any more.
    Ended,
}

/// What came out for a topic.
pub enum Outcome {
    Told(Result<Tails, TailError>),
    /// Not what there is of it: something is in its way, or in that of all that were read together. Whatever was asked for
    /// alone is told.
    AskAlone,
}

impl Client {
    /// Contacts no broker before it returns.
    pub fn open(settings: &ClientConfig) -> KafkaResult<Client> {
        Ok(Client { consumer: BaseConsumer::from_config_and_context(settings, Listener::default())? })
    }

    /// The tails that are asked for, in the order of the questions: each about another topic, all with the same confirmed
    /// LSN. After an error, or where time ran out, this client should not be used again.
    pub fn tails(
        &self,
        questions: &[Question],
        names: &OwnNames,
        limits: Limits,
        stopping: &AtomicBool,
    ) -> Vec<Outcome> {
        let alone = questions.len() == 1;
        let within = if alone { limits.within } else { limits.within.min(TOGETHER_WITHIN) };
        let mut reading = Reading {
            questions,
            stopping,
            names,
            within,
            until: Instant::now() + within,
            bytes_left: limits.bytes,
            bytes: 0,
            heard: 0,
            topics: questions.iter().enumerate().map(|(index, question)| (question.topic.as_bytes(), index)).collect(),
            partitions: HashMap::new(),
            refused: HashMap::new(),
        };
        let ends = self.ends(&reading);
        let filled = ends.iter().flatten().flatten().filter(|end| end.low < end.high).count();
        for ((index, question), ends) in questions.iter().enumerate().zip(&ends) {
            for end in ends.iter().flatten() {
                let plan = Backwards::new(end.low, end.high, filled, limits.records, question.confirmed);
                reading.partitions.insert((index, end.partition), plan);
            }
        }
        let read = match filled {
            0 => Ok(()),
            _ => {
                let read = self.read(&mut reading);
                // What is fetched from here on would be for nobody.
                let _ = self.consumer.unassign();
                read
            }
        };
        // Of topics that are read together, those that were read by then are told all the same.
        let broken = read.err().filter(|_| alone);
        let outcomes = questions.iter().enumerate().zip(ends).map(|((index, question), ends)| {
            let refused = reading.refused.get(&index).map(|code| Trouble::NotAllowed(*code));
            match ends.err().or(refused).or_else(|| broken.clone()) {
                None => reading.outcome(index, question),
                Some(trouble) if alone => Outcome::Told(Err(reading.error(&question.topic, trouble))),
                Some(_) => Outcome::AskAlone,
            }
        });
        outcomes.collect()
    }

    /// Reads chunk after chunk, the short tails first.
    fn read(&self, reading: &mut Reading<'_>) -> Result<(), Trouble> {
        let Some(queue) = Queue::of(&self.consumer) else { return Err(Trouble::Ended) };
        let mut places: Vec<Place> = reading.partitions.keys().copied().collect();
        places.sort_unstable();
        let mut waiting = VecDeque::from(places);
        loop {
            let (mut group, mut offsets) = (Vec::new(), 0);
            while let Some(place) = waiting.front().copied()
                && group.len() < PARTITIONS_AT_ONCE
            {
                if let Some(chunk) = reading.partitions.get(&place).and_then(Backwards::chunk) {
                    if offsets > 0 && offsets + chunk.len() > OFFSETS_AT_ONCE {
                        break;
                    }
                    offsets += chunk.len();
                    group.push((place, Offset::Offset(chunk.from)));
                }
                waiting.pop_front();
            }
            if group.is_empty() {
                return Ok(());
            }
            self.read_group(&queue, reading, &group)?;
            for (place, _) in group.into_iter().rev() {
                match reading.partitions.get(&place).and_then(Backwards::chunk) {
                    Some(chunk) if chunk.len() >= LONG_CHUNK => waiting.push_front(place),
                    Some(_) => waiting.push_back(place),
                    None => {}
                }
            }
        }
    }

    /// Reads one chunk of each of these partitions.
    fn read_group(
        &self,
        queue: &Queue<'_>,
        reading: &mut Reading<'_>,
        group: &[(Place, Offset)],
    ) -> Result<(), Trouble> {
        let assigned = reading.list(group.iter().copied()).and_then(|places| self.consumer.assign(&places));
        assigned.map_err(|error| self.silent(&error.to_string()))?;
        let mut open: HashSet<Place> = group.iter().map(|(place, _)| *place).collect();
        while !open.is_empty() {
            if reading.stopping.load(Ordering::Relaxed) {
                return Err(Trouble::Ended);
            }
            let left = reading.left();
            if left.is_zero() && reading.heard == 0 {
                // Not a word: that is no long tail, but a broker that is away or may be a client that hangs.
                return Err(self.silent("no broker answered"));
            }
            if left.is_zero() || reading.bytes_left == 0 {
                reading.cut(if left.is_zero() { Cut::Time } else { Cut::Bytes });
                return Ok(());
            }
            let Some(event) = queue.next(left.min(SLICE)) else { continue };
            match event.heard() {
                Heard::Record(record) => reading.record(&record, &mut open),
                Heard::End(topic, number) => {
                    if let Some(index) = reading.index_of(topic.as_bytes()) {
                        reading.end((index, number), &mut open);
                    }
                }
                Heard::Error(topic, code) => {
                    let index = topic.and_then(|topic| reading.index_of(topic.as_bytes()));
                    let is_meant = |place: &Place| index.is_none_or(|index| place.0 == index);
                    match code {
                        Code::TopicAuthorizationFailed => match index {
                            Some(index) => drop(reading.refused.insert(index, code)),
                            None => return Err(Trouble::NotAllowed(code)),
                        },
                        // Said only once the cluster is sure: it was deleted.
                        Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::UnknownPartition => {
                            if index.is_none() && reading.questions.len() > 1 {
                                return Err(Trouble::Passing(code.to_string()));
                            }
                        }
                        // A broker that is away comes back or the time runs out; and whether the group's coordinator may be
                        // asked for does not matter.
                        _ => continue,
                    }
                    let meant = reading.partitions.iter_mut().filter(|(place, _)| is_meant(place));
                    meant.for_each(|(_, plan)| plan.replaced());
                    open.retain(|place| !is_meant(place));
                }
                Heard::Nothing => {}
            }
        }
        Ok(())
    }

    /// Nobody answers, with `error`, of which librdkafka often only says that time ran out.
    pub(super) fn silent(&self, error: &str) -> Trouble {
        let until = Instant::now() + REASON_WITHIN;
        while self.consumer.context().last().is_none() && Instant::now() < until {
            // Nobody waits for a record any more.
            let _ = self.consumer.poll(REASON_WITHIN / 10);
        }
        Trouble::Passing(self.consumer.context().last().unwrap_or_else(|| error.to_owned()))
    }
}

impl Reading<'_> {
    pub fn left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// The place of a topic among the questions.
    pub fn index_of(&self, topic: &[u8]) -> Option<usize> {
        self.topics.get(topic).copied()
    }

    pub fn list(&self, places: impl Iterator<Item = (Place, Offset)>) -> KafkaResult<TopicPartitionList> {
        let mut list = TopicPartitionList::new();
        for ((index, partition), offset) in places {
            if let Some(question) = self.questions.get(index) {
                list.add_partition_offset(&question.topic, partition, offset)?;
            }
        }
        Ok(list)
    }

    fn error(&self, topic: &Arc<str>, trouble: Trouble) -> TailError {
        let topic = topic.clone();
        match trouble {
            Trouble::Passing(reason) => TailError::NoAnswer { topic, within: self.within, reason },
            Trouble::NotAllowed(code) => TailError::NotAllowed { topic, code },
            Trouble::Ended => TailError::Ended,
        }
    }

    /// The tails of a topic, if they need no more than what they had to share.
    fn outcome(&mut self, index: usize, question: &Question) -> Outcome {
        let tail = |number: &u32| {
            let read = i32::try_from(*number).ok().and_then(|number| self.partitions.remove(&(index, number)));
            (*number, read.map_or_else(Tail::default, Backwards::into_tail))
        };
        let tails: Tails = question.partitions.iter().map(tail).collect();
        let lacks = |tail: &Tail| matches!(tail.cut(), Some(Cut::Time | Cut::Bytes));
        match self.questions.len() > 1 && tails.iter().any(|(_, tail)| lacks(tail)) {
            true => Outcome::AskAlone,
            false => Outcome::Told(Ok(tails)),
        }
    }

    fn record(&mut self, record: &Record<'_>, open: &mut HashSet<Place>) {
        let headers = record.headers();
        let weight = |(name, value): (&[u8], Option<&[u8]>)| name.len() + value.map_or(0, <[u8]>::len);
        let bytes = record.size() + headers.clone().map(weight).sum::<usize>();
        let bytes = (bytes as u64).max(RECORD_BYTES);
        self.heard += 1;
        self.bytes = self.bytes.saturating_add(bytes);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        let Some(index) = self.index_of(record.topic()) else { return };
        let place = (index, record.partition());
        let Some(plan) = self.partitions.get_mut(&place).filter(|_| open.contains(&place)) else { return };
        if plan.record(record.offset(), self.names.own(headers)) == Progress::Complete {
            self.chunk_read(place, open);
        }
    }

    /// The partition has no more records.
    fn end(&mut self, place: Place, open: &mut HashSet<Place>) {
        self.heard += 1;
        self.chunk_read(place, open);
    }

    fn chunk_read(&mut self, place: Place, open: &mut HashSet<Place>) {
        // So many records of the size seen so far that the bytes last for two such chunks.
        let average = (self.bytes / self.heard.max(1)).max(RECORD_BYTES);
        let affordable = self.bytes_left / average / 2;
        if open.remove(&place)
            && let Some(plan) = self.partitions.get_mut(&place)
        {
            plan.next_chunk(affordable);
        }
    }

    fn cut(&mut self, cut: Cut) {
        self.partitions.values_mut().for_each(|plan| plan.cut(cut));
    }
}
