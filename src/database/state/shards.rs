//! Builds the names and row filters of shards. Each shard has a publication that passes only the rows whose key hashes
//! to its index, so that several slots share the work of sending rows. This module does no I/O.
//!
//! ```text
//!  key ─▶ hash of its type ─▶ & 2147483647 ─▶ % shards ─▶ the one shard that passes the row
//!  NULL ─────────────────────────────────────────────▶ shard 0
//! ```
//!
//! Every row must pass exactly one shard. A row filter that evaluates to NULL drops its row, so these filters never do.

use crate::config::Settings;
use crate::database::catalog::row_filter::shard_term;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind};
use crate::names::quote_ident;

/// The maximum number of shards. Each one has a slot and a WAL sender that decodes the whole WAL.
pub const MOST_SHARDS: u32 = 64;

/// The maximum length of a Postgres identifier, in bytes.
const NAME_BYTES: usize = 63;

/// The reasons why an outbox cannot be sharded as requested.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShardingRequestError {
    #[error("{count} shards are not possible: an outbox has 1 to {MOST_SHARDS}, and each one decodes the whole WAL")]
    Count { count: u32 },
    #[error("there is no shard {index} of {count}: shards are numbered from 0 to {}", count.saturating_sub(1))]
    Index { index: u32, count: u32 },
    #[error(
        "the name {name:?} of a shard's {what} has {} bytes, but Postgres allows only {NAME_BYTES}; choose a shorter \
         postgres.{what}",
        name.len()
    )]
    Name { what: &'static str, name: String },
    #[error(
        "rows cannot be sharded by column \"{column}\", because a row filter cannot hash its type {type_name}; change \
         it to text, varchar, char, name, smallint, integer, bigint, numeric, uuid or bytea, or use a single slot"
    )]
    KeyType { column: String, type_name: String },
}

/// The validated index, count and generation of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    index: u32,
    count: u32,
    generation: u32,
}

impl Shard {
    /// Creates shard `index`, counted from 0, of `count` shards. Each layout of an outbox has its own `generation`, so
    /// that the slots of two layouts can exist at the same time.
    ///
    /// # Errors
    ///
    /// Fails if `count` is not between 1 and [`MOST_SHARDS`], or if the index is out of range.
    pub fn new(generation: u32, index: u32, count: u32) -> Result<Shard, ShardingRequestError> {
        if !(1..=MOST_SHARDS).contains(&count) {
            return Err(ShardingRequestError::Count { count });
        }
        if index >= count {
            return Err(ShardingRequestError::Index { index, count });
        }
        Ok(Shard { index, count, generation })
    }

    /// Returns all shards of a generation, sorted by index.
    ///
    /// # Errors
    ///
    /// Fails if the count is out of range.
    pub fn all(generation: u32, count: u32) -> Result<Vec<Shard>, ShardingRequestError> {
        let first = Shard::new(generation, 0, count)?;
        Ok((0..count).map(|index| Shard { index, ..first }).collect())
    }

    /// Returns the shard's index, counted from 0.
    pub fn index(self) -> u32 {
        self.index
    }

    /// Derives the name of the shard's slot from that of the outbox.
    ///
    /// # Errors
    ///
    /// Fails if Postgres would truncate the name, which could give two shards the same one.
    pub fn slot(self, slot: &str) -> Result<String, ShardingRequestError> {
        self.name("slot", slot)
    }

    /// Derives the name of the shard's publication from the unquoted name of the outbox's.
    ///
    /// # Errors
    ///
    /// Fails if Postgres would truncate the name.
    pub fn publication(self, publication: &str) -> Result<String, ShardingRequestError> {
        self.name("publication", publication)
    }

    fn name(self, what: &'static str, base: &str) -> Result<String, ShardingRequestError> {
        let name = format!("{base}_{}_{}", self.generation, self.index);
        if name.len() > NAME_BYTES { Err(ShardingRequestError::Name { what, name }) } else { Ok(name) }
    }

    /// Returns the SQL condition for this shard's rows. For any row, it is true for exactly one shard of a generation,
    /// and never NULL. `column` is the unquoted name of the key column, and `type_oid` and `type_name` give its type.
    ///
    /// # Errors
    ///
    /// Fails if no built-in immutable function hashes this type, because a row filter allows no other functions.
    pub fn row_filter(self, column: &str, type_oid: u32, type_name: &str) -> Result<String, ShardingRequestError> {
        let Some(hash) = hash(&quote_ident(column), type_oid) else {
            return Err(ShardingRequestError::KeyType { column: column.to_owned(), type_name: type_name.to_owned() });
        };
        Ok(shard_term(&hash, self.index, self.count))
    }
}

/// Returns the index of the shard whose [`Shard::row_filter`] passes a key with this hash.
pub(crate) fn index_of(hash: i32, count: usize) -> usize {
    (hash & i32::MAX).unsigned_abs() as usize % count
}

/// Returns whether `slot` is the slot `outbox_name`, or has the name of one of its shards.
pub fn is_slot_of(outbox_name: &str, slot: &str) -> bool {
    slot == outbox_name || index_in_name(outbox_name, slot).is_some()
}

