//! Messages that cannot be sent as they are.

mod isolation;
mod queues;
mod retries;
mod stop_and_skip;
