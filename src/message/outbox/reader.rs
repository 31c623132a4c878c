//! Evaluates a column expression on the rows of one relation.

use std::sync::Arc;

use bytes::Bytes;
use heck::{ToKebabCase as _, ToSnakeCase as _};

use super::expression::{Expression, ExpressionError, Filter, PathSql, PathStep, ValueSource};
use super::filters::{base64, last_part};
use super::json::member;
use super::whole_row::whole_row;
use crate::names::quote_ident;
use crate::pgoutput::decoder::BYTEA_OID;
use crate::pgoutput::oid::{JSON, JSONB};
use crate::pgoutput::{Relation, Row};
use crate::sql::fill;

/// The regular expressions for whitespace, and for a value in which only empty strings remain.
const JSON_SPACE: &str = r"[ \t\n\r]*";
const JSON_SCALAR: &str =
    r#"[ \t\n\r]*(?:""|true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?)[ \t\n\r]*"#;

/// A column expression that was resolved against one relation, and that reads one value from each of its rows.
#[derive(Clone, Debug, Default)]
pub struct FieldReader {
    /// The index of the column, or `None` for the whole row.
    index: Option<usize>,
    column: Arc<str>,
    is_bytea: bool,
    /// Whether the type of the column admits only valid JSON.
    is_json: bool,
    path: Vec<PathStep>,
    as_json: bool,
    filters: Vec<Filter>,
    name: Arc<str>,
    /// The next column that the setting lists. It is read if this one is NULL, as it is in rows from before the column
    /// was added.
    alternative: Option<Box<FieldReader>>,
    /// Whether the server has the predicate `IS JSON`.
    validates_json: bool,
}

impl FieldReader {
    pub(crate) fn is_whole_row(&self) -> bool {
        self.index.is_none()
    }

    /// Returns a reader of the column with exactly this name.
    pub(crate) fn column(relation: &Relation, name: &str) -> Option<FieldReader> {
        let (index, column) = relation.columns.iter().enumerate().find(|(_, column)| column.name == name)?;
        let index = Some(index);
        let is_bytea = column.type_oid == BYTEA_OID;
        let is_json = [JSON, JSONB].contains(&column.type_oid);
        Some(FieldReader { index, column: name.into(), is_bytea, is_json, name: name.into(), ..FieldReader::default() })
    }

    /// Returns a reader of the column with this name, or else parses `text` as an expression. Returns `None` if the
    /// relation lacks the column.
    pub(crate) fn named(relation: &Relation, text: &str) -> Result<Option<FieldReader>, ExpressionError> {
        FieldReader::found_by(text, |name| FieldReader::column(relation, name))
    }

    /// Like [`FieldReader::named`], with another way to find a column by its name.
    pub(super) fn found_by(
        text: &str,
        find: impl Fn(&str) -> Option<FieldReader>,
    ) -> Result<Option<FieldReader>, ExpressionError> {
        if let Some(column) = find(text) {
            return Ok(Some(column));
        }
        let Expression { source, filters } = Expression::parse(text)?;
        let ValueSource::Column { name, path, as_json } = source else {
            return Ok(Some(FieldReader { name: "*".into(), ..FieldReader::default() }));
        };
        // Postgres folds an unquoted name to lower case.
        let column = find(&name).or_else(|| find(&name.to_lowercase()));
        if path.is_empty() && filters.is_empty() {
            return Ok(column);
        }
        Ok(column.map(|column| FieldReader { path, as_json, filters, name: text.trim().into(), ..column }))
    }

    /// Returns a reader of `first` with `second` as its alternative.
    pub(crate) fn or(first: Option<FieldReader>, second: Option<FieldReader>) -> Option<FieldReader> {
        let Some(mut first) = first else { return second };
        first.alternative = FieldReader::or(first.alternative.map(|alternative| *alternative), second).map(Box::new);
        Some(first)
    }

