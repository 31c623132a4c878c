//! What the schema `walpost` of one database can store. A release must work with the schema of any earlier one, until
//! its owner runs `walpost setup`.
//!
//! Each capability depends only on the objects of the format that introduced it. A later format adds capabilities and
//! extends `has_additions`, and never changes the condition of another capability.

use crate::postgres::{Client, QueryError, query};

/// The tables and the columns on which a capability depends.
const TABLES: &[&str] = &[
    "checkpoint",
    "parked_messages",
    "shards",
    "first_rows",
    "earlier_rows",
    "backlogs",
    "receipts",
    "definitions",
    "take_overs",
    "last_rows",
];
const COLUMNS: &[&str] = &["leader_status", "id_column"];

/// What the session's role can do with `walpost.receipts`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReceiptAccess {
    /// An earlier release set up the schema, so the table does not exist.
    #[default]
    Missing,
    NotWritable,
    Writable,
}

/// The capabilities of the schema, for the role that has read them. A schema that does not exist has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Schema {
    pub has_parked_messages: bool,
    /// The table of shards is created when an outbox is first sharded, which can happen while a relay runs. This
    /// capability must therefore come from [`Schema::read`].
    pub has_shards: bool,
    pub has_intervals: bool,
    /// Only release 0.1.0 has created `walpost.earlier_rows`.
    pub has_earlier_rows: bool,
    pub has_pre_slot_rows: bool,
    pub has_leader_status: bool,
    pub has_definitions: bool,
    pub receipts: ReceiptAccess,
    /// Whether parked and unsent messages have a row identity, and an interval names its column.
    pub has_identities: bool,
    pub has_take_overs: bool,
    /// Whether the checkpoint has notes, and each table a last row. An automatic recovery needs both.
    pub has_notes: bool,
    /// Whether tables can come and go while a relay runs.
    pub has_table_lists: bool,
    /// Whether the role can store the gap of one table.
    pub allows_gaps: bool,
    /// Whether the schema has everything that a relay would add by itself.
    pub has_additions: bool,
    /// Whether the schema has everything that `walpost setup` would add.
    pub is_complete: bool,
}

/// One table of the schema, as the catalogs describe it.
struct OwnTable {
    name: String,
    /// Whether the role may use the schema.
    is_visible: bool,
    may_insert: bool,
    is_writable: bool,
    columns: Vec<String>,
}

impl Schema {
    /// Returns the capabilities that this connection has read. It reads them again only while `walpost setup` or a
    /// `GRANT` can still add one, and after a statement has failed.
    pub async fn of(client: &Client) -> Result<Schema, QueryError> {
        match client.remembered::<Schema>() {
            Some(schema) if schema.is_complete && schema.allows_gaps => Ok(schema),
            _ => Schema::read(client).await,
        }
    }

    /// Reads the capabilities anew. It queries only the system catalogs, so it needs no privileges and waits for no lock.
    pub async fn read(client: &Client) -> Result<Schema, QueryError> {
        let catalogs = query::read(client, "the tables of schema walpost");
        let rows = catalogs.all(statement!(schema, tables), &[&TABLES, &COLUMNS]).await?;
        let table = |(name, is_visible, may_insert, is_writable, columns)| OwnTable {
            name,
            is_visible,
            may_insert,
            is_writable,
            columns,
        };
        let schema = Schema::from_tables(&Vec::from_iter(rows.into_iter().map(table)));
        client.remember(schema);
        Ok(schema)
    }

