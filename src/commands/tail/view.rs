//! What would become of a row, and how that is shown: one line for people, or one JSON object.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde_json::value::RawValue;
use serde_json::{Map, Value as Json, json};

use crate::config::Config;
use crate::message::outbox::{Mapping, MappingError, Poison, row_json};
use crate::message::router::{Record, Routed, Router, TemplateError, Token};
use crate::pgoutput::{KeptText, Relation, Row};
use crate::units::Lsn;

/// Of a payload, where people read. JSON has all of it.
const VALUE_CHARS: usize = 300;

/// Where a row stands in the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub commit_lsn: Lsn,
    pub committed_at: SystemTime,
    pub ordinal: u32,
}

/// A row, and what would become of it.
pub(super) struct View {
    place: Place,
    fate: Fate,
    /// None where the row's fields cannot be read.
    pub message_id: Option<Bytes>,
}

enum Fate {
    Publish(Record),
    /// The settings leave it out.
    Skip {
        reason: &'static str,
        row: String,
    },
    Poison {
        poison: Poison,
        row: String,
    },
}

/// Routes rows as the relay does. Only the token's epoch is unknown before a relay has begun, and 0 here.
pub(super) struct Viewer {
    config: Config,
    router: Router,
    table: Option<(Arc<Relation>, Mapping)>,
}

impl Viewer {
    pub fn new(config: &Config) -> Result<Viewer, TemplateError> {
        let router = Router::new(config)?;
        Ok(Viewer { config: config.clone(), router, table: None })
    }

    /// Fails where the table's columns do not make an outbox.
    pub fn view(&mut self, row: &Row, place: &Place) -> Result<View, MappingError> {
        if self.table.as_ref().is_none_or(|(relation, _)| !Arc::ptr_eq(relation, &row.relation)) {
            let mapping = Mapping::of_stream(&row.relation, &self.config)?;
            self.router.bind(&row.relation, &mapping)?;
            self.table = Some((row.relation.clone(), mapping));
        }
        let Some((_, mapping)) = &self.table else { unreachable!("set above") };
        let place = *place;
        let poisoned = |poison| Fate::Poison { poison, row: row_json(row) };
        let message = match mapping.message(row) {
            Ok(message) => message,
            Err(poison) => return Ok(View { place, fate: poisoned(poison), message_id: None }),
        };
        let token = Token { epoch: 0, commit_lsn: place.commit_lsn, ordinal: place.ordinal };
        let fate = match self.router.route(&message, row, token) {
            Ok(Routed::Publish(record)) => Fate::Publish(record),
            Ok(Routed::Skip(reason)) => Fate::Skip { reason: reason.as_str(), row: row_json(row) },
            Err(poison) => poisoned(poison),
        };
        Ok(View { place, fate, message_id: Some(message.message_id) })
    }
}

impl View {
    /// Why it cannot be sent as it is.
    pub fn poison(&self) -> Option<&Poison> {
        match &self.fate {
            Fate::Poison { poison, .. } => Some(poison),
            Fate::Publish(_) | Fate::Skip { .. } => None,
        }
    }

    /// For people: topic, key, headers, payload.
    pub fn line(&self) -> String {
        match &self.fate {
            Fate::Publish(Record { topic, key, value, headers, .. }) => {
                let headers: Vec<String> = headers
                    .iter()
                    .map(|header| format!("{}={}", header.name, plain(header.value.as_ref(), VALUE_CHARS)))
                    .collect();
                let (key, value) = (plain(key.as_ref(), VALUE_CHARS), plain(value.as_ref(), VALUE_CHARS));
                format!("{topic}  {key}  {}  {value}\n", headers.join(" "))
            }
            Fate::Skip { reason, row } => format!("(left out: {reason})  {row}\n"),
            Fate::Poison { poison, row } => format!("(cannot be sent: {poison})  {row}\n"),
        }
    }

    pub fn json(&self) -> String {
        let at = self.place.committed_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        let mut object = Map::new();
        let mut put = |name: &str, value: Json| object.insert(name.to_owned(), value);
        let text = |bytes: Option<&Bytes>| json!(KeptText::of(bytes.map(|bytes| &bytes[..])));
        let raw = |row: &str| json!(RawValue::from_string(row.to_owned()).ok());
        match &self.fate {
            Fate::Publish(record) => {
                put("fate", "publish".into());
                put("topic", (*record.topic).into());
                put("key", text(record.key.as_ref()));
                let headers = record.headers.iter();
                let headers: Map<_, _> =
                    headers.map(|header| (header.name.to_string(), text(header.value.as_ref()))).collect();
                put("headers", headers.into());
                put("value", text(record.value.as_ref()));
            }
            Fate::Skip { reason, row } => {
                put("fate", "skip".into());
                put("reason", (*reason).into());
                put("row", raw(row));
            }
            Fate::Poison { poison, row } => {
                put("fate", "poison".into());
                put("reason", poison.reason.as_str().into());
                put("error", poison.sentence.clone().into());
                put("row", raw(row));
            }
        }
        put("commit_lsn", self.place.commit_lsn.to_string().into());
        put("committed_at", json!(at));
        format!("{}\n", Json::Object(object))
    }
}

/// On one line, and not for ever.
fn plain(bytes: Option<&Bytes>, chars_max: usize) -> String {
    let Some(bytes) = bytes else { return "NULL".to_owned() };
    let text = String::from_utf8_lossy(bytes.get(..chars_max * 4).unwrap_or(bytes));
    let mut plain: String = text.chars().take(chars_max).map(|c| if c.is_control() { ' ' } else { c }).collect();
    if plain.len() < bytes.len() && text.chars().nth(chars_max).is_some() {
        plain += &format!("… ({} bytes)", bytes.len());
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_shown_on_one_line_and_cut_where_it_is_long() {
        let shown = |text: &str, max| plain(Some(&Bytes::copy_from_slice(text.as_bytes())), max);
        assert_eq!(shown("a\nb\u{1b}[1m", 20), "a b [1m");
        assert_eq!(shown("äöü", 3), "äöü");
        assert_eq!(shown("äöüß", 3), "äöü… (8 bytes)");
        assert_eq!(shown(&"x".repeat(100), 3), "xxx… (100 bytes)");
        assert_eq!(plain(None, 3), "NULL");
    }
}
