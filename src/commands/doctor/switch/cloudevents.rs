//! Recognizes a polling relay that writes CloudEvents in the binary content mode. This module does no I/O.

use super::Findings;
use super::inference::{Comparison, header};
use super::old_records::Pair;
use crate::config::{Table, settings};
use crate::database::catalog::columns;
use crate::database::rows::table_router::TableRouter;
use crate::features::predecessor::poller::matching::{CLOUDEVENTS_TIME, is_same_header};
use crate::message::router::{TableReadingCommand, event_time};

const PROFILE: &str = "headers.profile";
const VERSION: &str = "ce_specversion";
const ID: &str = "ce_id";

/// Proposes the profile, and the columns of the id and the time. Returns the table and the pairs as they are with these
/// settings, so that the other headers can be compared.
pub(super) fn propose<'a>(comparison: &Comparison<'a>, findings: &mut Findings) -> Option<(Table, Vec<Pair<'a>>)> {
    let Comparison { sample, pairs } = comparison;
    let lacks_version = |pair: &Pair<'_>| header(pair, VERSION).is_some() && pair.ours.header(VERSION).is_none();
    let given = &sample.table.record_settings.own;
    let names_headers = [PROFILE, "headers.id", "headers.event_type"].iter().any(|key| given.is_given(key));
    if names_headers || !pairs.iter().all(lacks_version) {
        return None;
    }
    let settings::Kind::Choice(profiles) = &settings::find(PROFILE)?.kind else { return None };
    let (profile, apply) = profiles.iter().find(|(name, _)| *name == "cloudevents")?;
    let mut table = sample.table.clone();
    table.outbox = table.outbox.with_settings(*apply);
    // Only the headers are compared, and the settings may not give the rows a topic yet.
    "topic".clone_into(&mut table.own.topic);
    let mut proposed = vec![(PROFILE, *profile)];

    let has_same_ids = pairs.iter().all(|pair| header(pair, ID) == Some(&pair.message.message_id));
    if !has_same_ids && let Some(column) = comparison.column(|pair, text| text.is_some() && text == header(pair, ID)) {
        table.own.columns.message_id = vec![column.to_owned()];
        proposed.push(("columns.message_id", column));
    }
    let has_same_times = pairs.iter().all(|pair| is_event_time(pair, pair.message.created_at.as_deref()));
    if !has_same_times && let Some(column) = comparison.column(is_event_time) {
        table.own.columns.created_at = vec![column.to_owned()];
        proposed.push(("columns.created_at", column));
    }

    let mapping = columns::mapping(&table, &sample.facts).ok()?;
    let mut router = TableRouter::new(&table, &sample.facts.relation(), mapping).ok()?;
    let mut pairs = pairs.to_vec();
    for pair in &mut pairs {
        pair.ours = router.record(&pair.row.row, TableReadingCommand::Backfill).ok()??;
    }
    findings.settings.extend(proposed.into_iter().map(|(key, value)| (key, value.into())));
    findings.corrected.push("it would not write CloudEvents".to_owned());
    Some((table, pairs))
}

fn is_event_time(pair: &Pair<'_>, text: Option<&[u8]>) -> bool {
    let Some(time) = text.and_then(event_time::rfc3339) else { return false };
    is_same_header(CLOUDEVENTS_TIME, Some(&time), header(pair, CLOUDEVENTS_TIME))
}
