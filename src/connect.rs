//! Connects a one-shot command to Postgres and Kafka.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, Fallible};
use crate::kafka::KafkaSink;
use crate::postgres::{Connector, SqlSession};

/// Opens a SQL session, and also returns the connector for opening more.
pub(crate) async fn postgres(settings: &Settings, application_name: &str) -> Fallible<(Connector, SqlSession)> {
    let connector = Connector::new(&settings.postgres)?;
    let session = connector.sql(application_name).await?;
    Ok((connector, session))
}

/// Waits until a broker responds, and returns the id of its cluster.
pub(crate) async fn kafka_cluster_id(sink: &mut KafkaSink, within: Duration) -> Fallible<String> {
    let until = Instant::now() + within;
    loop {
        sink.run_iteration(Instant::now(), &mut Vec::new());
        let failure = match sink.cluster() {
            Some(Ok(cluster)) => return Ok(cluster.id.clone()),
            Some(Err(failure)) => Some(failure.clone()),
            None => None,
        };
        if Instant::now() >= until {
            let silence = || Diagnosis::new(failure.as_deref().unwrap_or("the request timed out"), "");
            return Err(Failure::no_broker(sink.connection().1.unwrap_or_else(silence)));
        }
        if failure.is_some() {
            sink.request_cluster();
        }
        let pause = Duration::from_millis(if failure.is_some() { 1_000 } else { 100 });
        let _ = timeout(pause, sink.woken()).await;
    }
}
