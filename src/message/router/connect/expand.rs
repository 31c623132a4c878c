//! Expands a JSON payload into a structure, as the event router does with `table.expand.json.payload`.
//!
//! The router derives a schema from the payload and then reads the payload through it. Fields that are `null` or `[]`
//! have no type and disappear, and the objects of one array all get the same fields.

use std::borrow::Cow;
use std::collections::HashMap;
use std::mem::discriminant;

use serde::Deserialize as _;
use serde_json::value::RawValue;

use super::data::{Schema, SchemaType, Value};
use crate::message::outbox::json::for_each_member;

/// Bounds the recursion, and the number of times that a byte is parsed.
const DEPTH_MAX: usize = 64;
/// Bounds the nulls that are added to the objects of arrays, whose number is the product of two lengths.
const ADDED_NULLS_MAX: usize = 1_000_000;
/// Comparing the names of this many fields with each other is faster than hashing them.
const FEW_FIELDS: usize = 16;

/// The name and the value of a field of an object.
type Member<'a> = (Cow<'a, str>, Value<'a>);

/// The result of expanding a JSON payload.
pub(super) enum ExpandedPayload<'a> {
    Structure(Schema, Value<'a>),
    /// The payload stays a string, because it is not JSON or has an array of mixed types.
    Unchanged,
    /// The payload is this valid JSON, on which Debezium's task would fail for the given reason.
    Impossible(&'a str, &'static str),
}

/// Expands a payload. `name` is the name of its column.
pub(super) fn expand<'a>(name: &str, text: &'a str, keep_nulls: bool) -> ExpandedPayload<'a> {
    // Jackson ignores what follows the first value.
    let first = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(text));
    let Some(json) = first.ok().map(RawValue::get).filter(|_| text.starts_with(['{', '['])) else {
        return ExpandedPayload::Unchanged;
    };
    let Some(tree) = parse(json, DEPTH_MAX) else {
        return ExpandedPayload::Impossible(json, "it is nested too deeply or has half of a surrogate pair");
    };
    let Ok(Some(schema)) = schema_of(Some(name), &tree, keep_nulls) else { return ExpandedPayload::Unchanged };
    if !matches!(tree, Value::Struct(_)) {
        return ExpandedPayload::Impossible(json, "it is an array");
    }
    match conform(tree, &schema, &mut 0) {
        Some(value) => ExpandedPayload::Structure(schema, value),
        None => ExpandedPayload::Impossible(
            json,
            "the elements of an array have incompatible types, or an integer exceeds 64 bits",
        ),
    }
}

/// An integer beyond 64 bits becomes [`Value::Json`], which no schema accepts.
fn parse(json: &str, depth: usize) -> Option<Value<'_>> {
    Some(match json.bytes().next()? {
        b'{' => {
            let depth = depth.checked_sub(1)?;
            let mut raw = Vec::new();
            for_each_member(json.as_bytes(), |name, value| raw.push((name, value))).ok()?;
            let mut members = Vec::with_capacity(raw.len());
            for (name, value) in raw {
                members.push((name, parse(value.get(), depth)?));
            }
            Value::Struct(with_unique_names(members))
        }
        b'[' => {
            let depth = depth.checked_sub(1)?;
            let elements = serde_json::from_str::<Vec<&RawValue>>(json).ok()?;
            Value::Array(elements.into_iter().map(|element| parse(element.get(), depth)).collect::<Option<_>>()?)
        }
        b'"' if json.contains('\\') => Value::Text(serde_json::from_str::<String>(json).ok()?.into()),
        b'"' => Value::Text(json.get(1..json.len() - 1)?.into()),
        b'n' => Value::Null,
        letter @ (b't' | b'f') => Value::Bool(letter == b't'),
        _ if json.contains(['.', 'e', 'E']) => Value::Double(json.parse().ok()?),
        _ => json.parse().map_or(Value::Json(json), Value::Integer),
    })
}

