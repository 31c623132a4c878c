//! Connects to the brokers as the direct producer does, for `doctor`. All other checks use librdkafka, which has its own
//! TLS, logins and versions of requests. This module never produces a record or requests a producer id.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, select_ok};

use super::connection::{ConnectionError, Connector};
use crate::config::Settings;
use crate::config::kafka::without_secrets;
use crate::diagnosis::Diagnosis;
use crate::kafka::credentials::Credentials;
use crate::kafka::login::ConnectionDiagnoser;

/// The maximum number of advertised brokers that are checked.
const BROKERS_MAX: usize = 20;

/// Logs in at a bootstrap address and at the advertised brokers, and returns the number of those brokers. This blocks.
/// An error has a remedy only if its cause is known.
pub(crate) fn check_connections(settings: &Settings) -> Result<usize, Diagnosis> {
    let credentials = Credentials::of(settings).map_err(unexplained)?;
    let connector = Connector::new(settings, &credentials, Arc::default()).map_err(unexplained)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(unexplained)?;
    let result = runtime.block_on(visit_all(&connector, settings.kafka.brokers.as_deref().unwrap_or_default()));
    // A name that is still being resolved must not delay the result.
    runtime.shutdown_background();
    result.map_err(|(address, error)| {
        let advice = ConnectionDiagnoser::new(settings);
        let (code, why) = error.into_parts();
        let text = without_secrets(&format!("{address}: {why}"));
        match code {
            Some(code) => credentials.diagnose(&advice, code, text),
            None => advice.of_early_disconnect(&text),
        }
    })
}

async fn visit_all(connector: &Connector, seeds: &str) -> Result<usize, (String, ConnectionError)> {
    let (brokers, _) = select_ok(seeds.split(',').map(|seed| visit(connector, seed).boxed_local())).await?;
    let visits = join_all(brokers.iter().take(BROKERS_MAX).map(|address| visit(connector, address))).await;
    Ok(visits.into_iter().collect::<Result<Vec<_>, _>>()?.len())
}

/// Returns the addresses that the broker advertises.
async fn visit(connector: &Connector, address: &str) -> Result<Vec<String>, (String, ConnectionError)> {
    let at_address = |error| (address.to_owned(), error);
    let mut connection = connector.open(address).await.map_err(at_address)?;
    connection.close_gracefully();
    connection.check_versions().map_err(at_address)?;
    let metadata = connection.describe_cluster().await.map_err(at_address)?;
    Ok(metadata.brokers.into_iter().map(|(_, address)| address).collect())
}

fn unexplained(error: impl ToString) -> Diagnosis {
    Diagnosis::new(without_secrets(&error.to_string()), "")
}
