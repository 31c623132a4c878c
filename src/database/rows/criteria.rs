//! The criteria by which `find`, `replay` and `prune` select rows, and their SQL.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use super::creation_time::{self, Readings};
use super::scans::ScanKind;
use crate::database::catalog::TableFacts;
use crate::database::state::interval::integer_id;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping};
use crate::names::quote_literal;
use crate::pgoutput::oid::INTEGERS;
use crate::postgres::query::{self, ParsedText};
use crate::postgres::{Client, QueryError};
use crate::sql::fill;

const UUID_OID: u32 = 2950;
/// A row and its record are normally created within this time of their message id.
const NEAR_ID: SignedDuration = SignedDuration::from_secs(10);

/// A point in time, in ISO 8601 and in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimeBound {
    pub text: String,
    pub ms: i64,
    /// How long ago it was when the command began. It is zero for a time in the future.
    pub age: Duration,
}

impl TimeBound {
    pub(crate) fn at(time: Timestamp, now: Timestamp) -> TimeBound {
        let age = now.duration_since(time).try_into().unwrap_or_default();
        TimeBound { text: time.to_string(), ms: time.as_millisecond(), age }
    }

    /// Reads the clock that has given the rows their creation times.
    pub(crate) async fn server_time(client: &Client) -> Result<Timestamp, QueryError> {
        Ok(query::read(client, "the time").one::<ParsedText<Timestamp>>(statement!(find, time), &[]).await?.0)
    }

    pub(crate) fn sql(&self) -> String {
        format!("{}::timestamptz", quote_literal(&self.text))
    }
}

impl fmt::Display for TimeBound {
    /// Prints whole seconds in UTC.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0}", Timestamp::from_millisecond(self.ms).unwrap_or_default())
    }
}

/// One id, or an inclusive range of integer ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowIds {
    One(String),
    Range(i64, i64),
}

/// A row must meet all criteria, and have one of the values of each list that is not empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowCriteria {
    pub since: Option<TimeBound>,
    pub until: Option<TimeBound>,
    pub ids: Option<RowIds>,
    pub aggregate_type: Option<String>,
    pub event_type: Option<String>,
    pub keys: Vec<String>,
    pub message_ids: Vec<String>,
    /// Further SQL conditions, which apply to one table. They may run only in a read-only transaction.
    pub conditions: Vec<String>,
}

/// The reasons why criteria do not apply to a table.
#[derive(Debug, thiserror::Error)]
pub enum CriteriaError {
    #[error(
        "rows of {0} cannot be selected by a range of ids, because its ids do not have the type integer or bigint; \
         select them with --message-id, or by another criterion"
    )]
    NoIntegerId(String),
    #[error(
        "rows of {table} cannot be selected by {name}, because no suitable column is mapped to it or its setting uses a \
         filter; set columns.{name} to a column or a JSON field, or select the rows by another criterion",
        name = .field.name()
    )]
    NoColumn { table: String, field: Field },
    #[error(
        "rows of {0} cannot be selected by topic, because route.topic or columns.topic uses a filter; select them with \
         --type, --event-type or --where"
    )]
    NoTopic(String),
    #[error(transparent)]
    NoTime(Diagnosis),
}

impl RowCriteria {
    pub(crate) fn has_period(&self) -> bool {
        self.since.is_some() || self.until.is_some()
    }

    /// Returns the period in milliseconds. Without limits, it is `0..i64::MAX`.
    pub(crate) fn period(&self) -> Range<i64> {
        self.since.as_ref().map_or(0, |it| it.ms.max(0))..self.until.as_ref().map_or(i64::MAX, |it| it.ms.max(0))
    }

    /// Adds the period in which the message ids were generated, if they all begin with the time. Their rows can still be
    /// outside of it.
    pub(crate) fn near_message_ids(&self) -> Option<RowCriteria> {
        let periods: Vec<_> = self.message_ids.iter().map(|id| period_around(id)).collect::<Option<_>>()?;
        let since = periods.iter().map(|period| period.start).min()?;
        let until = periods.iter().map(|period| period.end).max()?;
        let bound = |time| Some(TimeBound::at(time, Timestamp::now()));
        (!self.has_period()).then(|| RowCriteria { since: bound(since), until: bound(until), ..self.clone() })
    }

