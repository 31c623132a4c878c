//! The guarantees of the stream: every committed row arrives, in order, with as few duplicates as possible.

mod committed_rows;
mod crashes;
mod huge_values;
mod last_write_wins;
mod logical_messages;
mod memory;
mod ordering;
mod read_back;
mod reconnects;
mod streaming;
mod until_caught_up;
