//! Creates the daily partitions of one table in advance, and reports how long they last. A failure to create them must
//! not stop the rest of the cleanup. The partitions of another program are only watched.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::catalog::setup_plan::day_routines::DayFunction;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::failure::Fallible;
use crate::features::cleanup::partitions::days::{self, PartitionAccess, PartitionSupply, Supplier};
use crate::features::cleanup::schedule::is_pause_over;
use crate::features::evidence::outbox;
use crate::postgres::SqlSession;
use crate::status::{PartitionReport, ProcessStatus};

const CHECK_EVERY: Duration = Duration::from_secs(60);
const CHECK_SHORTAGE_EVERY: Duration = Duration::from_secs(10);
/// An attempt locks and reads a default partition, so it is rarely repeated after a failure.
const RETRY_WITH_DEFAULT_AFTER: Duration = Duration::from_secs(900);

/// Keeps one table supplied with partitions.
#[derive(Default)]
pub(crate) struct PartitionJob {
    next_at: Option<Instant>,
}

impl PartitionJob {
    /// Runs one pass if it is due.
    pub(crate) async fn run(&mut self, session: &SqlSession, table: &Table, status: &ProcessStatus) -> Fallible {
        if !is_pause_over(self.next_at, Instant::now()) {
            return Ok(());
        }
        let facts = outbox::find_table(session, table).await?;
        let supplier = days::supplier(session, &facts).await?;
        if supplier != Some(Supplier::Walpost) {
            let report = if supplier.is_some() { Some(watch(session, &facts).await?) } else { None };
            status.report_partitions(&table.own.name, report);
            self.next_at = Some(Instant::now() + CHECK_EVERY);
            return Ok(());
        }
        let obstacle = create(session, &facts).await?;
        let supply = PartitionSupply::read(session, &facts).await?;
        let pause = if obstacle.is_some() && supply.fails_at().is_none() {
            RETRY_WITH_DEFAULT_AFTER
        } else if supply.is_short() {
            CHECK_SHORTAGE_EVERY
        } else {
            CHECK_EVERY
        };
        self.next_at = Some(Instant::now() + pause);
        // An obstacle is harmless while enough days remain, because the owner may create them on a schedule.
        let mut report = PartitionReport { fails_at: supply.fails_at(), shortage: None };
        if supply.is_short() {
            let overlap =
                || Diagnosis::new("another partition covers part of it", "create a partition for the rest of that day");
            let Diagnosis { reason, remedy } = obstacle.unwrap_or_else(overlap);
            report.shortage = Some(Diagnosis::new(format!("{}: {reason}", supply.consequence(&facts)), remedy));
        }
        status.report_partitions(&table.own.name, Some(report));
        Ok(())
    }
}

async fn watch(session: &SqlSession, table: &TableFacts) -> Fallible<PartitionReport> {
    let supply = PartitionSupply::read(session, table).await?;
    let shortage = supply.foreign_shortage(table);
    // The alert would always fire for such a table.
    if shortage.is_none() && supply.has_short_periods() {
        return Ok(PartitionReport { fails_at: None, shortage });
    }
    Ok(PartitionReport { fails_at: supply.fails_at(), shortage })
}

/// Creates the missing partitions, or returns what prevents that.
async fn create(session: &SqlSession, table: &TableFacts) -> Fallible<Option<Diagnosis>> {
    if days::access(session, table, DayFunction::Create, None).await? == PartitionAccess::Denied {
        return Ok(Some(Diagnosis::new("the relay's role may not create partitions", days::remedy())));
    }
    match days::create_ahead(session, table).await {
        Ok(created) => {
            if !created.is_empty() {
                tracing::info!("created partitions for the coming days: {}", created.join(", "));
            }
            Ok(None)
        }
        Err(error) if error.is_lock_timeout() => {
            Ok(Some(Diagnosis::new(error.text(), "end the transaction that has locked the table")))
        }
        Err(error) => Ok(Some(Diagnosis::new(
            error.text(),
            "correct this error as the owner of the table, and the relay tries again",
        ))),
    }
}
