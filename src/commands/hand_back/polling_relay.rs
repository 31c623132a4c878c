//! Notices a polling relay that was started before `hand-back`. That relay takes the oldest unmarked rows first, so it
//! has marked the first row that waits in the slot.

use std::sync::Arc;

use crate::catalog::checkpoint::LastHolderState;
use crate::catalog::{columns, row_moves};
use crate::config::{Outbox, Table};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::identity::IdentityReader;
use crate::operations::slot_admin::inspect;
use crate::postgres::{Connector, SqlSession};
use crate::relay::copied_slot::{CopiedSlot, SlotSection, WantedTable};
use crate::store::backlog;
use crate::table::last_row::LastRowWatch;

/// Fails if the slot's rows seem to be published already. `relayed` has the settings of the slot.
pub(super) async fn require_not_started(
    session: &SqlSession,
    connector: &Connector,
    table: &Table,
    relayed: &Outbox,
) -> Fallible {
    match is_first_row_marked(session, connector, table, relayed).await {
        Ok(true) => Err(Failure::new(
            FailureKind::Decision,
            format!(
                "rows that were committed after walpost stopped are marked as published, probably by the polling relay, \
                 and this command would publish them again from slot {}",
                relayed.postgres.slot
            ),
            "if the polling relay has taken over, run `walpost teardown` as the owner instead. Otherwise, run \
             `walpost run --until-caught-up`, and then this command",
        )),
        Ok(false) => Ok(()),
        // The next steps read the same slot and table, and report what prevents that.
        Err(error) => {
            tracing::debug!("it is unknown whether a polling relay has been started: {error}");
            Ok(())
        }
    }
}

async fn is_first_row_marked(
    session: &SqlSession,
    connector: &Connector,
    table: &Table,
    relayed: &Outbox,
) -> Fallible<bool> {
    let database = inspect(session, relayed).await?;
    let facts = database.usable_table()?;
    // A relay that was killed may itself have marked rows beyond its checkpoint.
    let checkpoint = database.checkpoint.as_ref().filter(|checkpoint| checkpoint.state == LastHolderState::SignedOff);
    let (Some(checkpoint), Some(mark)) = (checkpoint, backlog::mark(table, facts)) else { return Ok(false) };
    if !facts.has_primary_key || table.skip_marked_rows || row_moves::new_rows_are_marked(facts) {
        return Ok(false);
    }
    let wanted = WantedTable::in_own_slot(facts.clone(), database.publication.as_ref());
    let section = SlotSection {
        slot: &relayed.postgres.slot,
        publications: std::slice::from_ref(&relayed.postgres.publication),
        tables: vec![&wanted],
        messages: None,
        from: checkpoint.confirmed_lsn,
        to: database.identity.flush_lsn,
    };
    let Some(row) = CopiedSlot::open(connector, &section).await?.first_row(session).await? else { return Ok(false) };
    let identity = IdentityReader::new(&Arc::new(columns::identity(table, facts)), &row.relation);
    let Some(key) = identity.and_then(|identity| identity.read(&row)) else { return Ok(false) };
    let is_marked = format!("{} IS NOT NULL", mark.value);
    Ok(LastRowWatch::new(table, facts).has_row(session, &key, &is_marked).await?)
}
