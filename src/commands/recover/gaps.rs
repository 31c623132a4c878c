//! Previews, runs and reports `walpost recover` for the tables that have a gap while the slot is healthy.

use std::io::Write as _;

use super::RecoveryCommand;
use super::report::print_oldest;
use crate::commands::Console;
use crate::database::state::table_list::some_of;
use crate::failure::Fallible;
use crate::features::recovery::Recovery;
use crate::units::counted;

impl RecoveryCommand {
    /// `slot_state` says why the slot itself needs no recovery.
    pub(super) async fn recover_gaps(
        &self,
        recovery: &Recovery<'_>,
        slot_state: &str,
        console: &mut Console<'_>,
    ) -> Fallible {
        let outbox = recovery.outbox;
        let names = Vec::from_iter(recovery.gaps().await?.into_iter().map(|gap| gap.details.table_name));
        if names.is_empty() {
            return self.print_nothing_to_do(outbox, slot_state, console);
        }
        let reason = format!("the stream has missed rows of {}", some_of(&names));
        let mut report = self.report(outbox, &reason, None, None);
        report["tables"] = names.iter().map(|table| serde_json::json!({ "table": table })).collect();
        if self.dry_run || !self.yes {
            let tally = recovery.count_gaps().await;
            console.dialog(self.json, |console| {
                writeln!(console, "{reason}; they would be read from there, and the other tables are not affected")?;
                match &tally {
                    Ok(tally) => {
                        writeln!(console, "rows that are possibly missing from Kafka: {}", tally.rows)?;
                        print_oldest(tally, console)?;
                    }
                    Err(error) => writeln!(console, "the rows cannot be counted: {error}")?,
                }
                if self.dry_run { Ok(()) } else { console.confirm(&outbox.postgres.slot, "publish the rows") }
            })?;
        }
        let closed = if self.dry_run { None } else { Some(recovery.close_gaps().await?) };
        if self.json {
            report["healed"] = closed.as_ref().is_some_and(|closed| closed.failure.is_none()).into();
            report["rows"] = closed.as_ref().map(|closed| closed.rows).into();
            writeln!(console, "{report:#}")?;
        } else if let Some(closed) = closed.as_ref().filter(|closed| !closed.tables.is_empty()) {
            let rows = counted(closed.rows, "row");
            writeln!(
                console,
                "recovered: {}; the relay publishes {rows}, and then the later ones",
                some_of(&closed.tables)
            )?;
        }
        closed.and_then(|closed| closed.failure).map_or(Ok(()), Err)
    }
}