/// Returns the index of the shard of `outbox_name` whose slot has this name.
pub fn index_in_name(outbox_name: &str, slot: &str) -> Option<u32> {
    let (generation, index) = slot.strip_prefix(outbox_name)?.strip_prefix('_')?.split_once('_')?;
    generation.parse::<u32>().and(index.parse()).ok()
}

/// Returns a diagnosis if a relay with these settings cannot serve one of `count` shards.
pub fn conflict(settings: &Settings, count: u32) -> Option<Diagnosis> {
    settings.messages.prefix.as_ref().filter(|_| count > 1)?;
    Some(Diagnosis::new(
        "messages.prefix is set, but logical messages are sent to every slot, so each shard would publish them",
        "write the events to the table and unset messages.prefix. To use logical messages later, merge the shards with \
         `walpost setup --shards 1`, and wait until the relay has dropped their slots",
    ))
}

/// Returns a condition that no row meets but that still contains `filter`. The recovery of a closing slot needs the
/// original filter to select its rows.
pub fn closed_filter(filter: Option<&str>) -> String {
    format!("{CLOSED}({})", filter.unwrap_or("true"))
}

/// Extracts the original filter from a [`closed_filter`] as Postgres prints it. Any other condition is returned
/// unchanged.
pub fn reopened(filter: &str) -> &str {
    let inner = filter.trim().strip_prefix('(').and_then(|inner| inner.strip_suffix(')')).unwrap_or(filter);
    inner.trim().strip_prefix(CLOSED).unwrap_or(filter)
}

const CLOSED: &str = "false AND ";

/// Returns the SQL expression for the `integer` hash of a key. In each of these types, keys with the same text are
/// equal and therefore have the same hash. Enums, domains and `citext` are user-defined types, which a row filter may
/// not use.
pub(crate) fn hash(column: &str, type_oid: u32) -> Option<String> {
    let function = match type_oid {
        18 => "hashchar",
        19 => "hashname",
        20 => "hashint8",
        21 => "hashint2",
        23 => "hashint4",
        25 | 1043 => "hashtext",
        26 => "hashoid",
        1042 => "hashbpchar",
        1700 => "hash_numeric",
        2950 => "uuid_hash",
        // Before Postgres 18, no SQL function hashes a `bytea`.
        17 => return Some(format!("pg_catalog.hashtext(pg_catalog.encode({column}, 'hex'))")),
        _ => return None,
    };
    Some(format!("pg_catalog.{function}({column})"))
}

impl From<ShardingRequestError> for Failure {
    fn from(error: ShardingRequestError) -> Failure {
        Failure::caused_by(FailureKind::Configuration, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_names_contain_the_layout_and_index_and_are_never_truncated() {
        let shard = Shard::new(3, 1, 2).unwrap();
        assert_eq!(shard.slot("walpost").unwrap(), "walpost_3_1");
        assert_eq!(shard.publication("Odd Name").unwrap(), "Odd Name_3_1");
        assert_eq!(shard.slot(&"a".repeat(59)).unwrap().len(), 63);
        let error = shard.slot(&"a".repeat(60)).unwrap_err().to_string();
        assert!(error.contains("64 bytes") && error.contains("shorter postgres.slot"), "{error}");
        // The limit applies to bytes, not to characters.
        assert!(shard.publication(&"é".repeat(30)).is_err());
    }

    #[test]
    fn a_closed_filter_preserves_its_original_condition() {
        assert_eq!(closed_filter(Some("a = 1")), "false AND (a = 1)");
        // These are the forms that pg_get_expr() returns.
        assert_eq!(reopened("(false AND (a = 1))"), "(a = 1)");
        assert_eq!(reopened("(false AND true)"), "true");
        for other in ["(a = 1)", "((a = 1) AND (b = 2))", "a"] {
            assert_eq!(reopened(other), other);
        }
    }

    #[test]
    fn a_shard_index_outside_the_layout_is_refused() {
        for count in [0, MOST_SHARDS + 1, u32::MAX] {
            assert_eq!(Shard::new(1, 0, count), Err(ShardingRequestError::Count { count }));
            assert_eq!(Shard::all(1, count), Err(ShardingRequestError::Count { count }));
        }
        let error = Shard::new(1, 2, 2).unwrap_err().to_string();
        assert_eq!(error, "there is no shard 2 of 2: shards are numbered from 0 to 1");
        let indexes: Vec<u32> = Shard::all(1, 3).unwrap().into_iter().map(Shard::index).collect();
        assert_eq!(indexes, [0, 1, 2]);
    }

    #[test]
    fn a_key_that_a_filter_cannot_hash_is_refused_with_its_type() {
        let shard = Shard::new(1, 0, 2).unwrap();
        let error = shard.row_filter("owner", 70_000, "order_kind").unwrap_err().to_string();
        assert!(error.contains("\"owner\"") && error.contains("order_kind") && error.contains("bigint"), "{error}");
        let filter = shard.row_filter("Odd \" Key", 25, "text").unwrap();
        assert_eq!(filter, "((COALESCE(pg_catalog.hashtext(\"Odd \"\" Key\"), 0) & 2147483647) % 2) = 0");
    }
}
