//! Notes the selected rows and the parked messages without a row in the ledger of a summary.

use super::ledger::{self, EVENTS_MAX, Ledger, RowEntry};
use crate::commands::find::FindArgs;
use crate::commands::find::database::{Findings, Wanted};
use crate::commands::find::event::Fate;
use crate::commands::find::records::{Fingerprint, is_of_earlier_relay};
use crate::commands::find::tables::TableSelection;
use crate::config::Outbox;
use crate::database::rows::table_router::TableRouter;
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::evidence::InspectedOutbox;
use crate::features::evidence::find::{RowQuery, TableRowFacts};
use crate::features::shards;
use crate::postgres::query::{self, Params};
use crate::postgres::{QueryError, SqlSession};

impl Findings {
    /// Returns the number of the table's selected rows.
    pub(in crate::commands::find) async fn count_rows(
        &mut self,
        session: &SqlSession,
        selection: &TableSelection<'_>,
        outbox: &InspectedOutbox,
        ledger: &mut Ledger,
    ) -> Fallible<usize> {
        let query = RowQuery::new(session, session.server_version(), outbox, &selection.condition).await?;
        let mut router = TableRouter::of_stream(selection.table, &query.relation)?;
        let has_send_times = selection.table.own.connect.timestamp.is_none();
        let before = ledger.len();
        let room = EVENTS_MAX.saturating_sub(before);
        let reading = query.each(session, selection.scan, room as i64 + 1, |row, known| {
            ledger.progress.count_one();
            let (event, record) = selection.describe(&mut router, &row, known);
            let mut event = self.with_due_time(event);
            let Some(facts) = &event.row else { return };
            if facts.is_parked {
                ledger.note_parked_row(event.message_id.as_deref().unwrap_or_default());
            }
            if let Some(fate) = unsent_fate(facts) {
                event.stated = Some((fate, Diagnosis::new("", "")));
            }
            let Some(record) = record else {
                return ledger.add_settled(event.topic.as_deref(), event.fate(&self.relay).0);
            };
            let may_be_of_other_relay = facts.is_before_slot || facts.is_before_interval;
            let is_earlier = is_of_earlier_relay(facts);
            let id = event.message_id.as_deref().unwrap_or_default();
            let fingerprint = Fingerprint::of_row(&record, id, may_be_of_other_relay, selection.table);
            ledger.add_row(&record.topic, RowEntry::new(event, fingerprint, &self.relay, has_send_times));
            if is_earlier {
                ledger.note_earlier_row(&record.topic, record.key.as_deref(), fingerprint);
            }
        });
        reading.await?;
        if ledger.len() > EVENTS_MAX {
            self.doubts.insert(ledger::too_many());
        }
        Ok(ledger.len() - before)
    }

    /// Counts the parked messages whose rows were deleted, by the time at which they were parked.
    pub(in crate::commands::find) async fn count_parked(
        &mut self,
        session: &SqlSession,
        outbox: &Outbox,
        args: &FindArgs,
        ledger: &mut Ledger,
    ) -> Result<(), QueryError> {
        // The type of a parked message is unknown without its row.
        if args.filter.event_type.is_some() || !self.seeks_deleted_events(args) {
            return Ok(());
        }
        let (wanted, period) = (self.wanted(), self.criteria.period());
        let slots = shards::with_parked_messages(session, outbox).await?;
        let params: Params<'_> = &[&slots, &period.start, &period.end, &args.filter.topic];
        let count = |(id, topic, key): (String, Option<String>, Option<Vec<u8>>)| {
            let is_named = |wanted: &Wanted| match wanted {
                Wanted::Key(text) => key.as_deref() == Some(text.as_bytes()),
                Wanted::MessageId(text) => id == *text,
            };
            let is_selected = wanted.is_empty() || wanted.iter().any(is_named);
            if is_selected && !ledger.has_parked_row(id.as_bytes()) {
                ledger.add_settled(topic.as_deref(), Fate::Parked);
                self.missing.message_ids.remove(&id);
                self.missing.keys.remove(&*String::from_utf8_lossy(key.as_deref().unwrap_or_default()));
            }
        };
        query::read(session, "walpost.parked_messages")
            .each_with("", statement!(find, parked_in_period), params, count)
            .await
    }
}

fn unsent_fate(row: &TableRowFacts) -> Option<Fate> {
    let fates = [
        (row.is_discarded, Fate::Discarded),
        (row.is_withheld && row.is_dead_letter, Fate::DeadLetter),
        (row.is_withheld, Fate::Skipped),
        (row.is_parked, Fate::Parked),
    ];
    fates.into_iter().find(|(applies, _)| *applies).map(|(_, fate)| fate)
}
