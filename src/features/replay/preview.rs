//! Describes the rows of a selection before they are published. It reads them by their ids, and reads no payload.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::RowsToReplay;
use crate::features::evidence::InspectedOutbox;
use crate::message::outbox::Field;
use crate::postgres::Client;
use crate::postgres::query::{self, Json, QueryError};
use crate::sql::fill;

const SHOWN_ROWS: usize = 5;

/// What a replay would send.
#[derive(Debug, Default)]
pub struct Preview {
    /// The number of rows for each topic that SQL can compute.
    pub topics: BTreeMap<String, u64>,
    pub first_rows: Vec<ShownRow>,
}

/// One of the first rows of a replay.
#[derive(Debug, Deserialize, Serialize)]
pub struct ShownRow {
    pub id: String,
    pub key: Option<String>,
    pub event_type: Option<String>,
    pub topic: Option<String>,
}

impl Preview {
    /// Adds the rows of a table. `topic` is the SQL expression for the topic to which a row is sent.
    pub async fn add(
        &mut self,
        client: &Client,
        InspectedOutbox { table, mapping, .. }: &InspectedOutbox,
        rows: &RowsToReplay,
        topic: &str,
    ) -> Result<(), QueryError> {
        let name = table.sql();
        let text = |field| mapping.found(field).and_then(|it| it.first_value_sql("text")).unwrap_or("NULL".to_owned());
        let words = [
            ("outbox_messages", &*name),
            ("has_listed_id", &rows.layout.has_listed_id()),
            ("ordering", &rows.layout.order_by),
            ("row_id", &rows.layout.row_id),
            ("row_key", &text(Field::AggregateId)),
            ("row_event_type", &text(Field::EventType)),
            ("row_topic", topic),
        ];
        let table = query::read(client, &name);
        let mut pages = rows.pages(client);
        while let Some(page) = pages.next_page().await? {
            let mut ids = Vec::from_iter(page.iter().map(|row| &row.id));
            let counts: Vec<(String, i64)> = table.all(&fill(statement!(replay, topics), &words), &[&ids]).await?;
            for (topic, count) in counts {
                *self.topics.entry(topic).or_default() += count.unsigned_abs();
            }
            ids.truncate(SHOWN_ROWS.saturating_sub(self.first_rows.len()));
            if !ids.is_empty() {
                let shown: Vec<Json<_>> = table.all(&fill(statement!(replay, shown_rows), &words), &[&ids]).await?;
                self.first_rows.extend(shown.into_iter().map(|row| row.0));
            }
        }
        Ok(())
    }
}
