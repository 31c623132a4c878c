//! Reads the outbox rows that wait in another relay's slot. It reads a temporary copy, which the server drops with the
//! connection, so the slot itself never changes.
//!
//! walpost's publication is newer than these rows, so they are read through publications that may send any table. This
//! module then yields only what walpost's own publication would have sent.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::database::state::checkpoint::HoldingCommand;
use crate::features::republish::PublishError;
use crate::names::quote_literal;
use crate::pgoutput::decoder::Decoder;
use crate::pgoutput::{Row, SourceEvent};
use crate::postgres::replication::connection::Connection;
use crate::postgres::replication::protocol::{Frame, StandbyStatusUpdate};
use crate::postgres::replication::stream::Stream;
use crate::postgres::{Client, Connector, StreamError};
use crate::units::Lsn;

mod lookup;
mod operand;
mod selection;

pub(crate) use lookup::RowLookup;
use selection::RowSelector;
pub(crate) use selection::WantedTable;

/// The name of the connection in `pg_stat_replication`.
const APPLICATION_NAME: &str = "walpost take-over";
/// The maximum number of frames in one batch, and thus of rows in one evaluation of a row filter.
const BATCH_FRAMES: usize = 2_000;
/// The interval between calls of [`CopiedSlot::keep_alive`].
pub(super) const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);

/// The part of a slot that is read.
#[derive(Clone)]
pub(crate) struct SlotSection<'a> {
    pub slot: &'a str,
    pub publications: &'a [String],
    pub tables: Vec<&'a WantedTable>,
    /// The prefix of the logical messages that are read too.
    pub messages: Option<&'a str>,
    /// The setting `window.bytes`.
    pub window_bytes: usize,
    /// Transactions are read if they committed at or after `from`, which is not before the slot's position, and before
    /// `to`.
    pub from: Lsn,
    pub to: Lsn,
}

/// The transaction that has inserted a row.
#[derive(Clone, Copy)]
pub(crate) struct SlotTransaction {
    pub commit_lsn: Lsn,
    pub commit_time: SystemTime,
    pub xid: u32,
}

/// Reads one section of a slot.
pub(crate) struct CopiedSlot<'a> {
    stream: Stream,
    decoder: Decoder,
    selector: RowSelector<'a>,
    to: Lsn,
    is_in_transaction: bool,
    is_at_end: bool,
    /// The error with which the server has ended the stream. The events before it are still returned.
    error: Option<StreamError>,
}

impl<'a> CopiedSlot<'a> {
    pub(crate) async fn open(connector: &Connector, section: &SlotSection<'a>) -> Result<CopiedSlot<'a>, PublishError> {
        CopiedSlot::connect(connector, section, true).await
    }

    /// Reads walpost's own idle slot, which needs no spare slot for a copy. Its position does not change either.
    pub(crate) async fn open_original(
        connector: &Connector,
        section: &SlotSection<'a>,
    ) -> Result<CopiedSlot<'a>, PublishError> {
        CopiedSlot::connect(connector, section, false).await
    }

