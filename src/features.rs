//! Everything that walpost does besides streaming. A feature may import the [stream](crate::stream) and the features that
//! are declared before it. The stream knows none of them, so a feature attaches in one of three ways:
//!
//! 1. It runs beside a session. `src/relay/control/postgres.rs` calls it from the control connection, or it has a task
//!    of its own.
//! 2. It passes other rows to the stream's publisher, through `republish`.
//! 3. It checks a topic before its first record, as the `RecordGate`.
//!
//! Its statements are in `sql/statements/`, and its arguments and output in `src/commands/`.

pub mod evidence;
pub(crate) mod republish;
pub(crate) mod shards;
pub(crate) mod scheduled;
pub(crate) mod phantoms;
pub(crate) mod used_topics;
pub(crate) mod joining;
pub mod replay;
pub mod predecessor;
pub mod cleanup;
pub mod recovery;
