//! The reserved values in `walpost.table_lists`, `walpost.definitions` and `walpost.first_rows`.

/// In `table_lists.outbox`, this prefix and an OID stand for a table that walpost has created, and whose first rows are
/// unpublished. No slot's name begins with it.
pub const NEW_TABLE: &str = ".new table ";

/// In `definitions.outbox`, this prefix and the name of an outbox stand for what walpost deletes from its tables.
pub const PRUNING: &str = ".pruning ";

/// In `table_lists.watches`, the prefix of the key for an entry that only `setup` or a standby knows so far. No table's
/// name begins with it.
pub const ANNOUNCED: &str = ".announced ";
/// In `table_lists.watches`, the key of the moment at which none of the outbox's tables existed. It is removed when a
/// relay first streams.
pub const NO_TABLES: &str = "";

/// In `first_rows.row_id`, this means that the rows before the interval are unknown, so the interval covers no row.
pub const UNLISTED: i64 = i64::MAX;
/// In `first_rows.row_id`, this means that `walpost.earlier_rows` lists the rows before the interval.
pub const LISTED: i64 = i64::MAX - 1;

/// The schema and the name of the table that carries the rows of a joining table through the WAL.
pub const CARRIER: (&str, &str) = ("walpost", "joining_rows");
