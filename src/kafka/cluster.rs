//! The cluster that a sink publishes to. Every client bootstraps by itself, and the bootstrap addresses may be down or
//! may lead to another cluster by then. No new client is therefore trusted before it has reported this cluster's id.

use std::ffi::CString;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::bindings as native;
use rdkafka::client::{Client, ClientContext};
use rdkafka::metadata::{Metadata, MetadataBroker};

use crate::diagnosis::Diagnosis;
use crate::kafka::admin::replicas::ClusterSize;
use crate::kafka::direct::FailedAddresses;
use crate::kafka::ffi;
use crate::kafka::placement::Placements;

/// A client that has no response after this time also tries the addresses that the brokers have advertised.
const BOOTSTRAP_WITHIN: Duration = Duration::from_secs(2);

pub(crate) const OTHER_CLUSTER_REMEDY: &str = "make kafka.brokers (--brokers) lead to the original cluster; if that cluster \
                                        is retired, stop walpost, run `walpost setup --adopt`, and start walpost again";

/// The first cluster that has responded to a sink. All clients of the sink share this.
#[derive(Default)]
pub struct KnownCluster {
    id: OnceLock<String>,
    /// The advertised addresses of its brokers, separated by commas.
    addresses: Mutex<String>,
    pub(super) size: ClusterSize,
    pub(super) placements: Arc<Placements>,
    /// This outlives each direct producer, so that its replacement does not repeat a choice that has failed.
    pub(super) failed_addresses: Arc<FailedAddresses>,
}

impl KnownCluster {
    /// Notes a response of the cluster, unless it comes from another one.
    pub(super) fn learn(&self, id: &str, metadata: &Metadata) {
        if self.id.get_or_init(|| id.to_owned()) == id {
            let addresses = Vec::from_iter(metadata.brokers().iter().map(address)).join(",");
            *self.addresses.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
        }
    }

    pub(super) fn addresses(&self) -> String {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until the client has reached a broker, and returns the id of its cluster. Returns `None` after the timeout,
    /// and if the cluster has no id.
    pub(super) fn reach(&self, client: &Client<impl ClientContext>, timeout: Duration) -> Option<String> {
        let until = Instant::now() + timeout;
        reported_id(client, timeout.min(BOOTSTRAP_WITHIN)).or_else(|| {
            let addresses = self.addresses();
            let has_timed_out = until.saturating_duration_since(Instant::now()) + BOOTSTRAP_WITHIN / 2 < timeout;
            if let Some(addresses) = CString::new(addresses).ok().filter(|it| has_timed_out && !it.is_empty()) {
                // SAFETY: the client is alive, and copies the text.
                unsafe { native::rd_kafka_brokers_add(client.native_ptr(), addresses.as_ptr()) };
            }
            reported_id(client, until.saturating_duration_since(Instant::now()))
        })
    }

    /// Fails if the client has reached another cluster. It waits for the first response as [`KnownCluster::reach`] does.
    pub(super) fn check(&self, client: &Client<impl ClientContext>, timeout: Duration) -> Result<(), Diagnosis> {
        let Some(known) = self.id.get() else { return Ok(()) };
        let reached = self.reach(client, timeout).filter(|reached| reached != known);
        reached.map_or(Ok(()), |reached| Err(other_cluster(known, &reached)))
    }
}

/// Describes a client that has reached another cluster than the `known` one.
pub(super) fn other_cluster(known: &str, reached: &str) -> Diagnosis {
    let reason =
        format!("walpost publishes to Kafka cluster {known}, but a new connection has reached cluster {reached}");
    Diagnosis::new(reason, OTHER_CLUSTER_REMEDY)
}

/// Returns the id in the client's latest metadata, and waits for the first. The crate's function leaks the text.
pub(super) fn reported_id(client: &Client<impl ClientContext>, timeout: Duration) -> Option<String> {
    // SAFETY: the client is alive, and the result is null or a text that the caller must free.
    let id = unsafe {
        let text = native::rd_kafka_clusterid(client.native_ptr(), ffi::millis(timeout));
        let id = ffi::string(text)?;
        native::rd_kafka_mem_free(client.native_ptr(), text.cast());
        id
    };
    Some(stable_id(id))
}

/// A mock broker has a new id in each process, which would look like another cluster.
pub(super) fn stable_id(id: String) -> String {
    if id.starts_with("mockCluster") { "stand-in".to_owned() } else { id }
}

pub(super) fn address(broker: &MetadataBroker) -> String {
    let (host, port) = (broker.host(), broker.port());
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
