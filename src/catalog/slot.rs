//! The replication slot: what state it is in, who holds it, creating and dropping it.
//!
//! The state is read from `pg_replication_slots`, never guessed from an error: 55000 is an invalidated slot, but also a
//! slot of another database.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;

use super::TableFacts;
use crate::names::quote_ident;
use crate::postgres::{Client, QueryError, query};
use crate::units::{Lsn, human_estimate};

/// The first version that copies marked slots to standbys.
pub const FAILOVER_SLOTS: u32 = 170_000;

/// A row of `pg_replication_slots`, with what belongs to it. Fields that a version does not have are false or None.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct SlotFacts {
    #[serde(rename = "slot_name")]
    pub name: String,
    /// None: a physical slot.
    pub plugin: Option<String>,
    pub database: Option<String>,
    pub active: bool,
    pub restart_lsn: Option<Lsn>,
    /// From where it sends. None while it is being created, and for a physical one.
    pub confirmed_flush_lsn: Option<Lsn>,
    pub wal_status: Option<WalStatus>,
    /// Bytes of WAL that may still be written before it is in danger; None: no bound, or it is lost.
    pub safe_wal_size: Option<i64>,
    /// 17+: copied to standbys.
    pub failover: bool,
    #[serde(flatten)]
    pub flags: SlotFlags,
    #[serde(flatten)]
    pub health: SlotHealth,
    /// The end of the server's WAL when this was read.
    pub current_lsn: Option<Lsn>,
    pub holder: Option<SlotHolder>,
    /// Bytes that decoding has written to disk because transactions were larger than its memory.
    pub spill_bytes: Option<i64>,
    /// There are divided outboxes in this database; this slot may be that of a shard.
    pub divisions: bool,
}

/// How a slot was created.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct SlotFlags {
    pub temporary: bool,
    pub two_phase: bool,
    /// 17+: it is a standby's copy of a slot of the primary.
    pub synced: bool,
}

/// Signs that a slot is invalidated or neglected.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct SlotHealth {
    /// 16+: it was in the way of a standby's recovery.
    pub conflicting: Option<bool>,
    /// 17+: `wal_removed`, `rows_removed`, `wal_level_insufficient`, `idle_timeout` (18+).
    pub invalidation_reason: Option<String>,
    /// 17+: since when nobody holds it.
    pub inactive_seconds: Option<f64>,
    /// How many transactions ago its `catalog_xmin` was: vacuum cannot clean the catalogs behind it.
    pub catalog_xmin_age: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WalStatus {
    /// Within `max_wal_size`.
    Reserved,
    /// Above `max_wal_size`, held for the slot.
    Extended,
    /// Above the cap: the next checkpoint may remove it.
    Unreserved,
    /// Gone: the slot can never be read again.
    Lost,
}

impl WalStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            WalStatus::Reserved => "reserved",
            WalStatus::Extended => "extended",
            WalStatus::Unreserved => "unreserved",
            WalStatus::Lost => "lost",
        }
    }
}

/// The session that reads the slot. What a role may not see of it is None.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct SlotHolder {
    pub pid: i32,
    pub user: Option<String>,
    pub application: Option<String>,
    pub address: Option<String>,
    /// When it connected. A moment and not an age: a state that names its holder must hold still.
    pub since: Option<String>,
    pub wait_event: Option<String>,
}

impl fmt::Display for SlotHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pid {}", self.pid)?;
        if let Some(application) = self.application.as_deref().filter(|name| !name.is_empty()) {
            write!(f, " ({application})")?;
        }
        if let Some(address) = &self.address {
            write!(f, " from {address}")?;
        }
        match &self.since {
            Some(since) => write!(f, ", connected since {since}"),
            None => Ok(()),
        }
    }
}

impl SlotFacts {
    /// Bytes of WAL that the server keeps because of it.
    pub fn retained_bytes(&self) -> Option<u64> {
        Some(self.current_lsn?.bytes_since(self.restart_lsn?))
    }

    /// Bytes of WAL that it has not confirmed.
    pub fn lag_bytes(&self) -> Option<u64> {
        Some(self.current_lsn?.bytes_since(self.confirmed_flush_lsn?))
    }

    /// Whether it can never be read again, and why in the server's word.
    pub fn lost(&self) -> Option<&str> {
        match (&self.health.invalidation_reason, self.wal_status, self.health.conflicting) {
            (Some(reason), _, _) => Some(reason),
            // 16 calls every slot that it has invalidated conflicting, and takes this from the one whose WAL is gone.
            (None, _, Some(true)) if self.restart_lsn.is_some() => Some("rows_removed"),
            (None, Some(WalStatus::Lost), _) => Some("wal_removed"),
            _ => None,
        }
    }

