//! Which columns of a table the settings use, and whether those can be relayed.

use std::collections::BTreeSet;

use super::row_moves::{moving_columns, moving_columns_of};
use super::{ColumnFacts, GENERATED_COLUMNS, GeneratedColumn, PublicationFacts, TableFacts};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, MARK, Mapping, MappingError};
use crate::message::receipt::ReceiptPlan;
use crate::message::router::{Router, TemplateError};
use crate::names::quote_ident;
use crate::pgoutput::decoder::BYTEA_OID;
use crate::pgoutput::oid::{JSON, JSONB};

/// PostgreSQL's OID of the type `oid`.
const OID: u32 = 26;
/// PostgreSQL's OID of the type `xml`.
const XML: u32 = 142;

/// Why the settings do not fit the table.
#[derive(Debug, thiserror::Error)]
pub enum ColumnsError {
    #[error(transparent)]
    Mapping(Box<MappingError>),
    #[error(transparent)]
    Template(#[from] TemplateError),
    #[error(transparent)]
    LargeObject(Diagnosis),
}

impl From<MappingError> for ColumnsError {
    fn from(error: MappingError) -> Self {
        ColumnsError::Mapping(Box::new(error))
    }
}

/// Which column holds which field of a message.
pub fn mapping(config: &Config, table: &TableFacts) -> Result<Mapping, ColumnsError> {
    Ok(Mapping::resolve(&table.relation(), &config.columns, config.preset)?)
}

/// The columns that the mapping, the topic template and the headers use, in the order of the table.
pub fn mapped_columns(config: &Config, table: &TableFacts) -> Result<Vec<String>, ColumnsError> {
    let relation = table.relation();
    let mapping = mapping(config, table)?;
    let read = Router::new(config)?.columns_read(&relation, &mapping)?;
    let mut used: BTreeSet<&str> =
        read.iter().filter_map(|index| relation.columns.get(*index)).map(|column| column.name.as_str()).collect();
    let large_object = |column: &&ColumnFacts| column.value_type_oid == OID && used.contains(column.name.as_str());
    if let Some(column) = table.columns.iter().find(large_object) {
        let (table, column) = (table.sql(), quote_ident(&column.name));
        return Err(ColumnsError::LargeObject(Diagnosis {
            reason: format!(
                "column {column} of {table} is of type oid: it holds the number of a large object, which would be published in place of its content"
            ),
            remedy: format!(
                "run ALTER TABLE {table} ALTER COLUMN {column} TYPE text USING convert_from(lo_get({column}), 'UTF8'), and have the application \
                 write the text itself"
            ),
        }));
    }
    if !moving_columns(&table.moving_columns, &used).is_empty() {
        used.insert(MARK);
    }
    let names = relation.columns.iter().map(|column| &column.name);
    Ok(names.filter(|name| used.contains(name.as_str())).cloned().collect())
}

/// Whether the publication should list the mapped columns. A list makes Postgres refuse migrations of these columns, so it is
/// used only if it keeps a column that is large by its type out of the stream, or if a generated column is not sent without it.
pub fn needs_list(table: &TableFacts, mapped: &[String]) -> bool {
    let is_large = |column: &ColumnFacts| matches!(column.value_type_oid, JSON | JSONB | BYTEA_OID | XML);
    table.columns.iter().any(|column| !mapped.contains(&column.name) && is_large(column))
        || has_generated(table, mapped)
}

/// Whether a mapped column is generated. Postgres sends such a column only if the publication lists it.
pub fn has_generated(table: &TableFacts, mapped: &[String]) -> bool {
    table.columns.iter().any(|column| mapped.contains(&column.name) && column.generated != GeneratedColumn::No)
}

/// Chooses the columns for the table's receipts. `mapped` are the columns of [`mapped_columns`].
pub fn receipt_plan(config: &Config, table: &TableFacts, mapping: &Mapping, mapped: &[String]) -> ReceiptPlan {
    let name = |field| mapping.column_name(field).map(ToString::to_string);
    let moving = moving_columns_of(&table.moving_columns, config, mapping).into_iter().map(str::to_owned);
    // A polling relay sets the mark, and postpones a row through `available_at`.
    let mark = mapping.mark().map(|mark| mark.column.clone());
    let changing: Vec<String> = moving.chain(mark).chain(name(Field::AvailableAt)).collect();
    let is_constant = |name: &String| !changing.contains(name);
    let primary_key = table.columns.iter().filter(|column| column.key).map(|column| column.name.clone());
    let primary_key: Vec<String> = primary_key.filter(is_constant).collect();
    let keys = [primary_key, Vec::from_iter(name(Field::Id)), Vec::from_iter(name(Field::MessageId))];
    let is_unique = |name: &String| table.column(name).is_some_and(|it| it.type_name == "uuid" && it.not_null);
    // Two rows with the same UUID and content are the same message, so the creation time may change. A UUID alone is not enough,
    // because an application can derive it from something that recurs.
    let uuid = name(Field::MessageId).or(name(Field::Id)).filter(is_unique);
    let time = uuid.and(name(Field::CreatedAt));
    let witness = mapped.iter().filter(|name| Some(*name) != time.as_ref()).cloned();
    ReceiptPlan {
        table_oid: table.oid,
        keys: keys.into_iter().filter(|key| !key.is_empty()).collect(),
        witness: witness.filter(is_constant).collect(),
        changing,
    }
}

/// Mapped columns that Postgres computes and does not send.
pub fn not_sent(table: &TableFacts, mapped: &[String], version: u32) -> Vec<String> {
    let is_sent = |generated| match generated {
        GeneratedColumn::No => true,
        GeneratedColumn::Stored => version >= GENERATED_COLUMNS,
        GeneratedColumn::Virtual => false,
    };
    let columns = table.columns.iter().filter(|column| mapped.contains(&column.name) && !is_sent(column.generated));
    columns.map(|column| quote_ident(&column.name)).collect()
}

/// What to do about them.
pub const PLAIN_COLUMN: &str = "map a plain column, or fill a plain one in the INSERT";

/// Among several tables a repeat is known by an id that no row of another table has: why that is not so here, and what to do.
pub fn without_own_ids(config: &Config, table: &TableFacts) -> Option<Diagnosis> {
    let mapping = mapping(config, table).ok()?;
    let column = mapping.column(Field::MessageId).and_then(|index| table.columns.get(index));
    if column.is_some_and(|column| column.type_name == "uuid" && column.not_null) {
        return None;
    }
    let sql = table.sql();
    Some(Diagnosis::new(
        format!(
            "rows of {sql} have no message_id of type uuid, NOT NULL, and among several tables their ids could collide"
        ),
        format!(
            "ALTER TABLE {sql} ADD message_id uuid NOT NULL DEFAULT gen_random_uuid(), and set columns.message_id to it; or \
             give this table a relay and a slot of its own"
        ),
    ))
}

/// The publication's column list lacks a column that the settings name, so every new row would come without it. Columns that are only
/// found by default do not count: an earlier release may not have published them.
pub fn unpublished(config: &Config, table: &TableFacts, publication: &PublicationFacts) -> Option<Diagnosis> {
    let mut relation = table.relation();
    let mapped = mapped_columns(config, table).ok()?;
    let missing = publication.without(&mapped);
    relation.columns.retain(|column| !missing.contains(&column.name.as_str()));
    let is_named = Mapping::of_stream(&relation, config).is_ok_and(|mapping| !mapping.lacking().is_empty());
    let reason = format!("the publication {} leaves out {} of {}", publication.name, missing.join(", "), table.sql());
    (is_named && !missing.is_empty()).then(|| Diagnosis::new(reason, "run `walpost setup`, which adds the columns"))
}
