//! Reads a field that is no plain column: a member of JSON, the whole row, or a text that filters change. Made once per Relation message.
//! No tree of the JSON is built: what is not on the path is passed over.

use std::fmt;

use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::Shown;
use super::expression::{Arrows, Expression, Filter, Source, Step};
use super::field::plain;
use super::filters::{base64, kebab, last_part, lower, snake};
use super::whole_row::whole_row;
use crate::names::{fill, quote_ident};
use crate::pgoutput::decoder::BYTEA_OID;
use crate::pgoutput::{Relation, Row};

/// How a field is read.
#[derive(Clone, Debug)]
pub struct Reader {
    /// None: the whole row.
    column: Option<ReadColumn>,
    filters: Vec<Filter>,
    /// As the settings say it, for texts.
    name: String,
}

#[derive(Clone, Debug)]
struct ReadColumn {
    index: usize,
    name: String,
    is_bytea: bool,
    path: Vec<Step>,
    as_json: bool,
}

impl ReadColumn {
    fn whole(relation: &Relation, index: usize) -> ReadColumn {
        let column = relation.columns.get(index);
        ReadColumn {
            index,
            name: column.map(|column| column.name.clone()).unwrap_or_default(),
            is_bytea: column.is_some_and(|column| column.type_oid == BYTEA_OID),
            path: Vec::new(),
            as_json: false,
        }
    }
}

impl Reader {
    /// None: the relation has no such column.
    pub fn new(expression: Expression, text: &str, relation: &Relation) -> Option<Reader> {
        let column = match expression.source {
            Source::Row => None,
            Source::Column { name, path, as_json } => {
                let place = |name: &str| relation.columns.iter().position(|column| column.name == name);
                // As Postgres reads a name without quotes.
                let index = place(&name).or_else(|| place(&name.to_lowercase()))?;
                Some(ReadColumn { path, as_json, ..ReadColumn::whole(relation, index) })
            }
        };
        Some(Reader { column, filters: expression.filters, name: text.trim().to_owned() })
    }

    /// Of a column as it is.
    pub fn of_column(relation: &Relation, index: usize) -> Reader {
        let column = ReadColumn::whole(relation, index);
        Reader { name: column.name.clone(), column: Some(column), filters: Vec::new() }
    }

    /// The same, with further filters.
    pub fn with(&self, filters: &[Filter]) -> Reader {
        Reader { filters: [&self.filters, filters].concat(), ..self.clone() }
    }

    /// The same without `base64` at its end; None: it does not end so.
    pub fn before_base64(&self) -> Option<Reader> {
        let (last, filters) = self.filters.split_last()?;
        (*last == Filter::Base64).then(|| Reader { filters: filters.to_vec(), ..self.clone() })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Where the column stands that it reads; None: it reads them all.
    pub fn index(&self) -> Option<usize> {
        self.column.as_ref().map(|column| column.index)
    }

    /// What stands beside this member under one of these names. None: it is no member of an object.
    pub fn beside(&self, names: &'static [&'static str]) -> Option<Reader> {
        let column = self.column.as_ref()?;
        let (_, parent) = column.path.split_last()?;
        let path = [parent, &[Step::Like(names)]].concat();
        let name = format!("{}{}", column.name, Arrows(&path, false));
        Some(Reader { column: Some(ReadColumn { path, as_json: false, ..column.clone() }), filters: Vec::new(), name })
    }

    /// Where it only names a column, that column's place.
    pub fn plain_column(&self) -> Option<usize> {
        let column = self.column.as_ref().filter(|column| column.path.is_empty() && self.filters.is_empty())?;
        Some(column.index)
    }

    /// The same in SQL, for whoever reads the table. None: SQL has no word for it.
    pub fn sql(&self) -> Option<String> {
        let column = self.column.as_ref().filter(|_| self.filters.is_empty())?;
        let name = quote_ident(&column.name);
        let json =
            if column.is_bytea { format!("convert_from({name}, 'UTF8')::json") } else { format!("{name}::json") };
        Some(match column.path.as_slice() {
            [] => name,
            [parent @ .., Step::Like(names)] => {
                let (parent, names) = (format!("{json}{}", Arrows(parent, true)), format!("'{}'", names.join("', '")));
                fill(statement!(cleanup, member_like), &[("parent", &parent), ("names", &names)])
            }
            path => format!("({json}{})", Arrows(path, column.as_json)),
        })
    }

    /// The value; None for NULL, for a member that is not there, and for JSON's null. The error is a sentence for whoever mends the row.
    pub fn read(&self, row: &Row) -> Result<Option<Bytes>, String> {
        let Some(column) = &self.column else { return Ok(Some(whole_row(row))) };
        let Some(mut value) = row.text(column.index) else { return Ok(None) };
        if column.is_bytea {
            value = bytes_of_hex(&value).ok_or_else(|| not_hex(&column.name, &value))?;
        }
        if !column.path.is_empty() {
            match member(&value, &column.path, column.as_json) {
                Ok(Some(found)) => value = found,
                Ok(None) => return Ok(None),
                Err(error) => {
                    return Err(format!(
                        "column \"{}\" cannot be read as JSON ({error}), and {} is a member of it",
                        column.name, self.name
                    ));
                }
            }
        }
        for filter in &self.filters {
            value = self.filtered(*filter, value)?;
        }
        Ok(Some(value))
    }