    /// Who holds it, in words; None while nobody does.
    pub fn held_by(&self) -> Option<String> {
        self.holder.as_ref().map(SlotHolder::to_string).or_else(|| self.active.then(|| "an unknown session".to_owned()))
    }
}

/// The setting or action that matches the server's reason for invalidating a slot.
pub fn invalidation_advice(reason: &str) -> &'static str {
    match reason {
        "wal_removed" => {
            "it fell further behind than max_slot_wal_keep_size allows; raise the cap, or alarm on \
            walpost_slot_safe_wal_bytes"
        }
        "idle_timeout" => {
            "nobody read it for longer than idle_replication_slot_timeout; raise that above your longest maintenance \
            window"
        }
        "rows_removed" => {
            "a standby's recovery removed catalog rows that it needed; set hot_standby_feedback = on there"
        }
        "wal_level_insufficient" => "wal_level was below logical on the primary; set wal_level = logical and restart",
        _ => "see the server's log for the moment at which it was invalidated",
    }
}

/// Something about the slot could not be done.
#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(
        "slot {slot} could not be created within {} s, because it waits for transactions that are open: {}; end them, or \
        try again",
        within.as_secs(), blockers.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    )]
    Blocked { slot: String, within: Duration, blockers: Vec<OpenTransaction> },
}

impl SlotError {
    /// Postgres' code for the failure, where it answered.
    pub fn sqlstate(&self) -> Option<&str> {
        if let SlotError::Query(error) = self { error.sqlstate() } else { None }
    }
}

/// A transaction with an id that is still open, or prepared.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct OpenTransaction {
    /// None: it is prepared, and no session holds it.
    pub pid: Option<i32>,
    pub user: Option<String>,
    pub application: Option<String>,
    pub database: Option<String>,
    pub state: Option<String>,
    pub seconds: Option<f64>,
    /// The name of a prepared one.
    pub prepared: Option<String>,
}

impl fmt::Display for OpenTransaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.prepared, self.pid) {
            (Some(name), _) => write!(f, "prepared transaction {name:?}")?,
            (None, Some(pid)) => write!(f, "pid {pid}")?,
            (None, None) => f.write_str("a session")?,
        }
        if let Some(application) = self.application.as_deref().filter(|name| !name.is_empty()) {
            write!(f, " ({application})")?;
        }
        if let Some(user) = &self.user {
            write!(f, " of {user}")?;
        }
        if let Some(database) = &self.database {
            write!(f, " in database {database}")?;
        }
        match self.seconds {
            Some(seconds) => write!(f, ", open for {}", human_estimate(seconds)),
            None => Ok(()),
        }
    }
}

/// Reads the slot; None: there is none of that name in the whole cluster.
pub async fn facts(client: &Client, name: &str) -> Result<Option<SlotFacts>, QueryError> {
    query::read(client, "the replication slot").json(statement!(slot, slot), &[&name]).await
}

/// Transactions that are open anywhere in the cluster, oldest first, at most `limit`.
pub async fn open_transactions(client: &Client, limit: i64) -> Result<Vec<OpenTransaction>, QueryError> {
    let rows = query::read(client, "the open transactions").all(statement!(slot, open_transactions), &[&limit]).await?;
    Ok(rows.into_iter().map(|query::Json(transaction)| transaction).collect())
}

/// The statement that makes a slot of this name; the name is one that Postgres allows (`a-z`, `0-9`, `_`).
pub fn creation(version: u32, name: &str) -> String {
    let file = if version >= FAILOVER_SLOTS {
        include_str!("../../sql/012_slot_failover.sql")
    } else {
        include_str!("../../sql/011_slot.sql")
    };
    crate::sql::fill(file, &[("walpost", name)])
}

/// Creates the slot and says from where it streams. The server waits for every transaction that is open at that moment:
/// at most `within`, then [`SlotError::Blocked`] names them, and no half-made slot is left behind.
///
/// It runs in a transaction of its own, to bound the wait in the server: the client must not be in one, and must not be
/// used any more if this is dropped before it ends.
pub async fn create(client: &Client, version: u32, name: &str, within: Duration) -> Result<Lsn, SlotError> {
    let slot = format!("slot {name}");
    let create = query::to(client, "create", &slot);
    // If we stop waiting, the server must not go on to create a slot that has no checkpoint. Not every platform has this setting.
    let _ = create.batch("SET client_connection_check_interval = '2s'").await;
    let millis = within.as_millis().clamp(1, i32::MAX as u128);
    create.batch(&format!("BEGIN; SET LOCAL lock_timeout = 0; SET LOCAL statement_timeout = {millis}")).await?;
    let created = create.one(&creation(version, name).replace("SELECT lsn", "SELECT lsn::text"), &[]).await;
    let ended = create.batch(if created.is_ok() { "COMMIT" } else { "ROLLBACK" }).await;
    match (created, ended) {
        (Ok(lsn), Ok(())) => Ok(lsn),
        // query_canceled
        (Err(error), Ok(())) if error.sqlstate() == Some("57014") => Err(blocked(client, name, within).await),
        (Err(error), _) | (_, Err(error)) => Err(error.into()),
    }
}

