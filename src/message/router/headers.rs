//! The row's `headers` column: a JSON object whose top-level members become Kafka headers, in their order, repeated
//! names too, or an array of names and values. A value is never printed anew: strings without their quotes, `null` as a
//! null value, and everything else (numbers above all) exactly as it stands in the text.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::{Deserialize, DeserializeSeed, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::Header;
use super::intern::Names;
use crate::message::outbox::{Poison, PoisonReason, Shown, base64};

/// The column that the headers are in.
#[derive(Clone, Copy)]
pub struct Column<'a> {
    pub name: &'a str,
    /// Its texts are values in base64.
    pub is_base64: bool,
}

/// Adds a header for each member of `json`, the text of the column `column`.
pub fn append(
    json: &Bytes,
    column: Column<'_>,
    reserved: &[Arc<str>],
    names: &mut Names,
    headers: &mut Vec<Header>,
) -> Result<(), Poison> {
    // What most rows have, without a parser. An empty PHP array is written [].
    if matches!(json.as_ref(), b"{}" | b"[]") {
        return Ok(());
    }
    let first = json.iter().find(|byte| !byte.is_ascii_whitespace());
    let kind = match first {
        Some(b'{' | b'[') => None,
        Some(b'"') => Some("a string"),
        Some(b'n') => Some("null"),
        Some(b't' | b'f') => Some("a boolean"),
        Some(b'-' | b'0'..=b'9') => Some("a number"),
        Some(_) => Some("no JSON"),
        None => Some("empty"),
    };
    let Column { name: column, is_base64 } = column;
    if let Some(kind) = kind {
        return Err(Poison::new(
            PoisonReason::BadHeaders,
            format!(
                "column \"{column}\" must be a JSON object of headers, or an array of names and values, but is {kind}; write {{}} for no \
                 headers"
            ),
        ));
    }
    let mut refused = None;
    let members = Members { json, column, is_base64, reserved, names, headers, refused: &mut refused };
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let read = match first {
        Some(b'[') => pairs(json, members),
        _ => members.deserialize(&mut deserializer).and_then(|()| deserializer.end()),
    };
    if let Err(error) = read {
        return Err(Poison::new(
            PoisonReason::BadHeaders,
            format!("column \"{column}\" cannot be read as a JSON object of headers: {error}"),
        ));
    }
    refused.map_or(Ok(()), Err)
}

/// `[{"key": "a", "value": "b"}]`, `[["a", "b"]]` or `[{"a": "b"}]`.
fn pairs(json: &Bytes, mut members: Members<'_>) -> Result<(), serde_json::Error> {
    for element in serde_json::from_slice::<Vec<&RawValue>>(json)? {
        let pairs = match element.get().as_bytes().first() {
            Some(b'[') => {
                let (name, value): (String, &RawValue) = serde_json::from_str(element.get())?;
                vec![(name, value)]
            }
            _ => serde_json::from_str::<Pairs<'_>>(element.get())?.0,
        };
        let of = |names: &[&str]| {
            let is_called = |(name, _): &&(String, &RawValue)| names.contains(&name.to_lowercase().as_str());
            pairs.iter().find(is_called).map(|(_, value)| *value)
        };
        match (of(&["key", "name", "header"]), of(&["value"])) {
            (Some(name), Some(value)) => {
                let name: String = serde_json::from_str(name.get())?;
                members.push(&name, value);
            }
            _ => pairs.iter().for_each(|(name, value)| members.push(name, value)),
        }
    }
    Ok(())
}

/// The members of an object, in their order.
struct Pairs<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Pairs<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Object;
        impl<'de> Visitor<'de> for Object {
            type Value = Pairs<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object or an array of a name and a value")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
                let mut pairs = Vec::new();
                while let Some(pair) = members.next_entry()? {
                    pairs.push(pair);
                }
                Ok(Pairs(pairs))
            }
        }
        deserializer.deserialize_map(Object)
    }
}

struct Members<'a> {
    json: &'a Bytes,
    column: &'a str,
    is_base64: bool,
    reserved: &'a [Arc<str>],
    names: &'a mut Names,
    headers: &'a mut Vec<Header>,
    /// Why a member that is sound JSON cannot be a header. The parser's own error has no room for it.
    refused: &'a mut Option<Poison>,
}

impl Members<'_> {
    fn push(&mut self, name: &str, value: &RawValue) {
        match self.header(name, value) {
            Ok(header) => self.headers.push(header),
            // The rest is read all the same: whether the text is JSON at all is told first.
            Err(poison) => _ = self.refused.get_or_insert(poison),
        }
    }

    fn header(&mut self, name: &str, value: &RawValue) -> Result<Header, Poison> {
        let column = self.column;
        if self.reserved.iter().any(|reserved| **reserved == *name) {
            return Err(Poison::new(
                PoisonReason::ReservedHeader,
                format!(
                    "column \"{column}\" has a member {}, which is the name of a header that walpost writes itself; \
                     rename the member, or walpost's header with headers.*",
                    Shown(name.as_bytes())
                ),
            ));
        }
        // The client takes names as C strings.
        if name.contains('\0') {
            return Err(Poison::new(
                PoisonReason::BadHeaders,
                format!(
                    "column \"{column}\" has a member {} with the character U+0000 in its name, which a header cannot \
                     have",
                    Shown(name.as_bytes())
                ),
            ));
        }
        let mut read = self.value(name, value.get())?;
        if self.is_base64 {
            read = match read.map(|text| base64(&text).ok_or(text)).transpose() {
                Ok(decoded) => decoded,
                Err(text) => {
                    let (name, text) = (Shown(name.as_bytes()), Shown(&text));
                    let sentence = format!("column \"{column}\": the value of member {name} is not base64: {text}");
                    return Err(Poison::new(PoisonReason::BadHeaders, sentence));
                }
            };
        }
        Ok(Header { name: self.names.intern(name), value: read })
    }

    fn value(&self, name: &str, text: &str) -> Result<Option<Bytes>, Poison> {
        if text == "null" {
            return Ok(None);
        }
        match text.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
            None => Ok(Some(self.part(text))),
            Some(plain) if !plain.contains('\\') => Ok(Some(self.part(plain))),
            Some(_) => match serde_json::from_str::<String>(text) {
                Ok(unescaped) => Ok(Some(Bytes::from(unescaped))),
                // Only half of a surrogate pair (\ud800) is left: JSON can write it, but it is no character and so
                // has no bytes.
                Err(error) => Err(Poison::new(
                    PoisonReason::BadHeaders,
                    format!(
                        "column \"{}\": the text of member {} cannot be written as UTF-8 ({error})",
                        self.column,
                        Shown(name.as_bytes())
                    ),
                )),
            },
        }
    }

    /// `part` lies in the column's text, so it need not be copied.
    fn part(&self, part: &str) -> Bytes {
        self.json.slice_ref(part.as_bytes())
    }
}

impl<'de> DeserializeSeed<'de> for Members<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Members<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<(), A::Error> {
        while let Some(name) = members.next_key_seed(Name)? {
            let value = members.next_value::<&'de RawValue>()?;
            self.push(&name, value);
        }
        Ok(())
    }
}

/// A member's name, borrowed where it has no escapes.
struct Name;

impl<'de> DeserializeSeed<'de> for Name {
    type Value = Cow<'de, str>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for Name {
    type Value = Cow<'de, str>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_borrowed_str<E>(self, name: &'de str) -> Result<Self::Value, E> {
        Ok(Cow::Borrowed(name))
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(Cow::Owned(name.to_owned()))
    }
}