    /// Returns the SQL condition.
    pub(crate) fn sql(
        &self,
        table: &TableFacts,
        mapping: &Mapping,
        readings: Readings,
    ) -> Result<String, CriteriaError> {
        Ok(format!("{} AND {}", self.values_sql(table, mapping)?, self.period_sql(table, mapping, readings)?))
    }

    /// Returns the part of the condition that concerns the creation time.
    pub(crate) fn period_sql(
        &self,
        table: &TableFacts,
        mapping: &Mapping,
        readings: Readings,
    ) -> Result<String, CriteriaError> {
        let since = self.since.iter().map(|bound| creation_time::is_since(table, mapping, &bound.sql(), readings));
        let until = self.until.iter().map(|bound| creation_time::is_before(table, mapping, &bound.sql(), readings));
        let mut terms: Option<Vec<String>> = since.chain(until).collect();
        if readings == Readings::Either
            && let (Some(terms), Some(since), Some(until)) = (&mut terms, &self.since, &self.until)
        {
            terms.extend(creation_time::is_between_in_one_zone(table, mapping, &since.sql(), &until.sql()));
        }
        terms.as_deref().map(all_of).ok_or_else(|| match creation_time::wrong_type(table, mapping) {
            Some(problem) => CriteriaError::NoTime(problem),
            None => CriteriaError::NoColumn { table: table.sql(), field: Field::CreatedAt },
        })
    }

    /// Returns the rest of the condition.
    pub(crate) fn values_sql(&self, table: &TableFacts, mapping: &Mapping) -> Result<String, CriteriaError> {
        let mut terms = Vec::new();
        let mut lists = vec![
            (Field::AggregateType, self.aggregate_type.as_slice()),
            (Field::EventType, self.event_type.as_slice()),
            (Field::AggregateId, &self.keys),
            (Field::MessageId, &self.message_ids),
        ];
        match &self.ids {
            Some(RowIds::One(id)) => {
                let field = if mapping.found(Field::Id).is_some() { Field::Id } else { Field::MessageId };
                lists.push((field, std::slice::from_ref(id)));
            }
            Some(RowIds::Range(first, last)) => {
                let id = integer_id(table, mapping).ok_or_else(|| CriteriaError::NoIntegerId(table.sql()))?;
                terms.push(format!("{id} BETWEEN {first} AND {last}"));
            }
            None => {}
        }
        for (field, values) in lists.into_iter().filter(|(_, values)| !values.is_empty()) {
            let no_column = || CriteriaError::NoColumn { table: table.sql(), field };
            let (expression, array) = comparison(table, mapping, field, values).ok_or_else(no_column)?;
            terms.push(format!("{expression} = ANY ({array})"));
        }
        terms.extend_from_slice(&self.conditions);
        Ok(all_of(&terms))
    }
}

/// Returns the period around the time in a UUID of version 7, or `None` for any other id.
pub(crate) fn period_around(message_id: &str) -> Option<Range<Timestamp>> {
    let time = id_time(message_id)?;
    Some(time.checked_sub(NEAR_ID).ok()?..time.checked_add(NEAR_ID).ok()?)
}

/// Returns the time in a UUID of version 7, or `None` for any other id.
pub(crate) fn id_time(message_id: &str) -> Option<Timestamp> {
    let digits = is_uuid(message_id).then(|| message_id.replace('-', ""))?;
    let (milliseconds, rest) = digits.split_at(12);
    if !rest.starts_with('7') {
        return None;
    }
    Timestamp::from_millisecond(i64::from_str_radix(milliseconds, 16).ok()?).ok()
}

fn is_uuid(text: &str) -> bool {
    text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) && text.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-')
}