/// Why a slot could not be created within that time.
pub async fn blocked(client: &Client, name: &str, within: Duration) -> SlotError {
    match open_transactions(client, 5).await {
        Ok(blockers) => SlotError::Blocked { slot: name.to_owned(), within, blockers },
        Err(error) => error.into(),
    }
}

/// Drops the slot. One that a session holds is refused by the server (55006).
pub async fn drop(client: &Client, name: &str) -> Result<(), QueryError> {
    query::to(client, "drop", &format!("slot {name}")).execute(statement!(slot, drop), &[&name]).await.map(|_| ())
}

/// Moves a free slot forward, so that it does not send what committed before `lsn`.
pub async fn advance(client: &Client, name: &str, lsn: Lsn) -> Result<(), QueryError> {
    query::to(client, "advance", &format!("slot {name}"))
        .execute(statement!(slot, advance), &[&name, &lsn.to_string()])
        .await
        .map(|_| ())
}

/// The publications that have a row filter for `table`: the name, the filter, and whether the slot's reader is seen to use it.
pub async fn row_filters(
    client: &Client,
    name: &str,
    table: &TableFacts,
) -> Result<Vec<(String, String, bool)>, QueryError> {
    query::read(client, "the row filters")
        .all(statement!(slot, row_filters), &[&name, &table.schema, &table.name])
        .await
}

/// How many rows the slot has to send; None: that could not be counted within a few seconds.
pub async fn waiting_rows(client: &Client, name: &str, publication: &str) -> Option<i64> {
    let (limit, statement) = ("SET LOCAL statement_timeout = '5s'", statement!(slot, waiting_rows));
    query::read(client, name).one_with(limit, statement, &[&name, &quote_ident(publication)]).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(more: &str) -> SlotFacts {
        let text = format!(
            r#"{{"slot_name":"walpost","plugin":"pgoutput","database":"app","active":false,"active_pid":null,
                "restart_lsn":"0/100","confirmed_flush_lsn":"0/180","wal_status":"reserved",
                "safe_wal_size":null{more}}}"#
        );
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn distances_are_taken_from_the_end_of_the_wal() {
        let slot = slot(r#","current_lsn":"0/200""#);
        assert_eq!((slot.retained_bytes(), slot.lag_bytes()), (Some(0x100), Some(0x80)));
    }

    #[test]
    fn every_version_says_in_its_own_way_that_a_slot_is_lost() {
        assert_eq!(slot("").lost(), None);
        assert_eq!(slot(r#","conflicting":false"#).lost(), None);
        assert_eq!(slot(r#","conflicting":true"#).lost(), Some("rows_removed"));
        assert_eq!(slot(r#","invalidation_reason":"idle_timeout""#).lost(), Some("idle_timeout"));
        let mut lost = slot(r#","conflicting":true"#);
        lost.wal_status = Some(WalStatus::Lost);
        assert_eq!(lost.lost(), Some("rows_removed"));
        lost.restart_lsn = None;
        assert_eq!(lost.lost(), Some("wal_removed"));
        let mut lost = slot("");
        lost.wal_status = Some(WalStatus::Lost);
        assert_eq!(lost.lost(), Some("wal_removed"));
        lost.wal_status = Some(WalStatus::Unreserved);
        assert_eq!(lost.lost(), None);
    }

    #[test]
    fn the_holder_is_named_as_far_as_it_may_be_seen() {
        let mut held = slot("");
        assert_eq!(held.held_by(), None);
        held.active = true;
        held.holder = Some(SlotHolder { pid: 7, ..SlotHolder::default() });
        assert_eq!(held.held_by().as_deref(), Some("pid 7"));
        held.holder = Some(SlotHolder {
            pid: 7,
            user: None,
            application: Some("walpost".into()),
            address: Some("10.0.0.1".into()),
            since: Some("2026-01-02 03:04:05 UTC".into()),
            wait_event: None,
        });
        assert_eq!(
            held.held_by().as_deref(),
            Some("pid 7 (walpost) from 10.0.0.1, connected since 2026-01-02 03:04:05 UTC")
        );
    }

    #[test]
    fn a_slot_is_copied_to_standbys_where_the_version_can() {
        assert_eq!(
            creation(160_000, "relay_1"),
            "SELECT lsn FROM pg_create_logical_replication_slot('relay_1', 'pgoutput', false, false);"
        );
        assert!(creation(170_000, "relay_1").contains("false, false, true)"));
    }
}
