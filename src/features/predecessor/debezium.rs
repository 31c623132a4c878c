//! Translates the configuration of a Debezium connector, and takes over from its slot without a gap.

pub(crate) mod connector;
pub(crate) mod connector_watch;
pub(crate) mod coverage;
pub(crate) mod import;
pub(crate) mod take_over;
