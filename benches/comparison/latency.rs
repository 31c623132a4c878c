//! The latency of events. Each payload contains the time of its `INSERT`, so a latency includes the commit. It ends
//! when the leader appends the record, or when a program that only reads the slot prints the row.

use super::drain::Figures;
use super::topics::Topics;

/// The times of one event, in milliseconds since 1970.
#[derive(Clone, Copy)]
pub struct Arrival {
    inserted_ms: f64,
    arrived_ms: f64,
}

impl Arrival {
    /// Returns `None` if `bytes` do not contain a payload.
    pub fn of(bytes: &[u8], arrived_ms: f64) -> Option<Arrival> {
        const FIELD: &[u8] = b"{\"at\": ";
        let start = bytes.windows(FIELD.len()).position(|window| window == FIELD)? + FIELD.len();
        let digits = bytes[start..].iter().take_while(|byte| byte.is_ascii_digit());
        let micros = digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'));
        Some(Arrival { inserted_ms: micros as f64 / 1000.0, arrived_ms })
    }
}

pub fn in_topics(topics: &Topics) -> Vec<Arrival> {
    let mut arrivals = Vec::new();
    topics.scan(|value, appended_ms| {
        // Kafka truncates the time to milliseconds, which would understate a latency by half of one on average.
        let arrived_ms = appended_ms as f64 + 0.5;
        arrivals.push(Arrival::of(value, arrived_ms).expect("every record contains the time of its INSERT"));
    });
    arrivals
}

/// Summarizes the events that were inserted at or after `since_s`.
pub fn figures(mut arrivals: Vec<Arrival>, since_s: f64) -> Figures {
    let mut figures = Figures::from([("delivered".to_owned(), arrivals.len() as f64)]);
    arrivals.retain(|arrival| arrival.inserted_ms >= since_s * 1000.0);
    assert!(!arrivals.is_empty(), "no event was inserted during the measurement");
    arrivals.sort_by(|a, b| a.inserted_ms.total_cmp(&b.inserted_ms));
    let mut latencies: Vec<f64> = arrivals.iter().map(|arrival| arrival.arrived_ms - arrival.inserted_ms).collect();
    // A lower median in the second half shows that the peer was still warming up, and a higher one that it fell behind.
    let half = latencies.len() / 2;
    figures.insert("p50_second_half_ms".to_owned(), percentile(&mut latencies[half..], 0.5));
    for (name, share) in [("p50_ms", 0.5), ("p99_ms", 0.99), ("p999_ms", 0.999), ("max_ms", 1.0)] {
        figures.insert(name.to_owned(), percentile(&mut latencies, share));
    }
    figures.insert("measured".to_owned(), latencies.len() as f64);
    figures
}

pub fn percentile(values: &mut [f64], share: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    values[((values.len() as f64 * share) as usize).min(values.len() - 1)]
}
