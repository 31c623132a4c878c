//! Determines which columns of a table the settings use, and whether they can be relayed.

use std::collections::BTreeSet;

use super::row_moves::{moving_columns, moving_columns_of};
use super::{ColumnFacts, GENERATED_COLUMNS, GeneratedKind, PublicationFacts, TableFacts, due_column};
use crate::config::Table;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind};
use crate::message::identity::{IdentityColumn, IdentityColumns};
use crate::message::outbox::{Field, MARK, Mapping, MappingError, UndecidedColumn};
use crate::message::receipt::ReceiptPlan;
use crate::message::router::{Router, TemplateError};
use crate::names::quote_ident;
use crate::pgoutput::oid::INTEGERS;

/// PostgreSQL's OID of the type `oid`.
const OID: u32 = 26;

/// The reasons why the settings do not match the table.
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

/// Resolves which column holds each field of a message.
pub(crate) fn mapping(table: &Table, facts: &TableFacts) -> Result<Mapping, ColumnsError> {
    Ok(Mapping::of_table(&facts.relation(), table)?)
}

/// Returns the columns that the mapping, the topic template and the headers use, in the table's order.
pub(crate) fn mapped_columns(table: &Table, facts: &TableFacts) -> Result<Vec<String>, ColumnsError> {
    let relation = facts.relation();
    let mapping = mapping(table, facts)?;
    let read = Router::of_table(table)?.columns_read(&relation, &mapping)?;
    let mut used: BTreeSet<&str> =
        read.iter().filter_map(|index| relation.columns.get(*index)).map(|column| column.name.as_str()).collect();
    let large_object = |column: &&ColumnFacts| column.value_type_oid == OID && used.contains(column.name.as_str());
    if let Some(column) = facts.columns.iter().find(large_object) {
        let table_name = facts.sql();
        let column = quote_ident(&column.name);
        return Err(ColumnsError::LargeObject(Diagnosis {
            reason: format!(
                "column {column} of {table_name} is of type oid, so the identifier of a large object would be published \
                 instead of its content"
            ),
            remedy: format!(
                "run ALTER TABLE {table_name} ALTER COLUMN {column} TYPE text USING convert_from(lo_get({column}), 'UTF8'), \
                 and change the application to write the text directly"
            ),
        }));
    }
    if !moving_columns(&facts.moving_columns, &used).is_empty() {
        used.insert(MARK);
    }
    used.extend(mapping.mark().filter(|_| table.skip_marked_rows).map(|mark| mark.column.as_str()));
    let names = relation.columns.iter().map(|column| &column.name);
    Ok(names.filter(|name| used.contains(name.as_str())).cloned().collect())
}

/// Returns the columns that a column list should have besides the mapped ones, although a relay can stream without them.
/// They are the [`key_columns`], and the new columns that can hold a row back.
pub(crate) fn useful_columns(table: &Table, facts: &TableFacts) -> Vec<String> {
    let mut names = key_columns(table, facts);
    let Ok(mapping) = mapping(table, facts) else { return names };
    for UndecidedColumn { name, .. } in mapping.undecided() {
        if !names.contains(name) && facts.column(name).is_some_and(|column| column.generated == GeneratedKind::No) {
            names.push(name.clone());
        }
    }
    names
}

/// Returns whether a mapped column is generated. Postgres sends such a column only if the publication lists it.
pub(crate) fn has_generated(table: &TableFacts, mapped: &[String]) -> bool {
    table.columns.iter().any(|column| mapped.contains(&column.name) && column.generated != GeneratedKind::No)
}

/// Returns the columns that are expected to be updated. A polling relay sets the mark, and postpones a row through
/// `available_at`.
fn changing_columns(table: &Table, facts: &TableFacts, mapping: &Mapping) -> Vec<String> {
    let moving = moving_columns_of(&facts.moving_columns, table, mapping).into_iter().map(str::to_owned);
    let mark = mapping.mark().into_iter().flat_map(|mark| mark.columns().cloned());
    moving.chain(mark).chain(mapping.column_name(Field::AvailableAt).map(ToString::to_string)).collect()
}

