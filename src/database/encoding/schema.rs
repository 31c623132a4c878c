//! Checks the format of the schema `walpost` and the role's privileges on it. walpost works with one format, and only
//! `walpost setup` upgrades an earlier one. The check reads the system catalogs, so it needs no privileges and waits for
//! no lock.

use crate::diagnosis::Diagnosis;
use crate::postgres::{Client, QueryError, grants_command, query};

const WHAT: &str = "the tables of schema walpost";
const READ_AND_WRITE: &str = "SELECT INSERT UPDATE DELETE";

/// A table, the columns of it that an earlier format lacks, and the privileges that a relay needs.
type WantedTable = (&'static str, &'static str, &'static str);

const FORMAT_6: &[WantedTable] = &[
    ("checkpoint", "leader_status notes", READ_AND_WRITE),
    ("schema_version", "", "SELECT"),
    ("parked_messages", "row_identity", READ_AND_WRITE),
    ("first_rows", "id_column", READ_AND_WRITE),
    ("backlogs", "", READ_AND_WRITE),
    ("receipts", "", READ_AND_WRITE),
    ("unsent_messages", "row_identity", READ_AND_WRITE),
    ("definitions", "", READ_AND_WRITE),
    ("take_overs", "", READ_AND_WRITE),
    ("table_lists", "", READ_AND_WRITE),
    ("joining_rows", "", ""),
    ("last_rows", "", READ_AND_WRITE),
];
const ADDED_BY_FORMAT_7: &[WantedTable] = &[
    ("checkpoint", "server_started_at rewound_at confirmed_at", ""),
    ("topics", "", READ_AND_WRITE),
    ("columns", "", READ_AND_WRITE),
    ("updated_rows", "", ""),
];

/// The state of the schema `walpost`, for the role that has read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Schema {
    Missing,
    /// A table or a column is missing, as in the formats of earlier releases.
    Outdated,
    /// The role lacks `USAGE` on the schema.
    Hidden,
    /// The role lacks these privileges on this table, and perhaps others.
    Restricted {
        table: String,
        privileges: Vec<String>,
    },
    Usable,
}

/// A table's name, whether it has its columns, whether the role may use the schema, and the privileges that it lacks.
type FoundTable = (String, bool, bool, Vec<String>);

impl Schema {
    pub async fn read(client: &Client) -> Result<Schema, QueryError> {
        Schema::read_tables(client, &[FORMAT_6, ADDED_BY_FORMAT_7].concat()).await
    }

    /// Returns whether an outdated schema lacks only the additions of format 7.
    pub(crate) async fn has_format_6(client: &Client) -> Result<bool, QueryError> {
        Ok(!matches!(Schema::read_tables(client, FORMAT_6).await?, Schema::Missing | Schema::Outdated))
    }

    async fn read_tables(client: &Client, tables: &[WantedTable]) -> Result<Schema, QueryError> {
        let names = Vec::from_iter(tables.iter().map(|table| table.0));
        let columns = Vec::from_iter(tables.iter().map(|table| table.1));
        let privileges = Vec::from_iter(tables.iter().map(|table| table.2));
        let catalogs = query::read(client, WHAT).recurring();
        let found: Vec<FoundTable> = catalogs.all(statement!(schema, tables), &[&names, &columns, &privileges]).await?;
        if !found.iter().any(|(name, ..)| name == "checkpoint") {
            return Ok(Schema::Missing);
        }
        if found.len() < tables.len() || found.iter().any(|(_, has_columns, ..)| !has_columns) {
            return Ok(Schema::Outdated);
        }
        for (table, _, has_usage, privileges) in found {
            if !has_usage {
                return Ok(Schema::Hidden);
            }
            if !privileges.is_empty() {
                return Ok(Schema::Restricted { table, privileges });
            }
        }
        Ok(Schema::Usable)
    }

    /// Returns whether the schema has the current format, and the role may name its tables.
    pub fn is_set_up(&self) -> bool {
        matches!(self, Schema::Restricted { .. } | Schema::Usable)
    }

    /// Explains why a relay cannot use the schema, and names the owner's command.
    pub fn problem(&self) -> Option<Diagnosis> {
        let command = grants_command();
        let as_owner = format!("run `{command}` as the owner of the table, with the relay's settings");
        let (reason, remedy) = match self {
            Schema::Usable => return None,
            Schema::Missing => (
                "the schema walpost, which holds the checkpoint, is not set up in this database".to_owned(),
                format!("run `walpost setup`. If another role owns the table, run `{command}` as that role"),
            ),
            Schema::Outdated => ("the schema walpost is incomplete, or has an earlier format".to_owned(), as_owner),
            Schema::Hidden => ("the role lacks USAGE on the schema walpost".to_owned(), as_owner),
            Schema::Restricted { table, privileges } => {
                (format!("the role lacks {} on walpost.{table}", privileges.join(", ")), as_owner)
            }
        };
        Some(Diagnosis::new(reason, remedy))
    }

    /// Fails unless the role can read and write all stored state.
    pub fn require_usable(&self) -> Result<(), QueryError> {
        let Some(diagnosis) = self.problem() else { return Ok(()) };
        let is_denied = matches!(self, Schema::Hidden | Schema::Restricted { .. });
        Err(QueryError::UnusableSchema { diagnosis, is_denied })
    }

    /// Like [`Schema::require_usable`], for a caller that goes on to create a missing schema.
    pub fn require_usable_or_missing(&self) -> Result<(), QueryError> {
        if *self == Schema::Missing { Ok(()) } else { self.require_usable() }
    }

    /// Like [`Schema::require_usable`], for a command that only reads, and may therefore have a read-only role.
    pub fn require_set_up(&self) -> Result<(), QueryError> {
        if self.is_set_up() { Ok(()) } else { self.require_usable() }
    }
}

/// Returns whether there is stored state to read, for the code that also runs before the setup. An earlier format is an
/// error, because its state must not be ignored.
pub(crate) async fn is_set_up(client: &Client) -> Result<bool, QueryError> {
    let schema = Schema::read(client).await?;
    if schema == Schema::Outdated {
        schema.require_usable()?;
    }
    Ok(schema.is_set_up())
}

/// Returns whether the schema has a table that is not part of the format, and the role may name it.
pub(crate) async fn has_table(client: &Client, name: &str) -> Result<bool, QueryError> {
    query::read(client, WHAT).one(statement!(schema, has_table), &[&name]).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::released;

    /// Otherwise, the upgrade would run the scripts of the earlier formats again, and repeat their grants.
    #[test]
    fn the_released_format_6_is_recognized() {
        let released = Vec::from_iter(released::values("format_6")[0].text.split(' '));
        for (table, columns, _) in FORMAT_6 {
            assert!(released.contains(table), "{table}");
            for column in columns.split_whitespace() {
                assert!(released.contains(&format!("{table}.{column}").as_str()), "{table}.{column}");
            }
        }
    }
}
