//! Messages that cannot be sent as they are.

mod queues;
mod stop_and_skip;