/// Returns the columns that identify the table's rows: its primary key, or else the column that was chosen when the
/// definition was first stored. They are known even if the settings do not match the table.
pub(crate) fn identity(table: &Table, facts: &TableFacts) -> IdentityColumns {
    let mapping = mapping(table, facts).ok();
    let changing = mapping.as_ref().map(|mapping| changing_columns(table, facts, mapping));
    let changing = changing.as_ref().unwrap_or(&facts.moving_columns);
    let mut key: Vec<&ColumnFacts> = facts.columns.iter().filter(|it| it.key && !changing.contains(&it.name)).collect();
    let is_whole_key = !key.is_empty() && key.len() == facts.columns.iter().filter(|column| column.key).count();
    if key.is_empty() {
        let stored =
            facts.columns.iter().find(|column| Some(column.number) == table.own.columns.stored.identity_column);
        let mapped = |field| facts.columns.get(mapping.as_ref()?.column(field)?);
        key.extend(stored.or_else(|| mapped(Field::Id)).or_else(|| mapped(Field::MessageId)));
    }
    let has_sequence = |it: &&ColumnFacts| INTEGERS.contains(&it.value_type_oid) && (it.identity || it.has_default);
    let is_unique = is_whole_key || key.iter().any(has_sequence);
    let column =
        |it: &ColumnFacts| IdentityColumn { name: it.name.clone(), number: it.number, type_oid: it.value_type_oid };
    IdentityColumns {
        outbox_name: table.postgres.outbox_name().to_owned(),
        table_oid: facts.oid,
        columns: key.into_iter().map(column).collect(),
        is_unique,
    }
}

/// Returns those columns of the [`identity`] that every Postgres version can publish.
pub(crate) fn key_columns(table: &Table, facts: &TableFacts) -> Vec<String> {
    let mut names = identity(table, facts).names();
    names.retain(|name| facts.column(name).is_some_and(|column| column.generated == GeneratedKind::No));
    names
}

/// Chooses the columns for the table's receipts. `mapped` is the result of [`mapped_columns`].
pub(crate) fn receipt_plan(table: &Table, facts: &TableFacts, mapping: &Mapping, mapped: &[String]) -> ReceiptPlan {
    let name = |field| mapping.column_name(field).map(ToString::to_string);
    let changing = changing_columns(table, facts, mapping);
    let is_unique = |name: &String| facts.column(name).is_some_and(|it| it.type_name == "uuid" && it.not_null);
    // Two rows with the same UUID and content are the same message, so the creation time may change. A UUID alone is
    // not enough, because an application can derive it from something that recurs.
    let uuid = name(Field::MessageId).or(name(Field::Id)).filter(is_unique);
    let time = uuid.and(name(Field::CreatedAt));
    let witness = mapped.iter().filter(|name| Some(*name) != time.as_ref() && !changing.contains(name)).cloned();
    ReceiptPlan {
        table_oid: facts.oid,
        lookup_column: name(Field::Id).or(name(Field::MessageId)),
        witness: witness.collect(),
        changing,
    }
}

/// Returns the mapped generated columns that this Postgres version cannot publish.
pub(crate) fn not_sent(table: &TableFacts, mapped: &[String], version: u32) -> Vec<String> {
    let is_sent = |generated| match generated {
        GeneratedKind::No => true,
        GeneratedKind::Stored => version >= GENERATED_COLUMNS,
        GeneratedKind::Virtual => false,
    };
    let columns = table.columns.iter().filter(|column| mapped.contains(&column.name) && !is_sent(column.generated));
    columns.map(|column| quote_ident(&column.name)).collect()
}

/// The remedy for the columns that [`not_sent`] returns.
pub(crate) const PLAIN_COLUMN: &str = "map a column that is not generated, and set its value in the INSERT";

