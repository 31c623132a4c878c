//! The slot, made where there is none, or where a person has accepted that it was lost.

use std::io::Write;
use std::time::Duration;

use tokio::time::timeout;

use super::gap::Accepted;
use super::{Found, SetupError};
use crate::catalog::slot::{self, SlotError};
use crate::config::Config;
use crate::postgres::{Client, Connector};
use crate::store::backlog::Backlog;
use crate::table::reader::TableReader;
use crate::units::Lsn;

/// How long the slot may wait for open transactions before `setup` gives up; progress is said meanwhile.
const SLOT_WITHIN: Duration = Duration::from_secs(600);
const FIRST_PROGRESS: Duration = Duration::from_secs(3);
const NEXT_PROGRESS: Duration = Duration::from_secs(15);

/// Makes the slot where none ever was, or where a person has accepted that it was lost. True: it was made or moved.
pub(super) async fn ensure_slot(
    client: &Client,
    watcher: Option<&Client>,
    found: &Found,
    config: &Config,
    accepted: Option<Accepted>,
    out: &mut (dyn Write + Send),
) -> Result<(bool, Option<Backlog>), SetupError> {
    let name = config.postgres.slot.as_str();
    let table = &config.postgres.table;
    let (lsn, backlog) = match (&found.slot, accepted) {
        (Some(slot), None | Some(Accepted::InPlace)) => {
            let at = slot.confirmed_flush_lsn.unwrap_or_default();
            let is_new = found.record.is_none() && found.forbidden.is_none();
            let whose = if is_new { "taken over as it is" } else { "is there" };
            writeln!(out, "slot {name}: {whose}; it streams from {at}")?;
            return Ok((false, None));
        }
        (Some(_), Some(Accepted::Anew)) => {
            slot::drop(client, name).await?;
            writeln!(out, "slot {name}: dropped, because it could not send what is missing")?;
            make_slot(client, watcher, found.server.version, config, out).await?
        }
        (None, _) => make_slot(client, watcher, found.server.version, config, out).await?,
    };
    writeln!(
        out,
        "slot {name}: made; it streams what commits from {lsn} on. Rows that are in {table} already are not published"
    )?;
    match found.server.slot_wal_limit_bytes() {
        None => writeln!(
            out,
            "note: while the relay or Kafka is down, the slot holds WAL back, and nothing bounds it \
            (max_slot_wal_keep_size = -1)"
        )?,
        Some(bytes) => writeln!(
            out,
            "note: while the relay or Kafka is down, the slot holds WAL back, and is given up when it is {} MiB \
            behind (max_slot_wal_keep_size)",
            bytes >> 20
        )?,
    }
    Ok((true, backlog))
}

/// Over a replication connection, where there can be one: only there it is told which rows had committed before the slot.
async fn create_slot(client: &Client, version: u32, config: &Config) -> Result<(Lsn, Option<Backlog>), SlotError> {
    let name = config.postgres.slot.as_str();
    let making = async {
        let connector = Connector::new(&config.postgres).ok()?;
        let mut reader = TableReader::connect(&connector, "walpost setup").await.ok()?;
        reader.begin().await.ok()?;
        let lsn = reader.create_slot(name).await.ok()?;
        let snapshot = reader.snapshot().await.ok();
        let _ = reader.end().await;
        Some((lsn, snapshot.map(Backlog::of)))
    };
    match timeout(SLOT_WITHIN, making).await {
        Ok(Some(made)) => Ok(made),
        // It also says why it fails.
        Ok(None) => Ok((slot::create(client, version, name, SLOT_WITHIN).await?, None)),
        Err(_) => Err(slot::blocked(client, name, SLOT_WITHIN).await),
    }
}

async fn make_slot(
    client: &Client,
    watcher: Option<&Client>,
    version: u32,
    config: &Config,
    out: &mut (dyn Write + Send),
) -> Result<(Lsn, Option<Backlog>), SetupError> {
    let name = config.postgres.slot.as_str();
    let mut making = std::pin::pin!(create_slot(client, version, config));
    let mut pause = FIRST_PROGRESS;
    loop {
        tokio::select! {
            made = &mut making => return Ok(made?),
            () = tokio::time::sleep(pause) => {
                pause = NEXT_PROGRESS;
                let open = match watcher {
                    Some(watcher) => slot::open_transactions(watcher, 3).await.unwrap_or_default(),
                    None => Vec::new(),
                };
                let open: Vec<String> = open.iter().map(ToString::to_string).collect();
                let whom = if open.is_empty() { String::new() } else { format!(": {}", open.join("; ")) };
                writeln!(out, "slot {name}: waiting for the transactions that are open to end{whom}")?;
                out.flush()?;
            }
        }
    }
}