    fn from_tables(tables: &[OwnTable]) -> Schema {
        let find = |name: &str| tables.iter().find(|table| table.name == name);
        let visible = |name: &str| find(name).filter(|table| table.is_visible);
        let has_table = |name: &str| visible(name).is_some();
        let has_column =
            |table: &str, column: &str| find(table).is_some_and(|table| table.columns.iter().any(|it| it == column));

        let receipts = match visible("receipts") {
            None => ReceiptAccess::Missing,
            Some(table) if table.is_writable => ReceiptAccess::Writable,
            Some(_) => ReceiptAccess::NotWritable,
        };
        let may_park = visible("parked_messages").is_some_and(|table| table.may_insert);
        let has_leader_status = has_column("checkpoint", "leader_status");
        // These are the last column of `sql/013_added_columns.sql`, and the last table of `sql/015_table_lists.sql`.
        let has_identities = has_column("first_rows", "id_column");
        let has_format_6 = has_table("last_rows");
        let has_take_overs = has_table("take_overs");
        let has_additions = has_format_6;
        Schema {
            has_parked_messages: has_table("parked_messages"),
            has_shards: has_table("shards"),
            has_intervals: has_table("first_rows"),
            has_earlier_rows: has_table("earlier_rows"),
            has_pre_slot_rows: has_table("backlogs"),
            has_leader_status,
            has_definitions: has_table("definitions"),
            receipts,
            has_identities,
            has_take_overs,
            has_notes: has_format_6,
            has_table_lists: has_format_6,
            allows_gaps: has_format_6 && receipts == ReceiptAccess::Writable && may_park,
            has_additions,
            is_complete: has_additions
                && has_table("receipts")
                && has_identities
                && has_take_overs
                && has_leader_status,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored_state::released;

    /// Returns what the statement finds in a schema that a release has set up, for the owner.
    fn tables_of(format: &str) -> Vec<OwnTable> {
        let objects = Vec::from_iter(released::values(format)[0].text.split(' '));
        let table = |name: &&str| {
            let columns = COLUMNS.iter().filter(|column| objects.contains(&format!("{name}.{column}").as_str()));
            let columns = columns.map(|column| (*column).to_owned()).collect();
            OwnTable { name: (*name).to_owned(), is_visible: true, may_insert: true, is_writable: true, columns }
        };
        TABLES.iter().filter(|name| objects.contains(name)).map(table).collect()
    }

    /// A later format may make these schemas incomplete, but must leave them all of their other capabilities.
    #[test]
    fn a_released_schema_keeps_its_capabilities() {
        let format_2 = Schema {
            has_parked_messages: true,
            has_intervals: true,
            has_earlier_rows: true,
            has_pre_slot_rows: true,
            ..Schema::default()
        };
        let format_4 = Schema {
            has_earlier_rows: false,
            has_leader_status: true,
            has_definitions: true,
            receipts: ReceiptAccess::Writable,
            ..format_2
        };
        let format_6 = Schema {
            has_identities: true,
            has_take_overs: true,
            has_notes: true,
            has_table_lists: true,
            allows_gaps: true,
            ..format_4
        };
        for (format, expected) in [("format_2", format_2), ("format_4", format_4), ("format_6", format_6)] {
            let found = Schema::from_tables(&tables_of(format));
            assert_eq!(Schema { has_additions: false, is_complete: false, ..found }, expected, "{format}");
        }
    }

    #[test]
    fn only_the_latest_format_is_complete() {
        let completeness = ["format_2", "format_4", "format_6"].map(|format| {
            let schema = Schema::from_tables(&tables_of(format));
            (schema.has_additions, schema.is_complete)
        });
        assert_eq!(completeness, [(false, false), (false, false), (true, true)]);
        assert_eq!(Schema::from_tables(&[]), Schema::default());
    }

    #[test]
    fn gaps_need_the_privileges_to_park_and_to_write_receipts() {
        let without = |name: &str| {
            let mut tables = tables_of("format_6");
            let table = tables.iter_mut().find(|table| table.name == name).unwrap();
            (table.may_insert, table.is_writable) = (false, false);
            let schema = Schema::from_tables(&tables);
            (schema.allows_gaps, schema.receipts)
        };
        assert_eq!(without("parked_messages"), (false, ReceiptAccess::Writable));
        assert_eq!(without("receipts"), (false, ReceiptAccess::NotWritable));
    }
}
