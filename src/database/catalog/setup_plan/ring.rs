//! Builds the SQL that creates a ring of partitions, and that lets a relay turn and empty it.

use crate::names::{TableName, quote_literal};
use crate::sql::{block, fill, indented};

const TABLE_FILE: &str = include_str!("../../../../sql/001_outbox_table_ring.sql");
/// The number of positions, which the default of `ring_part` limits with `& 7`.
pub(crate) const POSITIONS: i64 = 8;
/// Postgres truncates a longer name.
const NAME_BYTES_MAX: usize = 63;

/// Returns the statements that create the table with its sequence and its partitions.
pub(super) fn creation(table: &TableName) -> String {
    let suffixes = (0..POSITIONS).map(|position| format!("_r{position}")).chain(["_ring".to_owned()]);
    let mut words = Vec::from_iter(suffixes.map(|suffix| (format!("outbox_messages{suffix}"), part(table, &suffix))));
    words.push(("outbox_messages".to_owned(), table.to_string()));
    words.push(("sequence_text".to_owned(), quote_literal(&part(table, "_ring"))));
    let words = Vec::from_iter(words.iter().map(|(word, value)| (word.as_str(), value.as_str())));
    fill(&TABLE_FILE.replace("'outbox_messages_ring'", "sequence_text"), &words)
}

/// Returns the quoted name of an object that belongs to the table. If the table's name must be shortened, a digest keeps it
/// distinct from those of similar tables.
pub(crate) fn part(table: &TableName, suffix: &str) -> String {
    let mut name = format!("{}{suffix}", table.name);
    if name.len() > NAME_BYTES_MAX {
        let ending = format!("_{}{suffix}", hex::encode(&openssl::sha::sha256(table.name.as_bytes())[..4]));
        while name.len() + ending.len() > NAME_BYTES_MAX {
            name.pop();
        }
        name += &ending;
    }
    TableName { schema: table.schema.clone(), name }.to_string()
}

/// Returns a block that lets the quoted `role` turn and empty the quoted `table`, if that is a ring.
pub(super) fn grants(table: &str, role: &str) -> String {
    let words = [
        ("table_text", &*quote_literal(table)),
        ("find_sequence", &fill(&indented(statement!(ring, find_sequence), 8), &[("outbox_oid", "outbox")])),
        ("relay_sql", &quote_literal(role)),
    ];
    block(statement!(ring, grants), &words)
}