    fn filtered(&self, filter: Filter, value: Bytes) -> Result<Bytes, String> {
        if filter == Filter::Base64 {
            return base64(&value)
                .ok_or_else(|| format!("{} is not base64: it begins with {}", self.name, Shown(&value)));
        }
        let Ok(text) = std::str::from_utf8(&value) else {
            return Err(format!("{} is no text in UTF-8: {}", self.name, Shown(&value)));
        };
        Ok(match filter {
            Filter::Last => value.slice_ref(last_part(text).as_bytes()),
            Filter::Lower => lower(text).into(),
            Filter::Snake => snake(text).into(),
            Filter::Kebab => kebab(text).into(),
            Filter::Base64 => value,
        })
    }
}

/// `\x` and pairs of hexadecimal digits.
pub(super) fn bytes_of_hex(text: &[u8]) -> Option<Bytes> {
    hex::decode(text.strip_prefix(b"\\x")?).ok().map(Bytes::from)
}

pub(super) fn not_hex(column: &str, text: &[u8]) -> String {
    format!(
        "column \"{column}\" is a bytea, but its text {} is not hexadecimal after \\x; the replication connection must have bytea_output = \
         hex, which walpost asks for when it connects",
        Shown(text)
    )
}

/// What Postgres' `->` and `->>` find. Of two members of one name the last counts, as there.
fn member(json: &Bytes, path: &[Step], as_json: bool) -> Result<Option<Bytes>, serde_json::Error> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let found = Find(path).deserialize(&mut deserializer)?;
    deserializer.end()?;
    let Some(text) = found.map(RawValue::get).filter(|text| *text != "null") else { return Ok(None) };
    let quoted = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).filter(|_| !as_json);
    Ok(Some(match quoted {
        None => json.slice_ref(text.as_bytes()),
        Some(plain) if !plain.contains('\\') => json.slice_ref(plain.as_bytes()),
        Some(_) => Bytes::from(serde_json::from_str::<String>(text)?),
    }))
}

struct Find<'p>(&'p [Step]);

impl<'de> DeserializeSeed<'de> for Find<'_> {
    type Value = Option<&'de RawValue>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        match self.0 {
            [] => <&'de RawValue as serde::Deserialize>::deserialize(deserializer).map(Some),
            [..] => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Find<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(is_it) = members.next_key_seed(Is(&self.0[0]))? {
            if is_it {
                found = members.next_value_seed(Find(&self.0[1..]))?;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let Step::Element(wanted) = self.0[0] else {
            while elements.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(None);
        };
        for _ in 0..wanted {
            if elements.next_element::<IgnoredAny>()?.is_none() {
                return Ok(None);
            }
        }
        let found = elements.next_element_seed(Find(&self.0[1..]))?.flatten();
        while elements.next_element::<IgnoredAny>()?.is_some() {}
        Ok(found)
    }

    // A member of something that has none.
    fn visit_bool<E>(self, _: bool) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_i64<E>(self, _: i64) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_u64<E>(self, _: u64) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_f64<E>(self, _: f64) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_str<E>(self, _: &str) -> Result<Self::Value, E> {
        Ok(None)
    }
    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }
}

/// Whether a member's name is the one of the step.
struct Is<'p>(&'p Step);

impl<'de> DeserializeSeed<'de> for Is<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Is<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<bool, E> {
        Ok(match self.0 {
            Step::Member(wanted) => wanted == name,
            Step::Like(names) => names.contains(&plain(name).as_str()),
            Step::Element(_) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::outbox::tests::{BYTEA, relation, row};

    fn read(text: &str, value: &str) -> Result<Option<String>, String> {
        let relation = relation(&["id", "body"]);
        let reader = Reader::new(Expression::parse(text).unwrap(), text, &relation).unwrap();
        let value = reader.read(&row(&relation, &[("id", b"7"), ("body", value.as_bytes())]))?;
        Ok(value.map(|value| String::from_utf8(value.to_vec()).unwrap()))
    }

    #[test]
    fn a_member_is_what_postgres_finds() {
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
            ("body->>'absent'", None),
            ("body->'n'->>'a'", None),
            ("body->'s'->>'a'", None),
            ("Body->>'n'", Some("5")),
        ] {
            assert_eq!(read(path, json), Ok(wanted.map(str::to_owned)), "{path}");
        }
        assert!(read("body->>'a'", "no JSON").unwrap_err().contains("cannot be read as JSON"));
        assert!(read("body->>'a'", r#"{"a": 1} x"#).is_err());
    }

    #[test]
    fn filters_are_applied_one_after_the_other() {
        assert_eq!(read("body->>'t'|last|snake", r#"{"t": "shop.api.OrderPlaced"}"#), Ok(Some("order_placed".into())));
        assert_eq!(read("body.p|base64", r#"{"p": "eyJhIjoxfQ=="}"#), Ok(Some(r#"{"a":1}"#.into())));
        assert!(read("body|base64", "{}").unwrap_err().contains("is not base64"));
    }

    #[test]
    fn the_json_may_stand_in_a_bytea() {
        let mut relation = relation(&["body"]);
        relation.columns[0].type_oid = BYTEA;
        let reader = Reader::new(Expression::parse("body.a").unwrap(), "body.a", &relation).unwrap();
        let value = format!("\\x{}", hex::encode(r#"{"a": "b"}"#));
        assert_eq!(reader.read(&row(&relation, &[("body", value.as_bytes())])), Ok(Some("b".into())));
        assert_eq!(reader.sql().unwrap(), "(convert_from(body, 'UTF8')::json->>'a')");
        assert!(reader.read(&row(&relation, &[("body", b"{}")])).unwrap_err().contains("bytea_output"));
    }

    #[test]
    fn the_whole_row_is_a_json_object() {
        assert_eq!(read("*", "it's"), Ok(Some(r#"{"id":"7","body":"it's"}"#.into())));
    }

    proptest::proptest! {
        #[test]
        fn any_json_has_the_member_that_serde_finds(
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
