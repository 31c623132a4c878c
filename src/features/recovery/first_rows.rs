//! Lets a relay publish the rows that its new tables received before the slot existed. This is a backfill, so the role
//! need not own anything, and an interrupted attempt starts over.

use std::time::Duration;

use tokio::time::sleep;

use super::automatic::{TOPICS_TRIED_EVERY, is_parking_full};
use super::{Recovery, RecoveryKind, Work};
use crate::config::Outbox;
use crate::database::catalog::{InspectedTable, columns};
use crate::database::rows::selection;
use crate::database::state::checkpoint;
use crate::database::state::table_list::RowRange;
use crate::failure::Fallible;
use crate::features::recovery::new_tables;
use crate::features::republish::table_publisher::show_first_rows_wait;
use crate::parking;
use crate::postgres::Client;
use crate::status::Telemetry;
use crate::units::counted;

const KAFKA_TIMEOUT: Duration = Duration::from_secs(30);

/// Publishes `rows` of the tables and the first rows of the [`new_tables`], unless a relay has already streamed from the slot.
pub(crate) async fn publish(
    client: &Client,
    outbox: &Outbox,
    tables: &[InspectedTable],
    rows: RowRange,
    telemetry: &Telemetry,
) -> Fallible {
    let checkpoint = checkpoint::read(client, &outbox.postgres.slot).await?;
    let Some(checkpoint) = checkpoint.filter(|it| it.is_unused()) else { return Ok(()) };
    let mut is_needed = selection::is_under_way(Some(&checkpoint));
    for InspectedTable { table, facts, .. } in tables {
        let rows = new_tables::first_rows(new_tables::find(client, facts.oid).await?.as_ref(), rows);
        if !is_needed && rows != RowRange::None {
            (is_needed, _) =
                rows.conditions(table, facts, &columns::mapping(table, facts)?).has_rows(client, facts).await?;
        }
    }
    if !is_needed {
        return Ok(());
    }
    loop {
        match attempt(outbox, rows, telemetry).await {
            Err(error)
                if is_parking_full(&error)
                    && parking::messages::has_requests(client, &outbox.postgres.slot).await? =>
            {
                show_first_rows_wait(telemetry, error.diagnosis);
                wait_for_space(outbox, rows).await?;
            }
            result => return result,
        }
    }
}

async fn attempt(outbox: &Outbox, rows: RowRange, telemetry: &Telemetry) -> Fallible {
    let mut backfill = Recovery::connect(outbox, RecoveryKind::FirstRows(rows)).await?;
    backfill.telemetry = Some(telemetry);
    let mut sink = backfill.start_sink().await?;
    backfill.identify_cluster(&mut sink, KAFKA_TIMEOUT).await?;
    if let Work::Rows(published) = backfill.execute(&mut sink).await? {
        tracing::info!("walpost has published {} that preceded the slot", counted(published.tally.rows, "row"));
    }
    Ok(())
}

/// Waits until parked messages have reached their topic. An earlier attempt would only publish duplicates.
async fn wait_for_space(outbox: &Outbox, rows: RowRange) -> Fallible {
    loop {
        sleep(TOPICS_TRIED_EVERY).await;
        let backfill = Recovery::connect(outbox, RecoveryKind::FirstRows(rows)).await?;
        let has_requests = parking::messages::has_requests(&backfill.control, &outbox.postgres.slot).await?;
        if !has_requests || backfill.make_space_to_park().await? {
            return Ok(());
        }
    }
}
