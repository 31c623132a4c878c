//! Generates the load for `walpost bench`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, TryStreamExt as _};
use tokio::time::{Instant, interval_at};

use super::BenchArgs;
use crate::failure::Fallible;
use crate::names::quote_ident;
use crate::postgres::{Connector, query};
use crate::sql::fill;
use crate::units::Lsn;

/// The number of backlog rows per statement. It is limited so that the progress bar moves and signals are handled.
const ROWS_AT_ONCE: u32 = 20_000;
/// The size of the JSON that surrounds the text of a payload.
const FRAME_BYTES: u32 = 40;

/// Inserts rows into the temporary table.
pub(crate) struct LoadGenerator<'a> {
    pub connector: &'a Connector,
    pub table: &'a str,
    pub args: BenchArgs,
}

/// The number of rows that the steady load wrote, and the time that it took.
pub(crate) struct LoadTotals {
    pub rows: u64,
    pub took: Duration,
}

impl LoadGenerator<'_> {
    fn text_bytes(&self) -> i32 {
        self.args.payload_bytes.saturating_sub(FRAME_BYTES).max(1).cast_signed()
    }

    /// Writes rows as fast as possible. Returns the bytes of WAL that this produced.
    pub(crate) async fn backlog(&self, progress: impl Fn(u64)) -> Fallible<u64> {
        let BenchArgs { rows, rows_per_commit, keys, .. } = self.args;
        let session = self.connector.sql("walpost bench").await?;
        // This reads the insert position, because the commits of the backlog do not flush the WAL.
        let end_of_wal = || query::read(&session, "the end of the WAL").one::<Lsn>(statement!(bench, log), &[]);
        let before = end_of_wal().await?;
        // Each statement must end at a transaction boundary.
        let at_once = ROWS_AT_ONCE.next_multiple_of(rows_per_commit);
        for first in (1..=rows).step_by(at_once as usize) {
            let last = rows.min(first + at_once - 1);
            let words: [(_, &str); 6] = [
                ("outbox_messages", &quote_ident(self.table)),
                ("first_row", &first.to_string()),
                ("last_row", &last.to_string()),
                ("rows_per_commit", &rows_per_commit.to_string()),
                ("key_count", &keys.to_string()),
                ("text_bytes", &self.text_bytes().to_string()),
            ];
            query::write(&session, "the temporary table").batch(&fill(statement!(bench, backlog), &words)).await?;
            progress(last.into());
        }
        Ok(end_of_wal().await?.bytes_since(before))
    }

    /// Commits single rows at `--rate` for `time`. A writer that falls behind catches up as fast as it can.
    pub(crate) async fn steady(&self, time: Duration) -> Fallible<LoadTotals> {
        let writers = self.args.writers.min(self.args.rate);
        let statement = &fill(statement!(bench, row), &[("outbox_messages", &quote_ident(self.table))]);
        let mut sessions = Vec::new();
        for _ in 0..writers {
            sessions.push(self.connector.sql("walpost bench").await?);
        }
        let started = Instant::now();
        let rows = &AtomicU64::new(0);
        let keys = i64::from(self.args.keys);
        let every = Duration::from_secs(1) * writers / self.args.rate;
        let tasks = (0..).zip(sessions).map(|(index, session)| async move {
            let failed = |error| query::write(&session, "the temporary table").failed(error);
            let insert = session.prepare(statement).await.map_err(failed)?;
            // The writers start at different times to avoid bursts.
            let mut pace = interval_at(started + every * index / writers, every);
            while started.elapsed() < time {
                pace.tick().await;
                let number = rows.fetch_add(1, Ordering::Relaxed).cast_signed();
                session.execute(&insert, &[&number, &keys, &self.text_bytes()]).await.map_err(failed)?;
            }
            Fallible::Ok(())
        });
        tasks.collect::<FuturesUnordered<_>>().try_collect::<()>().await?;
        Ok(LoadTotals { rows: rows.load(Ordering::Relaxed), took: started.elapsed() })
    }
}
