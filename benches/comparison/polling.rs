//! A conventional polling outbox relay, which is the design that walpost replaces, tuned for speed. The harness runs
//! its own executable to start this relay, so the relay is a separate process but needs no separate build.
//!
//! Each batch is one transaction. The relay claims unpublished rows in id order, publishes them, waits for all
//! acknowledgements, marks the rows as published, and commits. It starts the next batch immediately after a full batch,
//! and pauses after a partial one. A notification ends the pause, if the table has a trigger that sends one.

use std::{env, error::Error, future::poll_fn, sync::Arc, time::Duration};

use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use tokio::{sync::Notify, time::timeout};
use tokio_postgres::NoTls;

fn setting(name: &str, default: &str) -> String {
    env::var(name).unwrap_or_else(|_| default.to_owned())
}

/// Polls until an error occurs. The settings are the environment variables DATABASE_URL, KAFKA_BOOTSTRAP_SERVERS,
/// TABLE, BATCH (the rows per transaction) and IDLE_MS (the pause after a partial batch).
pub fn run() -> Result<(), Box<dyn Error>> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(poll())
}

async fn poll() -> Result<(), Box<dyn Error>> {
    let table = setting("TABLE", "outbox_polled");
    let batch: i64 = setting("BATCH", "1000").parse()?;
    let idle = Duration::from_millis(setting("IDLE_MS", "100").parse()?);

    let dsn = env::var("DATABASE_URL")?;
    let (mut client, mut connection) = tokio_postgres::connect(&dsn, NoTls).await?;
    let inserted = Arc::new(Notify::new());
    let announcer = inserted.clone();
    tokio::spawn(async move {
        while let Some(Ok(_)) = poll_fn(|context| connection.poll_message(context)).await {
            announcer.notify_one();
        }
    });
    client.batch_execute(&format!("listen {table}")).await?;

    let producer: FutureProducer = ClientConfig::new()
        .set("bootstrap.servers", setting("KAFKA_BOOTSTRAP_SERVERS", "127.0.0.1:9092"))
        .set("enable.idempotence", "true")
        .set("acks", "all")
        .set("linger.ms", setting("LINGER_MS", "1"))
        .set("compression.type", "lz4")
        .set("partitioner", "murmur2_random")
        .create()?;

    let claim = client
        .prepare(&format!(
            "select id, message_id::text, aggregate_id, event_type, payload::text, aggregate_type from {table} \
             where published_at is null order by id limit $1 for update skip locked"
        ))
        .await?;
    let mark = client.prepare(&format!("update {table} set published_at = now() where id = any($1)")).await?;

    loop {
        let transaction = client.transaction().await?;
        let rows = transaction.query(&claim, &[&batch]).await?;
        if rows.is_empty() {
            transaction.commit().await?;
            let _ = timeout(idle, inserted.notified()).await;
            continue;
        }

        let mut ids = Vec::with_capacity(rows.len());
        let mut acknowledgements = Vec::with_capacity(rows.len());
        for row in &rows {
            ids.push(row.get::<_, i64>(0));
            let headers = OwnedHeaders::new_with_capacity(2)
                .insert(Header { key: "id", value: Some(row.get::<_, &str>(1)) })
                .insert(Header { key: "eventType", value: Some(row.get::<_, &str>(3)) });
            let topic = format!("outbox.event.{}", row.get::<_, &str>(5));
            let record =
                FutureRecord::to(&topic).key(row.get::<_, &str>(2)).payload(row.get::<_, &str>(4)).headers(headers);
            acknowledgements.push(producer.send_result(record).map_err(|(error, _)| error)?);
        }
        for acknowledgement in acknowledgements {
            acknowledgement.await?.map_err(|(error, _)| error)?;
        }

        transaction.execute(&mark, &[&ids]).await?;
        transaction.commit().await?;
        if rows.len() < batch as usize {
            let _ = timeout(idle, inserted.notified()).await;
        }
    }
}
