//! Builds the record with which a parked message is retried.

use std::time::SystemTime;

use bytes::Bytes;

use crate::config::Outbox;
use crate::message::outbox::Moment;
use crate::message::outbox::{PoisonError, PoisonReason};
use crate::message::router::{Header, PositionToken, PublishOrSkip, Record, Router, SkipReason};
use crate::names::TableName;
use crate::parking::messages::ActionableMessage;
use crate::parking::queues::{ParkedQueues, ParkedRow, reroute};
use crate::parking::waiting_rows::WaitingRow;
use crate::pgoutput::{Relation, Row};
use crate::stream::publisher::cannot_wait;
use crate::stream::window::receipts::ReceiptIssuer;

/// The value of the header `origin`.
const ORIGIN: &[u8] = b"parked";

/// The tables as they are now, to which rows that were parked as columns are mapped again.
#[derive(Clone, Copy)]
pub(crate) struct CurrentTables<'a> {
    pub outbox: &'a Outbox,
    /// Returns the name that a table has now.
    pub called: &'a dyn Fn(&Relation) -> Option<TableName>,
}

/// Converts parked messages to records under the current settings.
pub(crate) struct RetryRecords<'a> {
    pub outbox: &'a Outbox,
    pub router: &'a mut Router,
    pub tables: CurrentTables<'a>,
    pub receipts: &'a mut ReceiptIssuer,
}

/// What becomes of a parked message that is retried.
pub(super) enum Retry {
    Publish(Record),
    /// The settings skip the row, which was parked only because its whole table was blocked.
    Skip,
    /// Such a row is not due yet.
    List(WaitingRow),
}

impl RetryRecords<'_> {
    pub(super) fn build(&mut self, parked: ActionableMessage, queues: &ParkedQueues) -> Result<Retry, PoisonError> {
        if let Some(why) = parked.missing {
            return Err(PoisonError::new(PoisonReason::ValueGone, why));
        }
        let position = parked.position;
        let is_deferred = parked.row.as_ref().and_then(ParkedRow::details).is_some_and(|details| details.deferred);
        let retry = match parked.row.as_ref().and_then(ParkedRow::columns) {
            Some(columns) => self.route_columns(columns, &parked)?,
            None => Retry::Publish(self.restore(parked)?),
        };
        let Retry::Publish(mut record) = retry else { return Ok(retry) };
        let origin = &self.outbox.headers.origin;
        // Until the deferral of its topic has ended, no later record has overtaken a deferred one.
        let is_in_stream_order = is_deferred && queues.defers(&record.topic, position);
        if !origin.is_empty() && !is_in_stream_order {
            // A message that a recovery parked already has this header.
            record.headers.retain(|header| *header.name != **origin);
            record.headers.push(Header { name: origin.as_str().into(), value: Some(Bytes::from_static(ORIGIN)) });
        }
        Ok(Retry::Publish(record))
    }

    /// Routes a row that was parked as its columns.
    fn route_columns(&mut self, columns: &str, parked: &ActionableMessage) -> Result<Retry, PoisonError> {
        let (mut row, mapping) = reroute::read(columns, self.tables.outbox, self.router, self.tables.called)?;
        for (index, text) in &parked.large_columns {
            row.set_text(*index, text);
        }
        let waited_with_table = parked.scope().is_some_and(|scope| scope.is_table());
        let preceded_due_column = parked.scope().is_none() && mapping.has_later_due_column();
        // The application may have cancelled a row that has fallen due since, which only the release can tell.
        if let Some(due) = mapping.due(&row, Moment::Committed(parked.parked_at))
            && (waited_with_table || preceded_due_column)
        {
            // The routed row no longer has the OID of its table.
            let key = Row::from_json(columns).and_then(|row| self.receipts.key(&row)).ok_or_else(cannot_wait)?;
            return Ok(Retry::List(WaitingRow { key, due, commit_lsn: None }));
        }
        let message = mapping.message_at(&row, Moment::Read(SystemTime::now()))?;
        match self.router.route(&message, &row, parked.position.token(parked.epoch))? {
            PublishOrSkip::Publish(record) => Ok(Retry::Publish(record)),
            PublishOrSkip::Skip(_) if waited_with_table => Ok(Retry::Skip),
            PublishOrSkip::Skip(SkipReason::NullPayload) => {
                let why = "the payload is NULL, and on_null_payload is \"skip\": discard the parked message (walpost \
                           parked discard), or change the setting";
                Err(PoisonError::new(PoisonReason::NullPayload, why))
            }
        }
    }

    /// Restores a record that was parked as it was sent.
    fn restore(&self, parked: ActionableMessage) -> Result<Record, PoisonError> {
        let Some(topic) = parked.topic else {
            return Err(PoisonError::new(PoisonReason::BadTopic, "the parked message names no topic"));
        };
        // A copy of a database also has the messages that the original's relay parked for its own topics.
        let topics = &self.outbox.topics;
        let topic = if topic.starts_with(&topics.prefix) { topic } else { topics.prefixed(&topic) };
        let details = parked.row.as_ref().and_then(ParkedRow::details);
        let by_key = || self.router.partition_hash(parked.key.as_ref(), parked.message_id.as_bytes());
        let partition_hash = details.and_then(|details| details.partition_hash).unwrap_or_else(by_key);
        let mut headers = parked.headers;
        let name = &self.outbox.headers.token;
        // The message may have moved to a later epoch or to another slot since it was parked.
        for header in headers.iter_mut().filter(|header| !name.is_empty() && *header.name == **name) {
            let text = header.value.as_deref().and_then(|text| str::from_utf8(text).ok());
            if text.is_some_and(|text| text.parse::<PositionToken>().is_ok()) {
                header.value = Some(parked.position.token(parked.epoch).to_bytes());
            }
        }
        Ok(Record {
            topic: topic.into(),
            key: parked.key,
            value: parked.value,
            headers,
            partition_hash,
            timestamp: details.and_then(|details| details.timestamp),
        })
    }
}
