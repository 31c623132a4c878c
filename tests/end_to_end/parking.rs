//! Messages that cannot be sent as they are.

pub mod deferral;
mod exposure;
mod former_slots;
mod isolation;
mod queues;
mod retries;
mod stop_and_skip;
mod wrong_topic;
