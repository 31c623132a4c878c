//! Determines what the relay would do with a row, and formats the result as a line of text or as a JSON object.

use std::collections::HashMap;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use serde_json::value::RawValue;
use serde_json::{Map, json};

use crate::config::Outbox;
use crate::database::state::topics::UsedTopics;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{EscapedText, Moment, PoisonError, PoisonReason, row_json};
use crate::message::router::{PartitionCounts, PositionToken, PublishOrSkip, Record, Router, TemplateError};
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{JsonColumnValue, Row};
use crate::printable::is_control;
use crate::stream::session::{KnownTables, StreamMappings};
use crate::units::Lsn;

/// The number of characters of a payload that the text output shows. The JSON output is not truncated.
const VALUE_CHARS: usize = 300;

/// The position of a row in the WAL.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowPosition {
    pub commit_lsn: Lsn,
    pub committed_at: SystemTime,
    pub ordinal: u32,
}

/// A row, together with what the relay would do with it.
pub(super) struct RowPreview {
    place: RowPosition,
    outcome: RoutingOutcome,
    /// The message id, or `None` if the row's fields cannot be read.
    pub message_id: Option<Bytes>,
    /// Whether the row belongs to `postgres.table`.
    pub is_of_main_table: bool,
    /// The partition, or `None` if the topic's number of partitions is unknown.
    partition: Option<u32>,
    /// Whether the relay lets the row wait for its due time.
    pub is_scheduled: bool,
}

/// Whether the relay would publish a row, skip it, or treat it as unsendable.
enum RoutingOutcome {
    Publish(Record),
    /// The settings exclude the row.
    Skip {
        reason: &'static str,
        row: String,
    },
    Poison {
        poison: PoisonError,
        row: String,
    },
}

/// Routes rows in the same way as the relay, except that the token's epoch is always 0.
pub(super) struct Previewer {
    outbox: Outbox,
    router: Router,
    mappings: StreamMappings,
    /// The numbers of partitions of each existing topic.
    partitions: HashMap<String, PartitionCounts>,
}

impl Previewer {
    pub(crate) fn token_header(&self) -> &str {
        &self.outbox.headers.token
    }

    pub(crate) fn new(
        outbox: &Outbox,
        tables: KnownTables,
        partitions: HashMap<String, PartitionCounts>,
    ) -> Result<Previewer, TemplateError> {
        let router = Router::new(outbox)?;
        Ok(Previewer { outbox: outbox.clone(), router, mappings: StreamMappings::new(tables), partitions })
    }

    pub(super) fn known(&mut self) -> &mut KnownTables {
        &mut self.mappings.known
    }

    /// Returns the preview of an event, or `None` if its mark excludes it. It fails if the row's table would stop the
    /// relay.
    pub(crate) fn view(&mut self, row: &Row, place: RowPosition) -> Result<Option<RowPreview>, Diagnosis> {
        let outbox = &self.outbox;
        let renamed = self.mappings.renamed(row);
        let row = renamed.as_ref().unwrap_or(row);
        let relation = &row.relation;
        let is_of_main_table = relation.oid != MESSAGES_OID
            && outbox.of_table(&relation.schema, &relation.name).own.name == outbox.reference_table().own.name;
        let preview = |outcome, message_id| RowPreview {
            place,
            outcome,
            message_id,
            is_of_main_table,
            partition: None,
            is_scheduled: false,
        };
        let mut is_scheduled = false;
        let poisoned = |poison| RoutingOutcome::Poison { poison, row: row_json(row) };
        let parks_bad_tables = self.mappings.parks_bad_tables(outbox.on_poison);
        let message = match self.mappings.of(row, place.commit_lsn, &mut self.router) {
            Ok(None) => return Ok(None),
            Ok(Some(mapping)) => {
                let moment = Moment::Committed(place.committed_at);
                is_scheduled = mapping.due(row, moment).is_some();
                mapping.message_at(row, moment)
            }
            Err(problem) if parks_bad_tables => Err(PoisonError::new(PoisonReason::BadTable, problem.to_string())),
            Err(problem) => return Err(problem),
        };
        let message = match message {
            Ok(message) => message,
            Err(poison) => return Ok(Some(preview(poisoned(poison), None))),
        };
        let token = PositionToken { epoch: 0, commit_lsn: place.commit_lsn, ordinal: place.ordinal };
        let outcome = match self.router.route(&message, row, token) {
            Ok(PublishOrSkip::Publish(record)) => RoutingOutcome::Publish(record),
            Ok(PublishOrSkip::Skip(reason)) => RoutingOutcome::Skip { reason: reason.as_str(), row: row_json(row) },
            Err(poison) => poisoned(poison),
        };
        let mut preview = preview(outcome, Some(message.message_id));
        preview.is_scheduled = is_scheduled;
        preview.partition = preview.record().and_then(|record| {
            Some(record.partition(self.outbox.route.partitioner, *self.partitions.get(&*record.topic)?))
        });
        Ok(Some(preview))
    }
}

