//! Shows what a replay would send, and what consumers will make of it.

use std::io::Write;

use super::{ChosenRows, TableToReplay};
use crate::commands::Console;
use crate::failure::Fallible;
use crate::features::replay::{Preview, ShownRow};
use crate::message::outbox::QuotedBytes;
use crate::message::router::Router;
use crate::names::quote_literal;
use crate::postgres::Client;
use crate::printable;
use crate::units::counted;

const SHOWN_TOPICS: usize = 20;

pub(super) async fn read(client: &Client, chosen: &ChosenRows, to: Option<&str>) -> Fallible<Preview> {
    let mut preview = Preview::default();
    for TableToReplay { table, outbox, rows, .. } in chosen.tables.iter().filter(|it| it.rows.summary.rows > 0) {
        let own_topic = Router::of_table(table)?.topic_sql(&outbox.table.relation(), &outbox.mapping);
        let topic = to.map(quote_literal).or(own_topic);
        preview.add(client, outbox, rows, topic.as_deref().unwrap_or("NULL")).await?;
    }
    Ok(preview)
}

pub(super) fn print(Preview { topics, first_rows }: &Preview, out: &mut Console<'_>) -> Fallible {
    for (topic, &count) in topics.iter().take(SHOWN_TOPICS) {
        writeln!(out, "  {} to the topic {}", counted(count, "row"), printable::line(topic))?;
    }
    if topics.len() > SHOWN_TOPICS {
        writeln!(out, "  and {}", counted((topics.len() - SHOWN_TOPICS) as u64, "other topic"))?;
    }
    if !first_rows.is_empty() {
        writeln!(out, "the replay begins with:")?;
    }
    for ShownRow { id, key, event_type, .. } in first_rows {
        let mut line = format!("  row {id}");
        for (name, value) in [("event type", event_type), ("key", key)] {
            line.extend(value.iter().map(|value| format!(", {name} {}", QuotedBytes(value.as_bytes()))));
        }
        writeln!(out, "{}", printable::line(&line))?;
    }
    Ok(())
}

/// Warns that a replay corrects nothing. This goes to standard error, because it is not a part of the result.
pub(super) fn note_known_ids(out: &mut Console<'_>) -> Fallible {
    const NOTE: &str = "note: the records keep their message ids, and consumers discard the ids that they know, even if \
                        a row has changed. To correct an event, insert a new one";
    Ok(out.dialog(true, |out| writeln!(out, "{NOTE}"))?)
}