/// If two fields have the same name, the first determines the position and the last determines the value.
fn with_unique_names<'a>(members: Vec<Member<'a>>) -> Vec<Member<'a>> {
    let is_first = |(index, (name, _)): (usize, &Member<'_>)| members[..index].iter().all(|(other, _)| other != name);
    if members.len() <= FEW_FIELDS && members.iter().enumerate().all(is_first) {
        return members;
    }
    let mut unique: Vec<Member<'a>> = Vec::with_capacity(members.len());
    let mut positions = HashMap::with_capacity(members.len());
    for (name, value) in members {
        let position = *positions.entry(name.clone()).or_insert(unique.len());
        match unique.get_mut(position) {
            Some(member) => member.1 = value,
            None => unique.push((name, value)),
        }
    }
    unique
}

/// The error for an array whose elements have no common type.
struct MixedArrayError;

/// Derives a schema, or returns `None` for a value without a type. `name` becomes the name of an object's schema.
fn schema_of(name: Option<&str>, value: &Value<'_>, keep_nulls: bool) -> Result<Option<Schema>, MixedArrayError> {
    Ok(Some(Schema::of(match value {
        Value::Null if keep_nulls => SchemaType::Bytes,
        Value::Null => return Ok(None),
        Value::Bool(_) => SchemaType::Boolean,
        Value::Integer(number) if i32::try_from(*number).is_ok() => SchemaType::Int32,
        Value::Integer(_) => SchemaType::Int64,
        Value::Text(_) => SchemaType::String,
        Value::Array(elements) if elements.is_empty() => return Ok(None),
        Value::Array(elements) => SchemaType::Array(Box::new(element_schema(name, elements, keep_nulls)?)),
        Value::Struct(members) => {
            let mut fields = Vec::with_capacity(members.len());
            for (member, value) in members {
                let has_name = matches!(value, Value::Struct(_) | Value::Array(_));
                let path = has_name.then(|| name.map_or_else(|| member.to_string(), |name| format!("{name}.{member}")));
                fields
                    .extend(schema_of(path.as_deref(), value, keep_nulls)?.map(|schema| (member.to_string(), schema)));
            }
            return Ok(Some(Schema { name: name.map(str::to_owned), ..Schema::of(SchemaType::Struct(fields)) }));
        }
        _ => SchemaType::Double,
    })))
}

fn element_schema(name: Option<&str>, elements: &[Value<'_>], keep_nulls: bool) -> Result<Schema, MixedArrayError> {
    let present = || elements.iter().filter(|element| **element != Value::Null);
    let first = present().next().unwrap_or(&Value::Null);
    let kind = |value: &Value<'_>| match value {
        Value::Array(_) => "array",
        Value::Struct(_) => "struct",
        _ => schema_of(None, value, false).ok().flatten().map_or("", |schema| schema.schema_type.name()),
    };
    if present().any(|element| kind(element) != kind(first)) {
        return Err(MixedArrayError);
    }
    if !matches!(first, Value::Struct(_)) {
        return schema_of(None, first, keep_nulls)?.ok_or(MixedArrayError);
    }
    // Debezium merges the schemas in the order of a hash set, which differs between runs, so any order is compatible.
    let mut objects = Vec::from_iter(present().rev());
    // The objects of an array are usually alike, and a repeated schema adds nothing.
    objects.dedup_by(|one, other| have_same_schema(one, other));
    let schemas = objects.into_iter().filter_map(|element| schema_of(name, element, keep_nulls).transpose());
    let schemas: Vec<Schema> = schemas.collect::<Result<_, _>>()?;
    let are_equal = schemas.windows(2).all(|pair| pair[0] == pair[1]);
    merge(schemas).map(|schema| Schema { optional: are_equal, ..schema }).ok_or(MixedArrayError)
}

