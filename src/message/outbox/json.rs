//! Reads fields of a JSON text without building a tree. A value is a slice of the text unless it has escapes.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::expression::PathStep;
use super::field::plain;

/// The name of a JSON field, which is borrowed from the text unless it has escapes.
#[derive(serde::Deserialize)]
#[serde(transparent)]
struct MemberName<'a>(#[serde(borrow)] Cow<'a, str>);

/// Calls `each` with the fields of an object, in order and including repeated names.
pub(crate) fn for_each_member<'a>(
    json: &'a [u8],
    each: impl FnMut(Cow<'a, str>, &'a RawValue),
) -> serde_json::Result<()> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    deserializer.deserialize_map(MemberVisitor(each))?;
    deserializer.end()
}

/// A serde visitor that calls a function with each field of an object.
struct MemberVisitor<F>(F);

impl<'de, F: FnMut(Cow<'de, str>, &'de RawValue)> Visitor<'de> for MemberVisitor<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or an array of a name and a value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<(), A::Error> {
        while let Some((MemberName(name), value)) = members.next_entry()? {
            self.0(name, value);
        }
        Ok(())
    }
}

/// Evaluates a path like the Postgres operators `->` and `->>`. As in Postgres, the last of two fields with the same
/// name applies.
pub(crate) fn member(json: &Bytes, path: &[PathStep], as_json: bool) -> Result<Option<Bytes>, serde_json::Error> {
    find(json, path)?.map_or(Ok(None), |found| value_bytes(json, found, as_json))
}

fn find<'a>(json: &'a [u8], path: &[PathStep]) -> serde_json::Result<Option<&'a RawValue>> {
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    let found = match (path, json.trim_ascii_start().first()) {
        ([_, ..], Some(b'{' | b'[')) => deserializer.deserialize_any(PathVisitor(path))?,
        // A scalar has no fields. It is validated but not converted, because a number may exceed any machine type.
        _ => {
            let value = <&RawValue as serde::Deserialize>::deserialize(&mut deserializer)?;
            if path.is_empty() { Some(value) } else { None }
        }
    };
    deserializer.end().map(|()| found)
}

/// Returns the text of `value`, which must be a slice of `json`. Unless `as_json` is set, a string loses its quotes and
/// null becomes `None`.
pub(crate) fn value_bytes(json: &Bytes, value: &RawValue, as_json: bool) -> serde_json::Result<Option<Bytes>> {
    let text = value.get();
    let quoted = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).filter(|_| !as_json);
    Ok(Some(match quoted {
        None if text == "null" && !as_json => return Ok(None),
        None => json.slice_ref(text.as_bytes()),
        Some(plain) if !plain.contains('\\') => json.slice_ref(plain.as_bytes()),
        Some(_) => Bytes::from(serde_json::from_str::<String>(text)?),
    }))
}

/// A serde visitor that follows a path and skips all other values.
struct PathVisitor<'p>(&'p [PathStep]);

impl<'de> DeserializeSeed<'de> for PathVisitor<'_> {
    type Value = Option<&'de RawValue>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let value = <&'de RawValue as serde::Deserialize>::deserialize(deserializer)?;
        match self.0 {
            [] => Ok(Some(value)),
            path => find(value.get().as_bytes(), path).map_err(serde::de::Error::custom),
        }
    }
}

impl<'de> Visitor<'de> for PathVisitor<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        while let Some(MemberName(name)) = members.next_key()? {
            let matches = match &self.0[0] {
                PathStep::Member(wanted) => *wanted == name,
                PathStep::Like(names) => names.contains(&plain(&name).as_str()),
                PathStep::Element(_) => false,
            };
            if matches {
                found = members.next_value_seed(PathVisitor(&self.0[1..]))?;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Self::Value, A::Error> {
        let PathStep::Element(wanted) = self.0[0] else {
            while elements.next_element::<IgnoredAny>()?.is_some() {}
            return Ok(None);
        };
        for _ in 0..wanted {
            if elements.next_element::<IgnoredAny>()?.is_none() {
                return Ok(None);
            }
        }
        let found = elements.next_element_seed(PathVisitor(&self.0[1..]))?.flatten();
        while elements.next_element::<IgnoredAny>()?.is_some() {}
        Ok(found)
    }
}
