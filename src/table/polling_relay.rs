//! Notices before the first run that a polling relay has published rows that the slot would send again.

use crate::catalog::checkpoint::{Checkpoint, HoldingCommand};
use crate::catalog::{InspectedTable, columns, row_moves};
use crate::config::{AfterPublish, Outbox};
use crate::diagnosis::Diagnosis;
use crate::names::quote_ident;
use crate::postgres::{Client, query};
use crate::store::{backlog, interval, shard_layout};

/// Returns a diagnosis if the switch from a polling relay lacks its backfill. A table that cannot be read quickly is
/// assumed to have no such relay.
pub(crate) async fn skipped_backfill(
    client: &Client,
    config: &Outbox,
    checkpoint: Option<&Checkpoint>,
    tables: &[InspectedTable],
) -> Option<Diagnosis> {
    let checkpoint = checkpoint.filter(|it| it.is_unused() && !it.is_held_by(HoldingCommand::Backfill))?;
    // A backfill needs a mark in every table, and would give up the slot's logical messages.
    let can_backfill =
        config.messages.prefix.is_none() && tables.iter().all(|it| backlog::mark(&it.config, &it.facts).is_some());
    if !can_backfill || config.skip_marked_rows || config.is_development {
        return None;
    }
    let is_sharded = shard_layout::read(client, config.postgres.outbox()).await.ok()?.is_divided();
    for table in tables {
        // The relay of another shard may have marked these rows.
        let may_be_own = is_sharded && table.config.own.after_publish == AfterPublish::Mark;
        if !may_be_own && has_marked_rows(client, table, checkpoint).await == Some(true) {
            return Some(Diagnosis::new(
                format!(
                    "rows of {} have been marked as published since `walpost setup`, probably by a polling relay. \
                     walpost would publish them again",
                    table.facts.sql()
                ),
                "stop the polling relay, and run `walpost backfill --where-unpublished`, even if no unmarked row is left",
            ));
        }
    }
    None
}

async fn has_marked_rows(client: &Client, table: &InspectedTable, checkpoint: &Checkpoint) -> Option<bool> {
    let InspectedTable { config, facts, .. } = table;
    let mapping = columns::mapping(config, facts).ok()?;
    let mark = mapping.mark().filter(|_| !row_moves::new_rows_are_marked(facts))?;
    let mut terms = vec![format!("{} IS NOT NULL", mark.value), super::recovery::written_since(checkpoint.horizon?)];
    let first_id = interval::read(client, config, facts, &mapping).await.ok()?.and_then(|interval| interval.first_id);
    let order = first_id.as_ref().map(|(id, _)| format!("ORDER BY {}", quote_ident(id))).unwrap_or_default();
    terms.extend(first_id.map(|(id, first)| format!("{} >= {first}", quote_ident(&id))));
    let backlog = backlog::read(client, &checkpoint.slot_name, facts.oid).await.ok()?;
    terms.extend(backlog.map(|before_slot| format!("NOT ({})", before_slot.condition())));
    let name = facts.sql();
    // The order keeps the planner from scanning the table from its oldest row.
    let statement = format!(
        "SELECT count(*) > 0 FROM (SELECT FROM {name} WHERE ({}) {order} LIMIT 1) marked",
        terms.join(") AND (")
    );
    query::read(client, &name).one_with("SET LOCAL statement_timeout = '5s'", &statement, &[]).await.ok()
}