/// Completes the real numbers of partitions with those over which the relay hashes keys.
pub(super) fn with_key_partitions(real: HashMap<String, u32>, used: &UsedTopics) -> HashMap<String, PartitionCounts> {
    let counts = real.into_iter().filter(|(_, all)| *all > 0).map(|(topic, all)| {
        let for_keys = used.get(&*topic).and_then(|used| used.placement.partitions).unwrap_or(all);
        (topic, PartitionCounts { all, for_keys })
    });
    counts.collect()
}

impl RowPreview {
    pub(crate) fn record(&self) -> Option<&Record> {
        if let RoutingOutcome::Publish(record) = &self.outcome { Some(record) } else { None }
    }

    /// Returns the reason why the row cannot be sent, if there is one.
    pub(crate) fn poison(&self) -> Option<&PoisonError> {
        match &self.outcome {
            RoutingOutcome::Poison { poison, .. } => Some(poison),
            RoutingOutcome::Publish(_) | RoutingOutcome::Skip { .. } => None,
        }
    }

    /// Formats the topic, partition, key, payload and headers as one line. It omits the header `token`, whose value the
    /// relay decides.
    pub(crate) fn line(&self, token: &str) -> String {
        match &self.outcome {
            RoutingOutcome::Publish(Record { topic, key, value, headers, .. }) => {
                let headers: Vec<String> = headers
                    .iter()
                    .filter(|header| *header.name != *token)
                    .map(|header| {
                        format!("{}={}", EscapedText(&header.name), plain(header.value.as_ref(), VALUE_CHARS))
                    })
                    .collect();
                let key = plain(key.as_ref(), VALUE_CHARS);
                let value = plain(value.as_ref(), VALUE_CHARS);
                let partition = self.partition.map(|partition| format!(" [{partition}]")).unwrap_or_default();
                format!("{topic}{partition}  key={key}  {value}  {}\n", headers.join(" "))
            }
            RoutingOutcome::Skip { reason, row } => format!("(skipped: {reason})  {row}\n"),
            RoutingOutcome::Poison { poison, row } => {
                format!("(cannot be sent: {})  {row}\n", EscapedText(&poison.sentence))
            }
        }
    }

    pub(crate) fn json(&self) -> String {
        let raw = |row: &str| RawValue::from_string(row.to_owned()).ok();
        let mut object = match &self.outcome {
            RoutingOutcome::Publish(Record { topic, key, value, headers, .. }) => {
                let text = |bytes: &Option<Bytes>| json!(JsonColumnValue::of(bytes.as_deref()));
                let headers: Map<_, _> =
                    headers.iter().map(|header| (header.name.to_string(), text(&header.value))).collect();
                json!({
                    "fate": "publish", "topic": **topic, "key": text(key), "headers": headers, "value": text(value),
                })
            }
            RoutingOutcome::Skip { reason, row } => json!({ "fate": "skip", "reason": reason, "row": raw(row) }),
            RoutingOutcome::Poison { poison, row } => {
                json!({ "fate": "poison", "reason": poison.reason.as_str(), "error": poison.sentence, "row": raw(row) })
            }
        };
        let committed_at = self.place.committed_at.duration_since(UNIX_EPOCH).unwrap_or_default();
        if let Some(partition) = self.partition {
            object["partition"] = partition.into();
        }
        if let Some(timestamp) = self.record().and_then(|record| record.timestamp) {
            object["timestamp"] = timestamp.get().into();
        }
        object["commit_lsn"] = self.place.commit_lsn.to_string().into();
        object["committed_at"] = committed_at.as_secs_f64().into();
        format!("{object}\n")
    }
}

/// Formats bytes as a single truncated line.
fn plain(bytes: Option<&Bytes>, chars_max: usize) -> String {
    let Some(bytes) = bytes else { return "NULL".to_owned() };
    let text = String::from_utf8_lossy(bytes.get(..chars_max * 4).unwrap_or(bytes));
    let mut plain: String = text.chars().take(chars_max).map(|c| if is_control(c) { ' ' } else { c }).collect();
    if plain.len() < bytes.len() && text.chars().nth(chars_max).is_some() {
        plain += &format!("… ({} bytes)", bytes.len());
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_shown_on_one_line_and_truncated_if_long() {
        let shown = |text: &str, max| plain(Some(&Bytes::copy_from_slice(text.as_bytes())), max);
        assert_eq!(shown("a\nb\u{1b}[1m", 20), "a b [1m");
        assert_eq!(shown("äöü", 3), "äöü");
        assert_eq!(shown("äöüß", 3), "äöü… (8 bytes)");
        assert_eq!(shown(&"x".repeat(100), 3), "xxx… (100 bytes)");
        assert_eq!(plain(None, 3), "NULL");
    }
}
