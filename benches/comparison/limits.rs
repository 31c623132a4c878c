//! Each end of a relay alone. No relay is faster than the walsender with a reader that does nothing, or cheaper than librdkafka.

use std::env;
use std::error::Error;
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use walpost::config::{Config, Secret, SecretSource};
use walpost::postgres::Connector;
use walpost::postgres::replication::connection::Connection;
use walpost::postgres::replication::protocol::{Frame, StandbyStatusUpdate};
use walpost::relay::read_coalescer::{LastFrame, ReadCoalescer};
use walpost::units::Lsn;

use super::kit::pace;
use super::meter::now_s;
use super::spec::Spec;

/// Reads a slot up to `end` with walpost's publication and pauses, and drops the rows undecoded.
#[tokio::main(flavor = "current_thread")]
pub async fn read(slot: &str, end: Lsn) -> Result<(), Box<dyn Error>> {
    let mut postgres = Config::default().postgres;
    postgres.url = Some(SecretSource::Value(Secret::new(env::var("DATABASE_URL")?)));
    let connection = Connection::connect(&Connector::new(&postgres)?, "bench").await?;
    let mut stream = connection.start_replication(slot, &postgres.publication, Lsn::INVALID).await?;
    let mut coalescer = ReadCoalescer::new(stream.socket_kind(), Instant::now().into());
    while stream.received() < end {
        stream.listen(true);
        coalescer.on_read(stream.readable().await?);
        let mut last_sent = None;
        while let Some(Frame::XLogData { sent, .. } | Frame::PrimaryKeepalive { sent, .. }) = stream.next()? {
            last_sent = Some(sent);
        }
        let Some(age) = last_sent.and_then(|sent| sent.elapsed().ok()) else { continue };
        coalescer.on_decoded(LastFrame { lag: Duration::MAX, age, ends_transaction: true }, Instant::now().into());
        if let Some(until) = coalescer.paused_until {
            stream.listen(false);
            pace(until.into());
        }
    }
    stream.send_status(&StandbyStatusUpdate::new(end, end)).await?;
    Ok(stream.finish().await?)
}

/// Produces records like walpost's, with its client settings: all of a backlog at once, or at a steady rate until it is stopped.
pub fn produce(spec: &Spec) -> Result<(), Box<dyn Error>> {
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", env::var("KAFKA_BOOTSTRAP_SERVERS")?)
        .set("enable.idempotence", "true")
        .set("partitioner", "murmur2")
        .set("linger.ms", "1")
        .set("batch.size", "256000")
        .set("queue.buffering.max.kbytes", "16384")
        // About as many small rows as walpost lets wait for the broker.
        .set("queue.buffering.max.messages", "15500")
        .create()?;
    let (topics, began) = (spec.topic_names(), Instant::now());
    let padding = "x".repeat(spec.payload.saturating_sub(38) as usize);
    let id = "0".repeat(36);
    for (row, topic) in (0..if spec.rate > 0 { u64::MAX } else { spec.rows }).zip(topics.iter().cycle()) {
        if let Some(micros) = (row * 1_000_000).checked_div(spec.rate) {
            pace(began + Duration::from_micros(micros));
        }
        let key = format!("order-{}", row * 7919 % spec.keys);
        let value = format!(r#"{{"at": {}, "note": "{padding}"}}"#, (now_s() * 1e6) as u64);
        let headers = [("id", id.as_str()), ("eventType", "OrderPlaced"), ("token", &id)]
            .into_iter()
            .fold(OwnedHeaders::new_with_capacity(3), |all, (key, value)| {
                all.insert(Header { key, value: Some(value) })
            });
        let mut record = BaseRecord::to(topic).key(&key).payload(&value).headers(headers);
        while let Err((_, returned)) = producer.send(record) {
            record = returned;
            // The crate's `poll` spins through short timeouts.
            pace(Instant::now() + Duration::from_millis(1));
            producer.poll(Duration::ZERO);
        }
        producer.poll(Duration::ZERO);
    }
    producer.flush(Duration::from_secs(60))?;
    // The harness reads this process's CPU time, then stops it.
    loop {
        std::thread::park();
    }
}
