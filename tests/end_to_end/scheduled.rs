//! Scheduled events are published when they are due, and never earlier. `tests/sql/scheduled.rs` tests the release itself.

mod commands;
mod failures;
mod readers;
mod releasing;
mod table_rules;
mod waiting;

use kit::*;

const TABLE: &str = "outbox_messages_scheduled";
const MESSAGE_ID: &str = "message_id uuid not null unique default gen_random_uuid()";

pub(crate) fn installed(postgres: &Postgres) -> ShortPayloadOutbox {
    let outbox = ShortPayloadOutbox::new(postgres, MESSAGE_ID);
    outbox.run("setup --install scheduled");
    outbox
}

/// Schedules a row for each of the payloads, which are separated by spaces. `delay` is an interval.
pub(crate) fn schedule(outbox: &ShortPayloadOutbox, delay: &str, payloads: &str) {
    outbox.sql.execute(&format!(
        "insert into {TABLE} (payload, available_at) select string_to_table('{payloads}', ' '), now() + '{delay}'"
    ));
}

pub(crate) fn make_due(outbox: &ShortPayloadOutbox, payload: &str) {
    outbox.sql.execute(&format!("update {TABLE} set available_at = now() where payload = '{payload}'"));
}

fn waiting(outbox: &ShortPayloadOutbox) -> String {
    outbox
        .sql
        .value(&format!("select coalesce(string_agg(payload::text, ' ' order by release_order), '') from {TABLE}"))
}

fn schedulers(outbox: &ShortPayloadOutbox) -> i64 {
    outbox.sql.number("select count(*) from pg_stat_activity where application_name = 'walpost scheduler'")
}

fn wait_warning(relay: &Walpost, text: &str) {
    relay.wait_status(seconds(30), text, |status| {
        let warning = status["warnings"].as_array()?.iter().find(|warning| warning["name"] == "scheduled_rows")?;
        let reason = warning["reason"].as_str()?;
        (reason.contains(TABLE) && reason.contains(text)).then_some(())
    });
}
