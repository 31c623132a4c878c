//! The producer that the relays of a test run use. `WALPOST_TEST_PRODUCER=direct` runs any test with the direct one.

pub(super) const PRODUCER_VARIABLE: &str = "WALPOST_KAFKA_PRODUCER";

/// A value of the setting `kafka.producer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Producer {
    Librdkafka,
    Direct,
}

impl Producer {
    /// Returns the producer of every command that does not select one.
    pub fn of_run() -> Producer {
        match std::env::var("WALPOST_TEST_PRODUCER").unwrap_or_default().as_str() {
            "" | "librdkafka" => Producer::Librdkafka,
            "direct" => Producer::Direct,
            other => panic!("WALPOST_TEST_PRODUCER is {other:?}, but must be librdkafka or direct"),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Producer::Librdkafka => "librdkafka",
            Producer::Direct => "direct",
        }
    }
}
