//! Why published rows of a table can be neither marked nor deleted, and what to do.

use super::recovery::MARK;

/// The table has not what it takes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CleanupUnsupported {
    #[error(
        "{table} has no column {} that could be marked; add one (ALTER TABLE {table} ADD COLUMN {} timestamptz), or do without \
         marks",
        MARK,
        MARK
    )]
    NoMark { table: String },
    #[error(
        "the ids of {table} are no whole numbers (bigint or integer), so its rows cannot be gone through in their order"
    )]
    NoNumber { table: String },
    #[error(
        "headers.id is empty, so parked messages cannot be told by their rows, and a row that is not in Kafka might be taken for one that is; \
         give that header a name"
    )]
    NoIdHeader,
    #[error(
        "SQL cannot find the message's id of a row in {table}, so parked messages cannot be told by their rows; name a column, or a path without \
         a filter, with columns.message_id"
    )]
    NoMessageId { table: String },
    #[error("{table} has no column of the time when a row was created; name it with columns.created_at")]
    NoTime { table: String },
    #[error(
        "{MARK} chooses the partition of a row in {table}, and the publication leaves {MARK} out, so a row that is marked would be published \
         again; run `walpost setup`, which adds the column"
    )]
    MarkNotPublished { table: String },
    #[error(
        "{column} chooses the partition of a row in {table}, so a row that is marked would be published again; name another column with \
         columns.published_at"
    )]
    MarkMoves { table: String, column: String },
}
