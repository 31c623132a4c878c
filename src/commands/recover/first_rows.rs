//! Lets a relay publish the rows that its new tables received before the slot existed. This is a backfill, so the role
//! need not own anything, and an interrupted attempt starts over.

use std::io;
use std::sync::Arc;

use super::{KAFKA_TIMEOUT, RecoverArgs, Recovery};
use crate::catalog::{InspectedTable, columns};
use crate::commands::Console;
use crate::config::Config;
use crate::failure::Fallible;
use crate::kafka::KafkaSink;
use crate::operations::connect;
use crate::postgres::Client;
use crate::store::checkpoint::{self, HoldingCommand};
use crate::store::table_list;
use crate::table::joining::ExistingRows;
use crate::table::recovery;
use crate::units::counted;

/// Publishes `rows` of the tables, unless a relay has already streamed from the slot.
pub async fn publish(client: &Client, config: &Config, tables: &[InspectedTable], rows: ExistingRows) -> Fallible {
    let checkpoint = match checkpoint::read(client, &config.postgres.slot).await {
        Err(error) if error.is_absent() => None,
        checkpoint => checkpoint?,
    };
    let Some(checkpoint) = checkpoint.filter(|it| it.is_unused()) else { return Ok(()) };
    let mut is_needed = recovery::is_under_way(Some(&checkpoint));
    for InspectedTable { config, facts, .. } in tables {
        let (has_wanted, has_left) =
            rows.conditions(config, facts, &columns::mapping(config, facts)?).has_rows(client, facts).await?;
        is_needed |= has_wanted;
        if has_left {
            table_list::leave_rows(client, config, facts).await?;
        }
    }
    if !is_needed {
        return Ok(());
    }
    let (connector, control) = connect::postgres(config, HoldingCommand::Run.as_str()).await?;
    let mut sink = KafkaSink::start(Arc::new(Config { read_back: false, ..config.clone() }))?;
    let cluster_id = Some(connect::kafka_cluster_id(&mut sink, KAFKA_TIMEOUT).await?).filter(|id| !id.is_empty());
    let args = &RecoverArgs { all_rows: true, backfill: true, first_rows: Some(rows), ..RecoverArgs::default() };
    let backfill = Recovery { config, args, connector, control, cluster_id, relay: None };
    if let Some(rows) =
        backfill.execute(&mut sink, &mut false, &mut Console { out: &mut io::sink(), answers: None }).await?
    {
        tracing::info!("walpost has published {} that preceded the slot", counted(rows, "row"));
    }
    Ok(())
}
