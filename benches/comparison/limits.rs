//! Measures each end of a relay in isolation. No relay can be faster than the walsender with a reader that discards the
//! rows, or use less CPU time than librdkafka.

use std::env;
use std::error::Error;
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::error::KafkaResult;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use walpost::config::{Secret, SecretSource, Settings};
use walpost::postgres::Connector;
use walpost::postgres::replication::connection::Connection;
use walpost::postgres::replication::protocol::{Frame, StandbyStatusUpdate};
use walpost::postgres::replication::stream::Listening;
use walpost::stream::session::read_coalescer::{LastFrame, ReadCoalescer};
use walpost::units::Lsn;

use super::meter::now_s;
use super::spec::Spec;
use kit::{Random, pace};

/// Reads a slot up to `end` with walpost's publication and pauses, and drops the rows undecoded.
#[tokio::main(flavor = "current_thread")]
pub async fn read(slot: &str, end: Lsn) -> Result<(), Box<dyn Error>> {
    let mut postgres = Settings::default().postgres;
    postgres.url = Some(SecretSource::Value(Secret::new(env::var("DATABASE_URL")?)));
    let connection = Connection::connect(&Connector::new(&postgres)?, "bench").await?;
    let mut stream = connection.start_replication(slot, &postgres.publication, Lsn::INVALID).await?;
    let mut coalescer = ReadCoalescer::new(stream.socket_kind(), Instant::now().into());
    while stream.received() < end {
        stream.listen(Listening::ForEverything);
        coalescer.on_read(stream.readable().await?);
        let mut last_sent = None;
        while let Some(Frame::XLogData { sent, .. } | Frame::PrimaryKeepalive { sent, .. }) = stream.next()? {
            last_sent = Some(sent);
        }
        let Some(age) = last_sent.and_then(|sent| sent.elapsed().ok()) else { continue };
        coalescer.on_decoded(LastFrame { lag: Duration::MAX, age, ends_transaction: true }, Instant::now().into());
        if let Some(until) = coalescer.paused_until {
            stream.listen(Listening::Off);
            pace(until.into());
        }
    }
    stream.send_status(&StandbyStatusUpdate::new(end, end)).await?;
    Ok(stream.finish().await?)
}

/// Produces records like walpost's, with its client settings, through a pool of producers. A backlog is sent at once.
/// At a steady rate, the intervals are random, as those of pgbench are.
pub fn produce(spec: &Spec) -> Result<(), Box<dyn Error>> {
    // In a backlog on replicated topics, walpost lets batches grow until its window is nearly full.
    let (linger_ms, records) = if spec.replicated && spec.rate == 0 { ("250", 26_000) } else { ("1", 15_500) };
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", env::var("KAFKA_BOOTSTRAP_SERVERS")?)
        .set("enable.idempotence", "true")
        .set("linger.ms", linger_ms)
        .set("batch.size", "256000")
        .set("queue.buffering.max.kbytes", (16_384 / spec.producers).to_string())
        // This is approximately the number of small rows that walpost keeps in flight.
        .set("queue.buffering.max.messages", (records / spec.producers).to_string());
    let pool: Vec<BaseProducer> = (0..spec.producers).map(|_| config.create()).collect::<Result<_, _>>()?;
    let partitions = partitions_by_leader(&pool[0], spec)?;
    let padding = "x".repeat(spec.payload.saturating_sub(38) as usize);
    let id = "0".repeat(36);
    let (mut random, mut due) = (Random::new(1), Instant::now());
    let rows = if spec.rate > 0 { spec.rate * (spec.warm_up + spec.seconds) } else { spec.rows };
    for row in 0..rows {
        if spec.rate > 0 {
            let uniform = (random.below(1 << 32) + 1) as f64 / (1_u64 << 32) as f64;
            due += Duration::from_secs_f64(uniform.ln().abs() / spec.rate as f64);
            pace(due);
        }
        // Consecutive partitions have the same leader and different producers, so they share the fewest connections.
        let index = random.below(partitions.len() as u64) as usize;
        let ((_, topic, partition), producer) = (&partitions[index], &pool[index % pool.len()]);
        let key = format!("order-{}", row * 7919 % spec.keys);
        let value = format!(r#"{{"at": {}, "note": "{padding}"}}"#, (now_s() * 1e6) as u64);
        let headers = [("id", id.as_str()), ("eventType", "OrderPlaced"), ("token", &id)]
            .into_iter()
            .fold(OwnedHeaders::new_with_capacity(3), |all, (key, value)| {
                all.insert(Header { key, value: Some(value) })
            });
        let mut record = BaseRecord::to(topic).partition(*partition).key(&key).payload(&value).headers(headers);
        while let Err((_, returned)) = producer.send(record) {
            record = returned;
            // The crate's `poll` spins through short timeouts.
            pace(Instant::now() + Duration::from_millis(1));
            producer.poll(Duration::ZERO);
        }
        producer.poll(Duration::ZERO);
    }
    // The harness stops this process when all records have arrived. `flush` would spin until then.
    loop {
        std::thread::park();
    }
}

/// Returns the leader, the topic and the number of each partition, sorted by leader.
fn partitions_by_leader(producer: &BaseProducer, spec: &Spec) -> KafkaResult<Vec<(i32, String, i32)>> {
    let (metadata, names) = (producer.client().fetch_metadata(None, Duration::from_secs(60))?, spec.topic_names());
    let mut partitions = Vec::new();
    for topic in metadata.topics().iter().filter(|topic| names.iter().any(|name| name == topic.name())) {
        partitions.extend(topic.partitions().iter().map(|entry| (entry.leader(), topic.name().to_owned(), entry.id())));
    }
    partitions.sort();
    Ok(partitions)
}
