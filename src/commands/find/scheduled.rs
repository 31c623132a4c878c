//! Collects the wanted events that wait in the scheduled table.

use super::database::Findings;
use super::event::{Event, Fate};
use super::tables::TableSelection;
use crate::database::catalog::scheduled::{self, ScheduledTable};
use crate::database::rows::table_router::TableRouter;
use crate::database::state::interval::integer_id;
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::evidence::find::ScheduledRowFacts;
use crate::features::scheduled::rejection_remedy;
use crate::parking::waiting_rows;
use crate::postgres::Client;

impl Findings {
    /// Returns up to `limit` events of a table's scheduled table. If that cannot be read, this adds a doubt.
    pub(super) async fn scheduled_events(
        &mut self,
        client: &Client,
        selection: &TableSelection<'_>,
        limit: usize,
    ) -> Fallible<Vec<Event>> {
        let TableSelection { table, facts, .. } = selection;
        if !scheduled::is_supported(table) {
            return Ok(Vec::new());
        }
        let Some(scheduled) = ScheduledTable::find(client, &table.outbox, facts.oid).await? else {
            return Ok(Vec::new());
        };
        let mut events = self.read_scheduled(client, selection, &scheduled, limit).await.unwrap_or_else(|error| {
            self.doubts.insert(format!("{} was not searched: {error}", scheduled.name));
            Vec::new()
        });
        if events.len() > limit {
            events.truncate(limit);
            self.doubts.insert(format!("only the next {limit} events of {} are included", scheduled.name));
        }
        Ok(events)
    }

    async fn read_scheduled(
        &self,
        client: &Client,
        TableSelection { table, facts, mapping, condition, .. }: &TableSelection<'_>,
        scheduled: &ScheduledTable,
        limit: usize,
    ) -> Fallible<Vec<Event>> {
        // A row gets its integer id at the release.
        if self.criteria.ids.is_some() && integer_id(facts, mapping).is_some() {
            return Ok(Vec::new());
        }
        let mut events = Vec::new();
        for (row, known) in scheduled.rows(client, mapping, condition, limit as i64 + 1).await? {
            let mut router = TableRouter::new(table, &row.relation, mapping.clone())?;
            events.push(Event {
                table: Some(scheduled.name.clone()),
                time_ms: known.created_ms,
                stated: Some((Fate::Scheduled, self.why_waiting(&scheduled.name, &scheduled.name, &known))),
                scheduled_for: Some(known.available_at),
                ..Event::of_row(&row, &mut router)
            });
        }
        Ok(events)
    }

    /// Shows a row of the outbox as a scheduled event if it waits for its due time.
    pub(super) fn with_due_time(&self, mut event: Event) -> Event {
        let unmarked = event.row.as_ref().filter(|row| !row.is_marked);
        if let Some(waiting) = unmarked.and_then(|row| row.waiting.as_ref()) {
            let table_name = event.table.as_deref().unwrap_or_default();
            event.stated = Some((Fate::Scheduled, self.why_waiting(table_name, waiting_rows::TABLE, waiting)));
            event.scheduled_for = Some(waiting.available_at.clone());
        }
        event
    }

    /// `errors` is the table with the column `release_error`.
    fn why_waiting(&self, table_name: &str, errors: &str, row: &ScheduledRowFacts) -> Diagnosis {
        if !row.is_due {
            return Diagnosis::new(format!("the row waits in {table_name} until it is due"), "");
        }
        if row.is_rejected {
            return Diagnosis::new("the row is due, but the outbox has rejected it", rejection_remedy(errors));
        }
        let Diagnosis { reason, remedy } = &self.relay.waiting;
        Diagnosis::new(format!("the row is due, but {reason}"), remedy)
    }
}