    async fn connect(
        connector: &Connector,
        section: &SlotSection<'a>,
        copies: bool,
    ) -> Result<CopiedSlot<'a>, PublishError> {
        let application = if copies { APPLICATION_NAME } else { HoldingCommand::Recover.as_str() };
        let open = async {
            let mut connection = Connection::connect(connector, application).await?;
            connection.ask_for_messages(section.messages.is_some());
            let copy = format!(
                "SELECT slot_name FROM pg_copy_logical_replication_slot({}, 'walpost_copy_' || pg_backend_pid(), true, \
                 'pgoutput')",
                quote_literal(section.slot)
            );
            let slot = if copies {
                connection.simple_query(&copy).await?.into_iter().flatten().flatten().next().unwrap_or_default()
            } else {
                section.slot.to_owned()
            };
            let publications: Vec<&str> = section.publications.iter().map(String::as_str).collect();
            connection.start_replication_of(&slot, &publications, section.from).await
        };
        Ok(CopiedSlot {
            stream: open.await.map_err(Box::new)?,
            decoder: Decoder::with_messages(section.messages).merging(section.window_bytes, section.publications),
            selector: RowSelector::new(section.tables.clone(), section.publications),
            to: section.to,
            is_in_transaction: false,
            is_at_end: false,
            error: None,
        })
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.is_at_end
    }

    /// Returns the events that have already arrived, without waiting for the stream. The result is empty only if
    /// [`CopiedSlot::readable`] must be awaited, or at the end.
    pub(crate) async fn take(&mut self, client: &Client) -> Result<VecDeque<SourceEvent>, PublishError> {
        loop {
            let mut events = Vec::new();
            while !self.is_at_end && events.len() < BATCH_FRAMES {
                if let Some(event) = self.decoder.next_released() {
                    self.is_in_transaction = !matches!(event, SourceEvent::Commit { .. });
                    events.push(event);
                    continue;
                }
                let frame = match self.stream.next() {
                    Err(error @ StreamError::Server(_)) => {
                        self.error = Some(error);
                        self.is_at_end = true;
                        break;
                    }
                    frame => frame?,
                };
                let event = match frame {
                    None => break,
                    Some(Frame::XLogData { data, .. }) => self.decoder.decode(data)?.event,
                    Some(Frame::PrimaryKeepalive { wal_end, .. }) => {
                        self.is_at_end = !self.is_in_transaction && wal_end >= self.to;
                        None
                    }
                };
                match event {
                    Some(SourceEvent::Begin { final_lsn, .. }) if final_lsn >= self.to => self.is_at_end = true,
                    Some(SourceEvent::Ignored(_)) | None => {}
                    Some(event) => {
                        self.is_in_transaction = !matches!(event, SourceEvent::Commit { .. });
                        events.push(event);
                    }
                }
            }
            let is_exhausted = events.len() < BATCH_FRAMES;
            let selected = self.selector.select(client, events).await?;
            if is_exhausted || !selected.is_empty() {
                return Ok(selected);
            }
        }
    }

    /// Waits for more data. This is cancel safe.
    pub(crate) async fn readable(&mut self) -> Result<(), StreamError> {
        self.stream.readable().await.map(drop)
    }

    /// Keeps the connection alive, and asks the server how far it has read. Nothing is confirmed.
    pub(crate) async fn keep_alive(&mut self) -> Result<(), StreamError> {
        if self.error.is_some() {
            return Ok(());
        }
        let update = StandbyStatusUpdate::new(Lsn::INVALID, Lsn::INVALID);
        self.stream.send_status(&StandbyStatusUpdate { reply_requested: !self.is_at_end, ..update }).await
    }

    /// Returns the first row of the section.
    pub(crate) async fn first_row(mut self, client: &Client) -> Result<Option<Row>, PublishError> {
        let mut first = None;
        self.visit_rows(client, |row, _| {
            first = Some(row);
            ControlFlow::Break(())
        })
        .await?;
        self.close().await?;
        Ok(first)
    }

    /// Returns the commit LSN of each table's first row. It stops reading when it has found `enough` tables.
    pub(crate) async fn first_rows(
        mut self,
        client: &Client,
        enough: usize,
    ) -> Result<BTreeMap<u32, Lsn>, PublishError> {
        let mut found = BTreeMap::new();
        self.visit_rows(client, |row, transaction| {
            found.entry(row.relation.oid).or_insert(transaction.commit_lsn);
            if found.len() < enough { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
        .await?;
        self.close().await?;
        Ok(found)
    }

    /// Passes each row with its transaction to `visit`.
    pub(crate) async fn visit_rows(
        &mut self,
        client: &Client,
        mut visit: impl FnMut(Row, SlotTransaction) -> ControlFlow<()>,
    ) -> Result<(), PublishError> {
        let mut ticks = tokio::time::interval(KEEP_ALIVE_EVERY);
        let mut transaction = SlotTransaction { commit_lsn: Lsn::INVALID, commit_time: UNIX_EPOCH, xid: 0 };
        while !self.is_at_end {
            let events = self.take(client).await?;
            if events.is_empty() && !self.is_at_end {
                tokio::select! {
                    biased;
                    _ = ticks.tick() => self.keep_alive().await?,
                    read = self.readable() => read?,
                }
            }
            for event in events {
                match event {
                    SourceEvent::Begin { final_lsn, commit_time, xid } => {
                        transaction = SlotTransaction { commit_lsn: final_lsn, commit_time, xid };
                    }
                    SourceEvent::Row(row) => {
                        if visit(row, transaction).is_break() {
                            return Ok(());
                        }
                    }
                    SourceEvent::Commit { .. }
                    | SourceEvent::Skipped(_)
                    | SourceEvent::UpdateProblem(_)
                    | SourceEvent::Ignored(_) => {}
                }
            }
        }
        Ok(())
    }

    /// Ends the stream, so that the server drops the copy before the next one is made. Fails if the server did not send
    /// the whole section.
    pub(crate) async fn close(self) -> Result<(), StreamError> {
        self.error.map_or(Ok(()), Err)?;
        let _ = self.stream.finish().await;
        Ok(())
    }
}
