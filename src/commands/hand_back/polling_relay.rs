//! Decides how published rows are hidden from the polling relay, and notices if that relay was started too early.

use crate::commands::console::warn;
use crate::config::{AfterPublish, Outbox, Table};
use crate::database::catalog::checkpoint::LastHolderState;
use crate::database::catalog::{InspectedTable, columns, row_moves};
use crate::database::slot_admin::inspect;
use crate::database::state::pre_slot_rows;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::cleanup::cleaner::{self, Cleaner};
use crate::features::evidence::mode::CleanupMode;
use crate::features::evidence::outbox;
use crate::features::predecessor::poller::infer_marks::status_column;
use crate::features::predecessor::poller::polled_rows::FirstWaitingRow;
use crate::names::quote_ident;
use crate::postgres::{SqlSession, grants_command};

/// Returns a cleaner that deletes published rows if the relay does, and otherwise marks them.
pub(super) async fn cleaner(session: &SqlSession, table: &Table) -> Fallible<Cleaner> {
    let deletes = table.own.after_publish == AfterPublish::Delete;
    if !deletes {
        check_mark(session, table).await?;
    }
    let (mode, setting) = if deletes { (CleanupMode::DELETE_ALL, "delete") } else { (CleanupMode::Mark, "mark") };
    let cleaner = cleaner::of_table(session, table, mode).await?;
    if !cleaner.is_permitted(session).await? {
        let reason = format!("this role lacks the privilege to {} {}", mode.verb(), cleaner.outbox.table.sql());
        let remedy = format!("run `WALPOST_AFTER_PUBLISH={setting} {}` as the owner", grants_command());
        return Err(Failure::new(FailureKind::NotPermitted, reason, remedy));
    }
    Ok(cleaner)
}

async fn check_mark(session: &SqlSession, table: &Table) -> Fallible {
    let facts = outbox::find_table(session, table).await?;
    let mapping = columns::mapping(table, &facts)?;
    let name = facts.sql();
    let Some(mark) = mapping.mark() else {
        return Err(Failure::new(
            FailureKind::Configuration,
            format!("{name} has no column published_at that could be marked"),
            "set columns.published_at to the polling relay's mark, or set after_publish = \"delete\" if that relay \
             deletes each row that it has sent",
        ));
    };
    if let Some(status) = status_column(&facts)
        && mark.columns().all(|column| *column != status.name)
    {
        warn(&format!(
            "walpost marks the rows of {name} in {}, and does not set {}. If the polling relay selects rows by that \
             column, update it in the marked rows before you start the relay, or they are published again",
            quote_ident(&mark.column),
            quote_ident(&status.name)
        ));
    }
    Ok(())
}

/// Fails if the slot's rows seem to be published already. `relayed` has the settings of the slot.
pub(super) async fn require_not_started(session: &SqlSession, table: &Table, relayed: &Outbox) -> Fallible {
    match is_first_row_sent(session, table, relayed).await {
        Ok(true) => Err(Failure::new(
            FailureKind::Decision,
            format!(
                "rows that were committed after walpost stopped are marked as published or deleted, probably by the \
                 polling relay, and this command would publish them again from slot {}",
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

async fn is_first_row_sent(session: &SqlSession, table: &Table, relayed: &Outbox) -> Fallible<bool> {
    let database = inspect(session, relayed).await?;
    let facts = database.usable_table()?;
    // A relay that was killed may itself have marked or deleted rows beyond its checkpoint.
    if database.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.state != LastHolderState::SignedOff) {
        return Ok(false);
    }
    let inspected =
        InspectedTable { table: table.clone(), facts: facts.clone(), publication: database.publication.clone() };
    let Some(first) = FirstWaitingRow::read(session, relayed, &database, vec![&inspected]).await? else {
        return Ok(false);
    };
    if table.own.after_publish == AfterPublish::Delete && first.is_deleted(session).await? {
        return Ok(true);
    }
    if table.skip_marked_rows || row_moves::new_rows_are_marked(facts) {
        return Ok(false);
    }
    let Some(mark) = pre_slot_rows::mark(table, facts) else { return Ok(false) };
    first.meets(session, &format!("{} IS NOT NULL", mark.value)).await
}
