//! The producer that the relays of a test use. Under nextest, the tests of publishing are divided between the producers
//! by their names, so one pass covers both. docs/development/testing.md describes `WALPOST_TEST_PRODUCER`.

use super::murmur2::murmur2;

pub(super) const PRODUCER_VARIABLE: &str = "WALPOST_KAFKA_PRODUCER";

/// The modules of which half of the tests use the direct producer, each with the producer of the other half. Tests that
/// watch a client's reaction to a fault must not be interrupted by a switch.
const DIVIDED: [(&str, Producer); 6] = [
    ("kafka::", Producer::Librdkafka),
    ("security::", Producer::Librdkafka),
    ("delivery::", Producer::Auto),
    ("parking::", Producer::Auto),
    ("recovery::", Producer::Auto),
    ("scheduled::", Producer::Auto),
];

/// A value of the setting `kafka.producer`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Producer {
    Auto,
    Librdkafka,
    Direct,
}

impl Producer {
    /// Returns the producer of every command of this test that does not select one.
    pub fn of_test() -> Producer {
        match std::env::var("WALPOST_TEST_PRODUCER").unwrap_or_default().as_str() {
            "" => divided(0),
            "swapped" => divided(1),
            "auto" => Producer::Auto,
            "librdkafka" => Producer::Librdkafka,
            "direct" => Producer::Direct,
            other => panic!("WALPOST_TEST_PRODUCER is {other:?}, but must be swapped, auto, librdkafka or direct"),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Producer::Auto => "auto",
            Producer::Librdkafka => "librdkafka",
            Producer::Direct => "direct",
        }
    }
}

fn divided(direct_half: u32) -> Producer {
    let test = std::env::var("NEXTEST_TEST_NAME").unwrap_or_default();
    let Some((_, other)) = DIVIDED.iter().find(|(module, _)| test.starts_with(module)) else { return Producer::Auto };
    if murmur2(test.as_bytes()) % 2 == direct_half { Producer::Direct } else { *other }
}
