//! The choice between the two versions of the `pgoutput` protocol. Decision 13 in `docs/decisions` gives the reasons.

use crate::config::Settings;
use crate::database::catalog::slot::SlotFacts;
use crate::pgoutput::decoder::{DecodeError, Decoder};
use crate::units::Lsn;

/// The protocol of one replication connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PgoutputMode {
    /// Version 1, because `postgres.streaming` is off.
    Plain,
    /// Version 2, in which the server sends large transactions before they end.
    Streaming,
    /// Version 1, because of a transaction that could not be held. That transaction was in progress at `until`, and the
    /// fallback lasts until the slot's `restart_lsn` has passed this position.
    Fallback { until: Lsn },
}

impl PgoutputMode {
    pub(super) fn decoder(self, settings: &Settings) -> Decoder {
        let publication = std::slice::from_ref(&settings.postgres.publication);
        let decoder =
            Decoder::with_messages(settings.messages.prefix.as_deref()).merging(settings.window.bytes, publication);
        if self == PgoutputMode::Streaming { decoder.streaming(settings.window.bytes / 4) } else { decoder }
    }
}

/// A change of the protocol, which requires a new replication connection.
#[derive(Clone, Debug)]
pub enum ProtocolSwitchRequest {
    /// The relay changes to [`PgoutputMode::Fallback`].
    FallBack(FallbackCause),
    /// The relay returns to [`PgoutputMode::Streaming`].
    Resume,
}

/// The reason why a streamed transaction must be read with protocol version 1.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FallbackCause {
    #[error(transparent)]
    Decode(DecodeError),
    #[error("Postgres could not send a transaction that may still be rolled back: {0}")]
    Server(String),
    #[error("it is unknown which savepoints of a transaction were rolled back: {0}")]
    Savepoints(String),
    #[error("an outbox table may have been added or altered during that transaction, so the server could omit rows")]
    ChangedTables,
    #[error("walpost could not check whether an outbox table has changed during that transaction: {0}")]
    UncheckedTables(String),
}

/// Returns whether the server will never again decode a transaction that was in progress at `lsn`.
///
/// Decoding restarts at `restart_lsn`, which stays at or before the first change of every transaction until the
/// transaction has ended and its end is confirmed. This also covers a rollback, which protocol version 1 never reports.
pub(crate) fn is_past(slot: Option<&SlotFacts>, lsn: Lsn) -> bool {
    if injected_bug!(ResumesStreamingEarly) {
        return true;
    }
    let is_past = slot.and_then(|slot| slot.restart_lsn).is_some_and(|restart_lsn| restart_lsn > lsn);
    is_past && !injected_bug!(NeverResumesStreaming)
}
