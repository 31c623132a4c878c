//! Warns about payloads that already have the prefix which `columns.schema_id` adds. The relay must not park such a row,
//! because Avro without a prefix can begin with the same bytes.

use super::TableSample;
use crate::commands::doctor::CheckResult;
use crate::message::outbox::OutboxMessage;
use crate::units::counted;

pub(super) fn check(sample: &TableSample) -> Option<CheckResult> {
    let messages = sample.rows.iter().filter_map(|row| row.message.as_ref());
    let prefixed = messages.filter(|message| has_prefix(message)).count();
    if prefixed == 0 {
        return None;
    }
    let rows = counted(sample.rows.len() as u64, "recent row");
    Some(CheckResult::warn(
        "table.schema_prefix",
        format!(
            "in {prefixed} of {rows} of {}, the payload begins with a schema registry's prefix",
            sample.facts.sql()
        ),
        "columns.schema_id adds the prefix again, and consumers can then decode wrong values without an error",
        "if the application stores the output of a registry's serializer, remove the setting columns.schema_id",
    ))
}

/// Returns whether the payload begins with a zero byte and the row's own schema id.
fn has_prefix(message: &OutboxMessage) -> bool {
    let (Some(payload), Some(schema_id)) = (&message.payload, &message.schema_id) else { return false };
    let [0, after_zero @ ..] = &payload[..] else { return false };
    let Ok(schema_id) = String::from_utf8_lossy(schema_id).parse::<u32>() else { return false };
    after_zero.starts_with(&schema_id.to_be_bytes())
}