fn all_of(terms: &[String]) -> String {
    if terms.is_empty() { "true".to_owned() } else { terms.join(" AND ") }
}

/// Returns those of the `values` that a field has in the rows that meet a condition.
pub(crate) async fn found<'v>(
    client: &Client,
    (table, mapping): (&TableFacts, &Mapping),
    field: Field,
    values: &'v [String],
    condition: &str,
    scan: ScanKind,
) -> Result<Vec<&'v String>, QueryError> {
    if values.is_empty() {
        return Ok(Vec::new());
    }
    let Some((expression, array)) = comparison(table, mapping, field, values) else { return Ok(Vec::new()) };
    let name = table.sql();
    let words =
        [("outbox_messages", &*name), ("is_selected", condition), ("row_value", &expression), ("named", &array)];
    let statement = fill(statement!(find, found_values), &words);
    let numbers: Vec<i64> = query::read(client, &name).all_with(scan.settings(), &statement, &[]).await?;
    Ok(numbers.into_iter().filter_map(|number| values.get(usize::try_from(number - 1).ok()?)).collect())
}

/// Returns the SQL expressions for a field and for an array of these values, or `None` if SQL cannot compute the field.
/// A column is compared in its own type, so that an index can be used. A value that is invalid in that type is NULL.
fn comparison(table: &TableFacts, mapping: &Mapping, field: Field, values: &[String]) -> Option<(String, String)> {
    let is_message_id = field == Field::MessageId;
    let field = if is_message_id && mapping.found(field).is_none() { Field::Id } else { field };
    let reader = mapping.found(field)?;
    let column = mapping.column(field).and_then(|index| table.columns.get(index));
    let column = column.filter(|it| reader.alternatives().count() == 1 && (it.not_null || !is_message_id));
    let (expression, sql_type, is_valid): (_, _, fn(&str) -> bool) = match column.map(|column| column.value_type_oid) {
        Some(UUID_OID) => (reader.sql()?, "uuid", is_uuid),
        Some(oid) if INTEGERS.contains(&oid) => (reader.sql()?, "int8", |text| text.parse::<i64>().is_ok()),
        None if is_message_id => (mapping.message_id_sql()?, "text", |_| true),
        _ => (reader.first_value_sql("text")?, "text", |_| true),
    };
    let is_binary = column.is_some_and(|column| column.type_name == "bytea");
    let text = |value: &String| {
        if is_binary && !value.starts_with("\\x") { format!("\\x{}", hex::encode(value)) } else { value.clone() }
    };
    let literal = |value: &String| if is_valid(value) { quote_literal(&text(value)) } else { "NULL".to_owned() };
    Some((expression, format!("ARRAY[{}]::{sql_type}[]", Vec::from_iter(values.iter().map(literal)).join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Outbox, Preset, Settings};
    use crate::database::catalog::{columns, setup_plan};

    fn sql(criteria: &RowCriteria, preset: Preset) -> Result<String, CriteriaError> {
        let table = setup_plan::preset_table(preset);
        let mapping = columns::mapping(&Outbox::declared(&Settings::default()).reference_table(), &table).unwrap();
        criteria.sql(&table, &mapping, Readings::Either)
    }

    #[test]
    fn criteria_are_quoted_and_must_all_match() {
        let criteria = RowCriteria {
            since: Some(TimeBound { text: "2026-12-01'".to_owned(), ms: 0, age: Duration::ZERO }),
            keys: vec!["a".to_owned(), "b\\".to_owned()],
            ..RowCriteria::default()
        };
        assert_eq!(
            sql(&criteria, Preset::Walpost).unwrap(),
            "aggregate_id::text = ANY (ARRAY['a', E'b\\\\']::text[]) AND \
             created_at::timestamptz >= '2026-12-01'''::timestamptz"
        );
        assert!(matches!(
            sql(&criteria, Preset::Debezium),
            Err(CriteriaError::NoColumn { field: Field::CreatedAt, .. })
        ));
    }
}
