//! Lets a relay publish the rows that its new tables received before the slot existed. This is a backfill, so the role
//! need not own anything, and an interrupted attempt starts over.

use std::time::Duration;

use super::{Recovery, RecoveryKind, Work, start_sink};
use crate::catalog::{InspectedTable, columns};
use crate::config::Outbox;
use crate::failure::Fallible;
use crate::postgres::Client;
use crate::store::table_list::RowRange;
use crate::store::{checkpoint, new_tables, table_list};
use crate::table::recovery;
use crate::units::counted;

const KAFKA_TIMEOUT: Duration = Duration::from_secs(30);

/// Publishes `rows` of the tables and the first rows of the [`new_tables`], unless a relay has already streamed from the slot.
pub(crate) async fn publish(client: &Client, outbox: &Outbox, tables: &[InspectedTable], rows: RowRange) -> Fallible {
    let checkpoint = match checkpoint::read(client, &outbox.postgres.slot).await {
        Err(error) if error.is_absent() => None,
        checkpoint => checkpoint?,
    };
    let Some(checkpoint) = checkpoint.filter(|it| it.is_unused()) else { return Ok(()) };
    let mut is_needed = recovery::is_under_way(Some(&checkpoint));
    for InspectedTable { table, facts, .. } in tables {
        let rows = new_tables::first_rows(new_tables::find(client, facts.oid).await?.as_ref(), rows);
        let (has_wanted, has_left) =
            rows.conditions(table, facts, &columns::mapping(table, facts)?).has_rows(client, facts).await?;
        is_needed |= has_wanted;
        if has_left {
            table_list::leave_rows(client, table, facts).await?;
        }
    }
    if !is_needed {
        return Ok(());
    }
    let mut backfill = Recovery::connect(outbox, RecoveryKind::FirstRows(rows)).await?;
    let mut sink = start_sink(outbox)?;
    backfill.identify_cluster(&mut sink, KAFKA_TIMEOUT).await?;
    if let Work::Rows(published) = backfill.execute(&mut sink).await? {
        tracing::info!("walpost has published {} that preceded the slot", counted(published.tally.rows, "row"));
    }
    Ok(())
}
