//! Keeps a very large event from being parked as a reference to a row that no longer exists. The WAL then has its only
//! copy, so the relay stops before it.

use crate::config::{OnPoison, Outbox};
use crate::diagnosis::Diagnosis;
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::refusal::TOO_LARGE;
use crate::parking::messages::in_table;
use crate::parking::queues::reference::{KEPT_BYTES_MAX, ValueReference};
use crate::parking::queues::{ParkedMessage, ParkingCause};
use crate::postgres::{Client, QueryError};

/// Returns why these streamed messages must not be parked. With `on_poison = "skip"`, the operator has given up such a
/// value.
pub(crate) async fn objection(
    client: &Client,
    outbox: &Outbox,
    messages: &[ParkedMessage],
) -> Result<Option<Diagnosis>, QueryError> {
    if outbox.on_poison == OnPoison::Skip {
        return Ok(None);
    }
    for message in messages {
        if let Some(reference) = message.row.as_ref().and_then(in_table::reference_of)
            && in_table::is_gone(client, &reference).await?
        {
            return Ok(Some(diagnosis(outbox, message, &reference)));
        }
    }
    Ok(None)
}

fn diagnosis(outbox: &Outbox, message: &ParkedMessage, reference: &ValueReference) -> Diagnosis {
    let ValueReference { schema, table, id_column, id, bytes, .. } = reference;
    let (cause, fix) = match (&message.state, &message.topic) {
        (ParkingCause::Waiting, _) => (
            "must wait behind a parked message".to_owned(),
            "retry or discard the parked messages of its key (walpost parked list)".to_owned(),
        ),
        (ParkingCause::Parked { reason, .. }, Some(topic)) if reason == TOO_LARGE => {
            let (advice, command) = AdminCommands::new(outbox).raise_limit(topic, *bytes as u64);
            (format!("is too large for the topic {topic:?}"), format!("{advice} ({command})"))
        }
        (ParkingCause::Parked { reason, error } | ParkingCause::Deferred { reason, error }, _) => {
            (format!("cannot be sent ({reason}: {error})"), "correct the setting or the topic".to_owned())
        }
    };
    Diagnosis::new(
        format!(
            "the event of {schema}.{table} with {id_column} = {id} {cause}, and cannot be parked: a value above {} MiB \
             is not copied, and its row no longer exists. The event stays in the WAL",
            KEPT_BYTES_MAX >> 20
        ),
        format!(
            "stop walpost, {fix}, run `walpost run --until-caught-up`, and start it again; or give the event up, with \
             every other one that cannot be sent, by running that command with on_poison = \"skip\" \
             (WALPOST_ON_POISON=skip)"
        ),
    )
}
