//! librdkafka's mock cluster, for when no Kafka is available. **It is not Apache Kafka**: it keeps records in memory,
//! and has no replicas and no limits. No guarantee of walpost rests on tests against it.

use rdkafka::error::KafkaError;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;

/// One broker in this process, on a loopback port. Its records are lost when it is dropped.
pub(crate) struct MockBroker {
    cluster: MockCluster<'static, DefaultProducerContext>,
}

/// The mock broker could not be started.
#[derive(Debug, thiserror::Error)]
#[error("could not start the mock broker")]
pub(crate) struct MockBrokerStartError(#[from] KafkaError);

impl MockBroker {
    /// Topics are created on first use, as with a broker's default settings.
    pub(crate) fn start() -> Result<MockBroker, MockBrokerStartError> {
        Ok(MockBroker { cluster: MockCluster::new(1)? })
    }

    /// Returns the bootstrap address.
    pub(crate) fn brokers(&self) -> String {
        self.cluster.bootstrap_servers()
    }

    /// A broker that accepts no connections.
    #[cfg(test)]
    pub(crate) fn unreachable() -> MockBroker {
        let broker = MockBroker::start().expect("a mock cluster");
        broker.cluster.broker_down(1).expect("its only broker");
        broker
    }

    /// The next requests of this type fail with these errors, and have no effect.
    #[cfg(test)]
    pub(crate) fn refuse(&self, request: rdkafka::types::RDKafkaApiKey, errors: &[rdkafka::types::RDKafkaRespErr]) {
        self.cluster.request_errors(request, errors);
    }
}