/// Returns a diagnosis if the table lacks globally unique message ids. With several tables, consumers need them to
/// recognize duplicates.
pub(crate) fn without_own_ids(table: &Table, facts: &TableFacts) -> Option<Diagnosis> {
    let mapping = mapping(table, facts).ok()?;
    let column = mapping.column(Field::MessageId).and_then(|index| facts.columns.get(index));
    if column.is_some_and(|column| column.type_name == "uuid" && column.not_null) {
        return None;
    }
    let sql = facts.sql();
    Some(Diagnosis::new(
        format!(
            "{sql} has no message_id column of type uuid NOT NULL, so its ids could collide with those of the other \
             tables"
        ),
        format!(
            "if the table has such a column under another name, set columns.message_id to it. Otherwise, run ALTER \
             TABLE {sql} ADD message_id uuid NOT NULL DEFAULT gen_random_uuid(), and set columns.message_id to that \
             column; or give this table its own relay and slot"
        ),
    ))
}

/// Returns a diagnosis if the publication's column list lacks the column of a field, or one that the settings name. For
/// `columns.payload = "*"`, the list decides which columns the payload has.
pub(crate) fn unpublished(table: &Table, facts: &TableFacts, publication: &PublicationFacts) -> Option<Diagnosis> {
    let mapped = mapped_columns(table, facts).ok()?;
    let missing = publication.without(&mapped);
    let mapping = mapping(table, facts).ok()?;
    let mut field_columns = Field::ALL.into_iter().filter_map(|field| mapping.column_name(field));
    let lacks_field = field_columns.any(|column| missing.contains(&&**column));
    let mut relation = facts.relation();
    relation.columns.retain(|column| !missing.contains(&column.name.as_str()));
    let is_named = Mapping::of_stream(&relation, table).is_ok_and(|mapping| !mapping.lacking().is_empty());
    if missing.is_empty() || !(lacks_field || is_named) {
        return None;
    }
    let reason = format!("the publication {} omits {} of {}", publication.name, missing.join(", "), facts.sql());
    Some(Diagnosis::new(reason, "run `walpost setup` as the owner, which adds the columns"))
}

/// Describes each new column about which no setting has decided. `is_omitted` says whether the stream lacks a column.
pub(crate) fn undecided(table: &Table, facts: &TableFacts, is_omitted: impl Fn(&str) -> bool) -> Vec<Diagnosis> {
    let Ok(mapping) = mapping(table, facts) else { return Vec::new() };
    let name = facts.sql();
    let describe = |column: &UndecidedColumn| {
        let mut diagnosis = column.diagnosis(&name);
        if column.name == Field::AvailableAt.name() && due_column::with_later_column(table, facts).is_some() {
            "run `walpost setup` as the owner, with --grants if the relay has its own role, and the relay uses the \
             column; then run `walpost parked retry --all`"
                .clone_into(&mut diagnosis.remedy);
        }
        if is_omitted(&column.name) {
            diagnosis.reason = format!(
                "the new column {:?} of {name} is not mapped, and the publication's column list omits it, so each row is \
                 published at once and as if it had no such column",
                column.name
            );
        }
        diagnosis
    };
    mapping.undecided().iter().map(describe).collect()
}

/// Returns the doubts about the mapping, and warns if `route.topic` can never apply.
pub(crate) fn warnings(table: &Table, facts: &TableFacts) -> Vec<Diagnosis> {
    let relation = facts.relation();
    let unused_template = || {
        let mapping = mapping(table, facts).ok()?;
        let column = facts.columns.get(mapping.column(Field::Topic)?).filter(|column| column.not_null)?;
        let reason = format!(
            "route.topic ({}) has no effect, because every row of {} names its topic in the column {}",
            table.own.topic,
            facts.sql(),
            quote_ident(&column.name)
        );
        let remedy = "remove the setting; to put a prefix before each row's topic, set topics.prefix";
        Router::of_table(table).ok()?.overrides_template(&relation, &mapping).then(|| Diagnosis::new(reason, remedy))
    };
    Mapping::warnings(&relation, table).into_iter().chain(unused_template()).collect()
}

impl From<ColumnsError> for Failure {
    fn from(error: ColumnsError) -> Failure {
        Failure::caused_by(FailureKind::Configuration, error).context("the settings do not match the table")
    }
}
