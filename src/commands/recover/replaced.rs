//! Previews, runs and reports `recover --all-rows` and `backfill` for the waiting tables of a shared slot.

use std::io::Write as _;

use super::RecoveryCommand;
use crate::commands::Console;
use crate::config::Outbox;
use crate::database::state::table_list::some_of;
use crate::failure::Fallible;
use crate::features::recovery::WaitingTables;
use crate::postgres::Client;
use crate::units::counted;

impl RecoveryCommand {
    /// Returns false if there are no such tables to recover.
    pub(super) async fn join_waiting_tables(
        &self,
        client: &Client,
        outbox: &Outbox,
        console: &mut Console<'_>,
    ) -> Fallible<bool> {
        let Some(tables) = WaitingTables::find(client, outbox, self.kind).await? else { return Ok(false) };
        let names = tables.names();
        let cause = if self.kind.is_backfill() { "added with older rows" } else { "recreated" };
        let reason = format!("{cause}: {}", some_of(&names));
        let mut rows = 0;
        if self.dry_run || !self.yes {
            rows = tables.count(client).await?;
            console.dialog(self.json, |console| {
                writeln!(
                    console,
                    "{reason}; {} would be published, and the other tables are not affected",
                    counted(rows, "row")
                )?;
                if self.dry_run { Ok(()) } else { console.confirm(&outbox.postgres.slot, "publish the rows") }
            })?;
        }
        if !self.dry_run {
            rows = tables.join(client, outbox).await?;
        }
        if self.json {
            let mut report = self.report(outbox, &reason, None, None);
            (report["healed"], report["all_rows"], report["rows"]) = ((!self.dry_run).into(), true.into(), rows.into());
            report["tables"] = names.iter().map(|table| serde_json::json!({ "table": table })).collect();
            writeln!(console, "{report:#}")?;
        } else if !self.dry_run {
            writeln!(console, "{reason}; the slot now has {} for the relay to publish", counted(rows, "row"))?;
        }
        Ok(true)
    }
}
