//! The headers that walpost itself writes, which precede those of the row.

use std::sync::Arc;

use bytes::Bytes;

use super::intern::InternedNames;
use super::{Header, RecordProvenance, RelationRouting, event_time, headers};
use crate::config::Table;
use crate::message::outbox::{OutboxMessage, PoisonError, PoisonReason};
use crate::pgoutput::Row;

const CONTENT_TYPE: &str = "content-type";

/// The names and values of the headers that walpost writes. A name is `None` if that header is disabled.
#[derive(Debug)]
pub(super) struct OwnHeaders {
    pub(super) id: Option<Arc<str>>,
    event_type: Option<Arc<str>>,
    pub(super) token: Option<Arc<str>>,
    created_at: Option<Arc<str>>,
    pub(super) origin: Option<Arc<str>>,
    /// The headers that are the same on every record.
    fixed: Vec<Header>,
    /// This header is added only if the payload is JSON.
    content_type: Option<Header>,
    cloudevents: bool,
    /// Pairs of a header name and a column name.
    pub(super) columns: Vec<(Arc<str>, String)>,
    /// All of the above names, which a row's own headers must not use.
    reserved: Vec<Arc<str>>,
}

impl OwnHeaders {
    pub(super) fn new(table: &Table) -> Self {
        let headers = &table.headers;
        let named = |name: &str| (!name.is_empty()).then(|| Arc::<str>::from(name));
        let id = named(&headers.id);
        let event_type = named(&headers.event_type);
        let token = named(&headers.token);
        let created_at = named(&headers.created_at);
        let origin = named(&headers.origin);
        let columns: Vec<(Arc<str>, String)> =
            table.own.header_columns.iter().map(|(header, column)| (header.as_str().into(), column.clone())).collect();
        let header = |name: &str, value: &str| Header { name: name.into(), value: Some(Bytes::from(value.to_owned())) };
        let mut fixed: Vec<Header> = table.own.fixed_headers.iter().map(|(name, value)| header(name, value)).collect();
        let mut content_type = None;
        if headers.cloudevents {
            let wanted = [("ce_specversion", "1.0"), ("ce_source", "/walpost")];
            let is_set =
                |name: &str| table.own.fixed_headers.contains_key(name) || table.own.header_columns.contains_key(name);
            let missing = wanted.into_iter().filter(|(name, _)| !is_set(name));
            fixed.extend(missing.map(|(name, value)| header(name, value)));
            content_type = (!is_set(CONTENT_TYPE)).then(|| header(CONTENT_TYPE, "application/json"));
        }
        let reserved = [&id, &event_type, &token, &created_at, &origin].into_iter().flatten().cloned();
        let reserved = reserved.chain(columns.iter().map(|(header, _)| Arc::clone(header)));
        let reserved =
            reserved.chain(fixed.iter().chain(&content_type).map(|header| Arc::clone(&header.name))).collect();
        let cloudevents = headers.cloudevents;
        OwnHeaders { id, event_type, token, created_at, origin, fixed, content_type, cloudevents, columns, reserved }
    }

    pub(super) fn write(
        &self,
        binding: &RelationRouting,
        names: &mut InternedNames,
        message: &OutboxMessage,
        row: &Row,
        read: RecordProvenance,
    ) -> Result<Vec<Header>, PoisonError> {
        // The capacity covers walpost's usual three headers and `traceparent`.
        let mut headers = Vec::with_capacity(4 + self.columns.len() + self.fixed.len());
        let mut push = |name: &Option<Arc<str>>, value: Option<Bytes>| {
            if let (Some(name), Some(value)) = (name, value) {
                headers.push(Header { name: Arc::clone(name), value: Some(value) });
            }
        };
        push(&self.id, Some(message.message_id.clone()));
        // CloudEvents requires a type on each event.
        let untyped = || message.aggregate_type.clone().filter(|_| self.cloudevents);
        push(&self.event_type, message.event_type.clone().or_else(untyped));
        match read {
            RecordProvenance::Wal(token) => push(&self.token, self.token.is_some().then(|| token.to_bytes())),
            RecordProvenance::Table(origin) => push(&self.origin, Some(Bytes::from_static(origin.as_str().as_bytes()))),
        }
        match &message.created_at {
            Some(time) if self.cloudevents => push(&self.created_at, event_time::rfc3339(time)),
            time => push(&self.created_at, time.clone()),
        }
        headers.extend_from_slice(&self.fixed);
        headers.extend(self.content_type.clone().filter(|_| binding.payload_is_json));
        for ((name, _), found) in self.columns.iter().zip(&binding.columns) {
            let value = found.as_ref().map_or(Ok(None), |found| found.text(row));
            let value = value.map_err(|sentence| PoisonError::new(PoisonReason::BadHeaders, sentence))?;
            headers.push(Header { name: Arc::clone(name), value });
        }
        if let Some(json) = &message.headers {
            let own = headers.len();
            let name = &*binding.headers_column;
            let is_base64 = binding.headers_are_base64;
            let column = headers::HeadersColumn { name, is_base64, is_guessed: binding.headers_are_by_name };
            match headers::append(json, column, &self.reserved, names, &mut headers) {
                Err(_) if binding.headers_are_by_name => headers.truncate(own),
                read => read?,
            }
        }
        Ok(headers)
    }
}
