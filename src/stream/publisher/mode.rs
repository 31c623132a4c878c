//! The callers of a publisher, which differ in where their rows come from and in how they wait for a topic.

use crate::message::router::TableReadingCommand;
use crate::units::StreamPosition;

/// The loop that drives a publisher.
#[derive(Clone, Copy)]
pub(crate) enum PublisherMode {
    /// A session streams from the relay's slot. It defers the rows of a topic that rejects every record, and keeps
    /// retrying parked messages.
    Session { epoch: u64 },
    /// A takeover or a recovery reads the copy of a slot, and parks the records of such a topic for the next session
    /// to retry.
    CopiedSlot { epoch: u64 },
    /// A command reads a table, and waits for such a topic.
    Table(TableReadingCommand),
    /// A recovery reads a table, and does the same as with a copied slot.
    Recovery(TableReadingCommand),
}

/// The source of the rows that a publisher sends.
#[derive(Clone, Copy)]
pub(crate) enum RowSource {
    Stream {
        epoch: u64,
    },
    /// The rows are read from the table, which has no commit order. Their records carry an origin instead of a token.
    Table(TableReadingCommand),
}

impl PublisherMode {
    pub(crate) fn source(self) -> RowSource {
        match self {
            PublisherMode::Session { epoch } | PublisherMode::CopiedSlot { epoch } => RowSource::Stream { epoch },
            PublisherMode::Table(command) | PublisherMode::Recovery(command) => RowSource::Table(command),
        }
    }

    pub(super) fn is_streamed(self) -> bool {
        matches!(self.source(), RowSource::Stream { .. })
    }

    /// Returns the position token of a row as text, for a log message.
    pub(super) fn token_text(self, position: StreamPosition) -> Option<String> {
        let RowSource::Stream { epoch } = self.source() else { return None };
        Some(position.token(epoch).to_string())
    }

    /// Says how the user continues after removing the cause of a stop.
    pub(super) fn restart(self) -> &'static str {
        if self.is_streamed() { "restart walpost" } else { "run this again" }
    }
}
