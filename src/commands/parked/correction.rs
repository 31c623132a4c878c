//! Advises how to publish an event whose row has a wrong value. A retry cannot do that, because it uses the parked
//! copy of the row.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;

use crate::config::{AfterPublish, Outbox, Settings};
use crate::database::state::definition;
use crate::failure::Fallible;
use crate::message::outbox::{Field, Mapping};
use crate::names::shell_word;
use crate::parking;
use crate::parking::messages::{ParkedDetails, ParkedMessageSummary};
use crate::parking::queues::ParkedRow;
use crate::pgoutput::Row;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::postgres::SqlSession;

fn outbox_row(message: ParkedDetails) -> Option<Row> {
    match ParkedRow::parse(message.row?)? {
        ParkedRow::Columns(json) => Row::from_json(&json),
        ParkedRow::Record(record) => record.source?.row(message.value.as_deref()),
    }
}

/// Returns the steps for each of the messages, by its id. Their statements share the round trips.
pub(super) async fn steps_by_id(
    session: &SqlSession,
    settings: &Settings,
    slots: &[String],
    messages: &[&ParkedMessageSummary],
) -> Fallible<BTreeMap<i64, Vec<String>>> {
    if messages.is_empty() {
        return Ok(BTreeMap::new());
    }
    let outbox = definition::apply(session, settings).await?;
    let all_steps = try_join_all(messages.iter().map(|message| steps(session, &outbox, slots, message))).await?;
    Ok(messages.iter().map(|message| message.id).zip(all_steps).collect())
}

/// Returns no steps unless the message has the columns of its row.
async fn steps(
    session: &SqlSession,
    outbox: &Outbox,
    slots: &[String],
    message: &ParkedMessageSummary,
) -> Fallible<Vec<String>> {
    let details = parking::messages::show(session, slots, message.id).await?;
    let Some(row) = details.and_then(outbox_row) else { return Ok(Vec::new()) };
    let discard = format!("run `walpost parked discard {}`", message.id);
    let relation = &row.relation;
    // Only a relay with several sources of events stores the name of the table.
    let is_named = !relation.name.is_empty();
    let table =
        if is_named { outbox.of_row(relation.oid, &relation.schema, &relation.name) } else { outbox.reference_table() };
    let is_logical_message = is_named && relation.oid == MESSAGES_OID;
    // The table does not keep the events that a replay would have to send.
    if is_logical_message || table.own.after_publish == AfterPublish::Delete {
        let write = "if the event is wrong, write it again; it will then be the last event of its key";
        return Ok(vec![write.to_owned(), discard]);
    }
    let id = Mapping::of_stream(relation, &table).ok().and_then(|mapping| row.text(mapping.column(Field::Id)?));
    let (option, noun, id) = match &id {
        Some(id) => ("--id", "id", String::from_utf8_lossy(id)),
        None => ("--message-id", "message id", message.message_id.as_str().into()),
    };
    let name = &table.own.name;
    let in_table = if is_named { format!(" --in-table {}", shell_word(name)) } else { String::new() };
    Ok(vec![
        format!("if the row is wrong, correct it with UPDATE; it has the {noun} {id} in {name}"),
        discard,
        format!(
            "run `walpost replay {option} {}{in_table}`, which also repeats the later events of its key",
            shell_word(&id)
        ),
    ])
}
