//! Watches how long the partitions of an outbox last, if it is partitioned by time. walpost creates none of them.

use std::time::{Duration, UNIX_EPOCH};

use tokio::time::Instant;

use crate::config::{Outbox, Table};
use crate::database::catalog::daily_tables::{self, DailyTable};
use crate::database::catalog::{RelationKind, TableFacts};
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::features::cleanup::schedule::is_pause_over;
use crate::features::evidence::outbox;
use crate::postgres::query::{self, QueryError};
use crate::postgres::{Client, SqlSession};
use crate::status::{PartitionReport, ProcessStatus};
use crate::units::utc;

const DAY_SECONDS: i64 = 86_400;
/// walpost warns if the partitions last for fewer days than this, or for fewer of their own shorter periods.
const PERIODS_NEEDED: i64 = 3;
const CHECK_EVERY: Duration = Duration::from_secs(60);
const CHECK_SHORTAGE_EVERY: Duration = Duration::from_secs(10);

/// How long the partitions of a table without a default partition accept new rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionSupply {
    /// The Unix time from which inserts fail.
    ends_at: i64,
    /// The server's Unix time.
    now: i64,
    /// The seconds that a partition covers, up to a day.
    period: i64,
}

impl PartitionSupply {
    /// Returns `None` if the table has a default partition. It must be partitioned by time.
    pub(crate) async fn read(client: &Client, oid: u32) -> Result<Option<PartitionSupply>, QueryError> {
        let (ends_at, now, has_default, period): (i64, i64, bool, i64) =
            query::read(client, "the partitions").one(statement!(partitions, supply), &[&oid]).await?;
        Ok(if has_default { None } else { Some(PartitionSupply { ends_at, now, period }) })
    }

    pub(crate) fn shortage(self, table: &str) -> Option<Diagnosis> {
        if self.ends_at - self.now >= PERIODS_NEEDED * self.period {
            return None;
        }
        let remedy = "run the job that creates its partitions. If an earlier release of walpost has created them, run \
                      `walpost setup` as the owner of the table";
        Some(Diagnosis::new(self.consequence(table), remedy))
    }

    /// Says what happens to the application, and when, unless more partitions are created.
    fn consequence(self, table: &str) -> String {
        let end = utc(UNIX_EPOCH + Duration::from_secs(self.ends_at.unsigned_abs()));
        if self.ends_at <= self.now {
            format!("inserts into {table} fail now, because it has no partition for the day that began at {end}")
        } else {
            format!("inserts into {table} will fail from {end} on, because it has no partition for that day")
        }
    }
}

pub(crate) async fn is_by_time(client: &Client, table: &TableFacts) -> Result<bool, QueryError> {
    if table.kind != RelationKind::Partitioned {
        return Ok(false);
    }
    query::read(client, &table.sql()).one(statement!(partitions, is_by_time), &[&table.oid]).await
}

/// Explains why a relay must not replace that of an earlier release yet: nothing would create the table's partitions.
pub(crate) async fn lacking_default(client: &Client, table: &DailyTable) -> Result<Option<Diagnosis>, QueryError> {
    let Some(supply) = PartitionSupply::read(client, table.oid).await? else { return Ok(None) };
    Ok(Some(Diagnosis::new(
        format!("walpost no longer creates daily partitions, so {}", supply.consequence(&table.name.to_string())),
        "run `walpost setup` as the owner of the table, with the relay's settings, which adds a default partition",
    )))
}

/// Returns [`lacking_default`] for the first such table of the outbox.
pub(crate) async fn any_lacking_default(client: &Client, outbox: &Outbox) -> Result<Option<Diagnosis>, QueryError> {
    match daily_tables::of_outbox(client, outbox).await?.iter().find(|table| !table.has_default) {
        Some(table) => lacking_default(client, table).await,
        None => Ok(None),
    }
}

/// Reports the supply of one table in the status.
#[derive(Default)]
pub(crate) struct SupplyWatch {
    next_at: Option<Instant>,
}

impl SupplyWatch {
    /// Looks at the partitions if that is due.
    pub(crate) async fn run(&mut self, session: &SqlSession, table: &Table, status: &ProcessStatus) -> Fallible {
        if !is_pause_over(self.next_at, Instant::now()) {
            return Ok(());
        }
        let facts = outbox::find_table(session, table).await?;
        let mut report = None;
        let mut pause = CHECK_EVERY;
        if is_by_time(session, &facts).await?
            && let Some(supply) = PartitionSupply::read(session, facts.oid).await?
        {
            let shortage = supply.shortage(&facts.sql());
            if shortage.is_some() {
                pause = CHECK_SHORTAGE_EVERY;
            }
            // With shorter periods than a day, a sufficient supply would fire the alert too.
            if shortage.is_some() || supply.period >= DAY_SECONDS {
                report = Some(PartitionReport { fails_at: supply.ends_at, shortage });
            }
        }
        status.report_partitions(&table.own.name, report);
        self.next_at = Some(Instant::now() + pause);
        Ok(())
    }
}
