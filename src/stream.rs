//! The core of walpost: the loop that reads rows from the WAL, publishes them, and confirms their positions. It imports no
//! feature and contains no SQL. Whatever it needs from a database goes through [`control`].
//!
//! ```text
//!  WAL ──▶ session ──▶ fate ──▶ publisher ──▶ window ──▶ Kafka
//!   ▲                                           │ delivery reports
//!   │                                           ▼
//!   └──── control ◀── checkpoint_tracker ◀──── ack
//!  confirm    record first                  watermark
//! ```
//!
//! Read these ten files in this order:
//!
//! | Role | Files |
//! | --- | --- |
//! | Read | `session.rs`, `session/reading.rs`, `session/pause.rs` |
//! | Publish | `fate.rs`, `publisher.rs`, `window.rs` |
//! | Decide what may be confirmed | `ack.rs`, `checkpoint_tracker.rs` |
//! | Record it first | `control.rs`, `control/worker.rs` |
//!
//! A position is confirmed to Postgres when every row before it is *settled* and the position has been committed to
//! `walpost.checkpoint`. A row is settled when Kafka has acknowledged its record, when it has been committed to a table of
//! walpost instead, or when the settings skip it. [Parking](crate::parking) and receipts belong to the core, because they
//! decide when that is the case.

pub mod ack;
mod checkpoint_tracker;
pub mod control;
pub(crate) mod fate;
pub(crate) mod publisher;
pub mod session;
mod transaction_ids;
pub mod visibility;
pub mod window;