    /// Adds filters to this reader and to its alternatives.
    pub(super) fn add_filters(&mut self, filters: &[Filter]) {
        self.filters.extend_from_slice(filters);
        self.alternative.iter_mut().for_each(|alternative| alternative.add_filters(filters));
    }

    /// Tells this reader and its alternatives whether their SQL may use the predicate `IS JSON`.
    pub(super) fn set_validates_json(&mut self, validates_json: bool) {
        self.validates_json = validates_json;
        self.alternative.iter_mut().for_each(|alternative| alternative.set_validates_json(validates_json));
    }

    /// Removes a final `|base64` from this reader and its alternatives. Returns whether this reader had it.
    pub(super) fn take_base64(&mut self) -> bool {
        let had_it = self.filters.pop_if(|filter| *filter == Filter::Base64).is_some();
        self.alternative.iter_mut().filter(|_| had_it).for_each(|alternative| _ = alternative.take_base64());
        had_it
    }

    /// Iterates over this reader and its alternatives.
    pub fn alternatives(&self) -> impl Iterator<Item = &FieldReader> {
        std::iter::successors(Some(self), |reader| reader.alternative.as_deref())
    }

    /// Returns a reader of the field with one of these names in the same JSON object, or `None` if this reader has no
    /// path.
    pub(super) fn sibling(&self, names: &'static [&'static str]) -> Option<FieldReader> {
        let path = [self.path.split_last()?.1, &[PathStep::Like(names)]].concat();
        let name = format!("{}{}", self.column, PathSql(&path, false)).into();
        Some(FieldReader { path, as_json: false, filters: Vec::new(), name, alternative: None, ..self.clone() })
    }

    /// Returns the name as the settings or the table spell it.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Returns the column's index, if the column is read unchanged.
    #[inline]
    pub fn plain(&self) -> Option<usize> {
        self.index.filter(|_| self.path.is_empty() && self.filters.is_empty())
    }

    /// Returns the index of the column that is read, or `None` for the whole row.
    pub fn index(&self) -> Option<usize> {
        self.index
    }

    /// Returns the equivalent SQL expression, which is NULL if the column is not JSON. There is none for the whole row
    /// or for filters.
    pub fn sql(&self) -> Option<String> {
        self.index.filter(|_| self.filters.is_empty())?;
        let name = quote_ident(&self.column);
        if self.path.is_empty() {
            return Some(name);
        }
        let mut document = if self.is_bytea {
            fill(statement!(cleanup, utf8), &[("document", &name)])
        } else {
            format!("{name}::text")
        };
        if !self.is_json {
            document = fill(statement!(cleanup, shallow), &[("document", &document)]);
        }
        let is_json = match self {
            FieldReader { is_json: true, .. } => "true".to_owned(),
            FieldReader { validates_json: true, .. } => format!("{document} IS JSON"),
            _ => fill(
                statement!(cleanup, is_json),
                &[("document", &document), ("json_scalar", JSON_SCALAR), ("json_space", JSON_SPACE)],
            ),
        };
        let json = fill(statement!(cleanup, json), &[("document", &document), ("is_json", &is_json)]);
        Some(match self.path.as_slice() {
            [parent @ .., PathStep::Like(names)] => {
                let parent = format!("{json}{}", PathSql(parent, true));
                let names = format!("'{}'", names.join("', '"));
                fill(statement!(cleanup, member_like), &[("parent", &parent), ("names", &names)])
            }
            path => format!("({json}{})", PathSql(path, self.as_json)),
        })
    }

    /// Like [`FieldReader::sql`], but returns the first value among the alternatives, cast to an SQL type.
    pub fn first_value_sql(&self, sql_type: &str) -> Option<String> {
        let values = self.alternatives().map(|reader| Some(format!("{}::{sql_type}", reader.sql()?)));
        // coalesce() would keep the planner from using an index.
        Some(match &values.collect::<Option<Vec<String>>>()?[..] {
            [only] => only.clone(),
            all => format!("coalesce({})", all.join(", ")),
        })
    }

    /// Reads the value, which for a plain column is the text that Postgres prints. Returns `None` for NULL, for a
    /// missing field and for `->>` of JSON null. The error is a message for the user.
    #[inline(always)]
    pub(crate) fn text(&self, row: &Row) -> Result<Option<Bytes>, String> {
        match self.plain() {
            Some(index) if self.alternative.is_none() => Ok(row.text(index)),
            _ => self.first_value(row, false),
        }
    }

    /// Like [`FieldReader::text`], but decodes a `bytea` from hex.
    #[inline(always)]
    pub(super) fn bytes(&self, row: &Row) -> Result<Option<Bytes>, String> {
        if self.is_bytea || self.alternative.is_some() { self.first_value(row, true) } else { self.text(row) }
    }

    fn first_value(&self, row: &Row, decodes_bytea: bool) -> Result<Option<Bytes>, String> {
        let value = |reader: &FieldReader| match reader.plain() {
            Some(index) if !(decodes_bytea && reader.is_bytea) => Ok(row.text(index)),
            _ => reader.read(row),
        };
        self.alternatives().find_map(|reader| value(reader).transpose()).transpose()
    }

    fn read(&self, row: &Row) -> Result<Option<Bytes>, String> {
        let FieldReader { column, name, .. } = self;
        let Some(index) = self.index else { return Ok(Some(whole_row(row))) };
        let Some(mut value) = row.text(index) else { return Ok(None) };
        if self.is_bytea {
            let Some(bytes) = value.strip_prefix(b"\\x").and_then(|digits| hex::decode(digits).ok()) else {
                let remedy = "the replication connection needs bytea_output = hex, which walpost requests";
                return Err(format!("bytea column \"{column}\" is not hexadecimal; {remedy}"));
            };
            value = bytes.into();
        }
        let invalid = |error| format!("column \"{column}\" cannot be read as JSON ({error}), which {name} requires");
        if !self.path.is_empty() {
            let Some(member) = member(&value, &self.path, self.as_json).map_err(invalid)? else { return Ok(None) };
            value = member;
        }
        for filter in &self.filters {
            let text = || str::from_utf8(&value).map_err(|_| format!("{name} is not UTF-8"));
            value = match filter {
                Filter::Unquote => match member(&value, &[], false).map_err(invalid)? {
                    Some(unquoted) => unquoted,
                    None => return Ok(None),
                },
                Filter::Last => value.slice_ref(last_part(text()?).as_bytes()),
                Filter::Lower => text()?.to_lowercase().into(),
                Filter::Snake => text()?.to_snake_case().into(),
                Filter::Kebab => text()?.to_kebab_case().into(),
                Filter::Base64 => base64(&value).ok_or_else(|| format!("{name} is not base64"))?,
            };
        }
        Ok(Some(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::outbox::tests::{BYTEA, relation, row};

    fn read(text: &str, value: &str) -> Result<Option<String>, String> {
        let relation = relation(&["id", "body"]);
        let reader = FieldReader::named(&relation, text).unwrap().unwrap();
        let value = reader.read(&row(&relation, &[("id", b"7"), ("body", value.as_bytes())]))?;
        Ok(value.map(|value| String::from_utf8(value.to_vec()).unwrap()))
    }

    #[test]
    fn a_json_path_selects_the_same_value_as_postgres() {
        let json = r#"{"a": {"b": [1.10, "x\"y", null]}, "n": 5, "s": "text", "z": null, "s2": {"s": 1}, "s": "last"}"#;
        for (path, wanted) in [
            ("body->>'s'", Some("last")),
            ("body->'s'", Some("\"last\"")),
            ("body->>'n'", Some("5")),
            ("body.a.b.0", Some("1.10")),
            ("body->'a'->'b'->>1", Some("x\"y")),
            ("body->'a'->'b'->>2", None),
            ("body->'a'->'b'->>9", None),
            ("body->'a'", Some(r#"{"b": [1.10, "x\"y", null]}"#)),
            ("body->>'z'", None),
            ("body->'z'", Some("null")),
            ("body->>'absent'", None),
            ("body->'n'->>'a'", None),
            ("body->'s'->>'a'", None),
            ("Body->>'n'", Some("5")),
        ] {
            assert_eq!(read(path, json), Ok(wanted.map(str::to_owned)), "{path}");
        }
        for json in [r#"{"a": 1e400}"#, "1e400"] {
            assert_eq!(read("body->'a'->>'b'", json), Ok(None), "{json}");
        }
        assert!(read("body->>'a'", "no JSON").unwrap_err().contains("cannot be read as JSON"));
        assert!(read("body->>'a'", r#"{"a": 1} x"#).is_err());
    }

    #[test]
    fn the_empty_path_removes_the_quotes_of_a_string_as_in_postgres() {
        for (json, wanted) in
            [(r#""{\"a\":\"Zo\u00eb\"}""#, Some(r#"{"a":"Zoë"}"#)), ("[1, 2]", Some("[1, 2]")), ("null", None)]
        {
            assert_eq!(read("body#>>'{}'", json), Ok(wanted.map(str::to_owned)), "{json}");
        }
        assert_eq!(read("\"body\" #>> '{}' | lower", "\"A\""), Ok(Some("a".into())));
        assert!(read("body#>>'{}'", "no JSON").unwrap_err().contains("cannot be read as JSON"));
    }

    #[test]
    fn filters_are_applied_one_after_the_other() {
        assert_eq!(read("body->>'t'|last|snake", r#"{"t": "shop.api.OrderPlaced"}"#), Ok(Some("order_placed".into())));
        assert_eq!(read("body.p|base64", r#"{"p": "eyJhIjoxfQ=="}"#), Ok(Some(r#"{"a":1}"#.into())));
        assert!(read("body|base64", "{}").unwrap_err().contains("is not base64"));
    }

    #[test]
    fn words_are_joined_with_one_character() {
        for (filter, text, wanted) in [
            ("snake", "OrderLinePlaced", "order_line_placed"),
            ("kebab", "OrderLinePlaced", "order-line-placed"),
            ("snake", "HTTPCall", "http_call"),
            ("kebab", "order_placed", "order-placed"),
        ] {
            assert_eq!(read(&format!("body|{filter}"), text), Ok(Some(wanted.into())));
        }
    }

    #[test]
    fn json_is_read_from_a_bytea_column() {
        let mut relation = relation(&["body"]);
        relation.columns[0].type_oid = BYTEA;
        let reader = FieldReader::named(&relation, "body.a").unwrap().unwrap();
        let value = format!("\\x{}", hex::encode(r#"{"a": "b"}"#));
        assert_eq!(reader.read(&row(&relation, &[("body", value.as_bytes())])), Ok(Some("b".into())));
        let sql = reader.sql().unwrap();
        assert!(sql.contains("convert_from(body, 'UTF8')") && sql.ends_with("::json END)->>'a')"), "{sql}");
        assert!(reader.read(&row(&relation, &[("body", b"{}")])).unwrap_err().contains("bytea_output"));
    }

    #[test]
    fn the_whole_row_is_a_json_object() {
        assert_eq!(read("*", "it's"), Ok(Some(r#"{"id":"7","body":"it's"}"#.into())));
    }

    proptest::proptest! {
        #[test]
        fn any_json_field_matches_the_result_of_serde(
            text in r#"\{("[ab]": ?("[a-z\\"u0]{0,5}"|null|[0-9.e]{1,3}|\[1,"x"\]|\{"a":1\}),?){0,3}\}"#
        ) {
            let found = read("body->>'a'", &text);
            match serde_json::from_str::<serde_json::Value>(&text) {
                Err(_) => proptest::prop_assert!(found.is_err() || !text.contains("\\u")),
                Ok(json) => if let Some(wanted) = json["a"].as_str() {
                    proptest::prop_assert_eq!(found, Ok(Some(wanted.to_owned())));
                },
            }
        }
    }
}
