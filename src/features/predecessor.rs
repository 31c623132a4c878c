//! Replaces the relay that has published the outbox before walpost, which is Debezium or a polling relay.
//!
//! Most of this runs only in commands. A session meets it in two places: `continuity` holds back the first records as a
//! gate, and the control connection polls `debezium::connector_watch`.

pub(crate) mod continuity;
pub(crate) mod debezium;
pub mod poller;