/// Returns true only if two values certainly have the same schema. This allocates nothing.
fn have_same_schema(one: &Value<'_>, other: &Value<'_>) -> bool {
    match (one, other) {
        (Value::Integer(one), Value::Integer(other)) => i32::try_from(*one).is_ok() == i32::try_from(*other).is_ok(),
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| have_same_schema(one, other))
        }
        (Value::Struct(one), Value::Struct(other)) => {
            let is_same =
                |(one, other): (&Member<'_>, &Member<'_>)| one.0 == other.0 && have_same_schema(&one.1, &other.1);
            one.len() == other.len() && one.iter().zip(other).all(is_same)
        }
        _ => discriminant(one) == discriminant(other),
    }
}

/// Returns the first schema that has a type, with the fields of all schemas of that type. Debezium does not merge
/// nested objects, and drops the fields that only some of them have. walpost keeps them.
fn merge(schemas: Vec<Schema>) -> Option<Schema> {
    let first = schemas.iter().find(|schema| schema.schema_type != SchemaType::Bytes).or(schemas.first())?.clone();
    let schema_type = match first.schema_type {
        SchemaType::Struct(_) => {
            let mut fields = Vec::<(String, Vec<Schema>)>::new();
            let mut positions = HashMap::new();
            for schema in schemas {
                let SchemaType::Struct(own) = schema.schema_type else { continue };
                for (name, field) in own {
                    let position = *positions.entry(name.clone()).or_insert(fields.len());
                    fields.extend((position == fields.len()).then(|| (name, Vec::new())));
                    fields[position].1.push(field);
                }
            }
            SchemaType::Struct(fields.into_iter().filter_map(|(name, field)| Some((name, merge(field)?))).collect())
        }
        SchemaType::Array(_) => {
            let items = schemas.into_iter().filter_map(|schema| match schema.schema_type {
                SchemaType::Array(items) => Some(*items),
                _ => None,
            });
            SchemaType::Array(Box::new(merge(items.collect())?))
        }
        scalar => scalar,
    };
    Some(Schema { schema_type, ..first })
}

/// Reads a value through its schema. Returns `None` if it does not match.
fn conform<'a>(value: Value<'a>, schema: &Schema, added_nulls: &mut usize) -> Option<Value<'a>> {
    match (value, &schema.schema_type) {
        (Value::Null, _) => schema.optional.then_some(Value::Null),
        (Value::Struct(mut members), SchemaType::Struct(fields)) if has_these_fields(&members, fields) => {
            for ((_, value), (_, schema)) in members.iter_mut().zip(fields) {
                *value = conform(std::mem::replace(value, Value::Null), schema, added_nulls)?;
            }
            Some(Value::Struct(members))
        }
        (Value::Struct(members), SchemaType::Struct(fields)) => {
            let mut members: HashMap<Cow<'a, str>, Value<'a>> = members.into_iter().collect();
            let field = |(name, schema): &(String, Schema)| match members.remove_entry(name.as_str()) {
                Some((name, value)) => Some((name, conform(value, schema, added_nulls)?)),
                None => {
                    *added_nulls += 1;
                    (*added_nulls <= ADDED_NULLS_MAX).then(|| (name.clone().into(), Value::Null))
                }
            };
            fields.iter().map(field).collect::<Option<_>>().map(Value::Struct)
        }
        (Value::Array(elements), SchemaType::Array(items)) => elements
            .into_iter()
            .map(|element| conform(element, items, added_nulls))
            .collect::<Option<_>>()
            .map(Value::Array),
        (Value::Struct(_) | Value::Array(_) | Value::Json(_), _) => None,
        (scalar, wanted) => {
            schema_of(None, &scalar, false).ok()?.filter(|own| own.schema_type == *wanted).map(|_| scalar)
        }
    }
}

/// Returns whether an object has exactly the fields of a schema, in the same order.
fn has_these_fields(members: &[Member<'_>], fields: &[(String, Schema)]) -> bool {
    members.iter().map(|(name, _)| &**name).eq(fields.iter().map(|(name, _)| name.as_str()))
}
