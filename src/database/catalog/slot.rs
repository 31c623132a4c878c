//! Inspects, creates, advances and drops a replication slot.
//!
//! The slot's state is read from `pg_replication_slots` and never inferred from an error, because SQLSTATE 55000 can
//! mean either an invalidated slot or a slot of another database.

use std::fmt;
use std::time::Duration;

use serde::Deserialize;

use crate::failure::{Failure, FailureKind};
use crate::names::quote_ident;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;
use crate::units::{Lsn, human_estimate};

/// The first Postgres version that synchronizes failover slots to standby servers.
pub const FAILOVER_SLOTS: u32 = 170_000;

/// A row of `pg_replication_slots` with related statistics. Fields that a version lacks are false or `None`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct SlotFacts {
    #[serde(rename = "slot_name")]
    pub name: String,
    /// `None` for a physical slot.
    pub plugin: Option<String>,
    pub database: Option<String>,
    pub active: bool,
    pub restart_lsn: Option<Lsn>,
    /// The position from which it streams. `None` for a physical slot, or while the slot is being created.
    pub confirmed_flush_lsn: Option<Lsn>,
    pub wal_status: Option<WalStatus>,
    /// The bytes of WAL that can be written before the slot may be invalidated. `None` if there is no limit or the slot
    /// is lost.
    pub safe_wal_size: Option<i64>,
    /// Whether the slot is synchronized to standby servers (Postgres 17 and later).
    pub failover: bool,
    #[serde(flatten)]
    pub flags: SlotFlags,
    #[serde(flatten)]
    pub health: SlotWarningSigns,
    /// The end of the server's WAL when this was read.
    pub current_lsn: Option<Lsn>,
    pub holder: Option<SlotHolder>,
    /// The bytes that decoding has spilled to disk because transactions exceeded its memory.
    pub spill_bytes: Option<i64>,
    /// Whether this database has sharded outboxes, so that this slot may belong to a shard.
    pub has_shards_table: bool,
}

/// The options with which a slot was created.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct SlotFlags {
    pub temporary: bool,
    pub two_phase: bool,
    /// Whether it is a standby server's copy of a slot on the primary (Postgres 17 and later).
    pub synced: bool,
}

/// Signs that a slot is invalidated or neglected.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct SlotWarningSigns {
    /// Whether it conflicted with a standby server's recovery (Postgres 16 and later).
    pub conflicting: Option<bool>,
    /// `wal_removed`, `rows_removed` or `wal_level_insufficient` from Postgres 17 on, and `idle_timeout` from 18 on.
    pub invalidation_reason: Option<String>,
    /// The time since it was last held (Postgres 17 and later).
    pub inactive_seconds: Option<f64>,
    /// The age of its `catalog_xmin` in transactions. Vacuum cannot remove catalog rows that were deleted since then.
    pub catalog_xmin_age: Option<i64>,
}

/// The availability of the WAL that a slot needs, from `pg_replication_slots.wal_status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WalStatus {
    /// The WAL is within `max_wal_size`.
    Reserved,
    /// The WAL exceeds `max_wal_size`, and is retained for the slot.
    Extended,
    /// The WAL exceeds the limit, and the next checkpoint may remove it.
    Unreserved,
    /// The WAL was removed, so the slot can never be read again.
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

/// The session that reads the slot. Fields that the role may not see are `None`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct SlotHolder {
    pub pid: i32,
    pub user: Option<String>,
    pub application: Option<String>,
    pub address: Option<String>,
    /// When it connected. This is a timestamp rather than an age, so that a state that names the holder does not keep
    /// changing.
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
    /// Returns the bytes of WAL that the server retains for the slot.
    pub fn retained_bytes(&self) -> Option<u64> {
        Some(self.current_lsn?.bytes_since(self.restart_lsn?))
    }

    /// Returns the bytes of WAL beyond the slot's confirmed position.
    pub fn lag_bytes(&self) -> Option<u64> {
        Some(self.current_lsn?.bytes_since(self.confirmed_flush_lsn?))
    }

    /// Returns the invalidation reason, in Postgres' terms, if the slot can never be read again.
    pub fn lost(&self) -> Option<&str> {
        match (&self.health.invalidation_reason, self.wal_status, self.health.conflicting) {
            (Some(reason), _, _) => Some(reason),
            // Postgres 16 marks every invalidated slot as conflicting, but clears `restart_lsn` if its WAL was removed.
            (None, _, Some(true)) if self.restart_lsn.is_some() => Some("rows_removed"),
            (None, Some(WalStatus::Lost), _) => Some("wal_removed"),
            _ => None,
        }
    }

    /// Describes the session that holds the slot, if there is one.
    pub fn describe_holder(&self) -> Option<String> {
        self.holder.as_ref().map(SlotHolder::to_string).or_else(|| self.active.then(|| "an unknown session".to_owned()))
    }
}

/// Explains an invalidation reason, and how to prevent it.
pub fn invalidation_advice(reason: &str) -> &'static str {
    match reason {
        "wal_removed" => {
            "it fell further behind than max_slot_wal_keep_size allows; raise that limit, or alert on \
             walpost_slot_safe_wal_bytes"
        }
        "idle_timeout" => {
            "it was idle for longer than idle_replication_slot_timeout; raise that setting above your longest \
             maintenance window"
        }
        "rows_removed" => {
            "recovery on a standby server removed catalog rows that it needed; set hot_standby_feedback = on there"
        }
        "wal_level_insufficient" => "wal_level was below logical on the primary; set wal_level = logical and restart",
        _ => "see the Postgres log at the time of the invalidation",
    }
}

/// The reasons why an operation on a slot failed.
#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(
        "slot {slot} could not be created within {} s, because it is waiting for these open transactions: {}; end \
         them, or try again",
        within.as_secs(), blockers.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    )]
    Blocked { slot: String, within: Duration, blockers: Vec<OpenTransaction> },
}

impl SlotError {
    /// Returns the SQLSTATE if Postgres reported the failure.
    pub fn sqlstate(&self) -> Option<&str> {
        if let SlotError::Query(error) = self { error.sqlstate() } else { None }
    }
}

/// An open or prepared transaction that has a transaction id.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct OpenTransaction {
    /// `None` for a prepared transaction, which no session holds.
    pub pid: Option<i32>,
    pub user: Option<String>,
    pub application: Option<String>,
    pub database: Option<String>,
    pub state: Option<String>,
    pub seconds: Option<f64>,
    /// The name of a prepared transaction.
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

/// Reads the slot. Returns `None` if the cluster has no slot of that name.
pub async fn facts(client: &Client, name: &str) -> Result<Option<SlotFacts>, QueryError> {
    query::read(client, "the replication slot").recurring().json(statement!(slot, slot), &[&name]).await
}

/// Returns up to `limit` open transactions from the whole cluster, with the oldest first.
pub async fn open_transactions(client: &Client, limit: i64) -> Result<Vec<OpenTransaction>, QueryError> {
    let rows = query::read(client, "the open transactions").all(statement!(slot, open_transactions), &[&limit]).await?;
    Ok(rows.into_iter().map(|query::Json(transaction)| transaction).collect())
}

/// Returns the statement that creates a slot. `name` must be a valid slot name (`a-z`, `0-9`, `_`).
pub fn creation(version: u32, name: &str) -> String {
    let file = if version >= FAILOVER_SLOTS {
        include_str!("../../../sql/012_slot_failover.sql")
    } else {
        include_str!("../../../sql/011_slot.sql")
    };
    crate::sql::fill(file, &[("walpost", name)])
}

/// Creates the slot and returns its start position. Postgres first waits for all open transactions. If that takes
/// longer than `within`, [`SlotError::Blocked`] lists them, and no partial slot is left behind.
///
/// This opens its own transaction to set the timeout. The client must therefore not be in a transaction.
pub async fn create(client: &Client, version: u32, name: &str, within: Duration) -> Result<Lsn, SlotError> {
    let slot = format!("slot {name}");
    let create = query::to(client, "create", &slot);
    // If the client disconnects, the server must not continue and create a slot without a checkpoint. Some platforms
    // lack this setting.
    let _ = create.batch("SET client_connection_check_interval = '2s'").await;
    let millis = within.as_millis().clamp(1, i32::MAX as u128);
    let transaction =
        create.begin(&format!("SET LOCAL lock_timeout = 0; SET LOCAL statement_timeout = {millis}")).await?;
    let lsn = match create.one(&creation(version, name).replace("SELECT lsn", "SELECT lsn::text"), &[]).await {
        // 57014 is `query_canceled`.
        Err(error) if error.sqlstate() == Some("57014") => {
            std::mem::drop(transaction);
            return Err(blocked(client, name, within).await);
        }
        created => created?,
    };
    create.commit(transaction).await?;
    Ok(lsn)
}

/// Builds the error for a slot that could not be created in time.
pub async fn blocked(client: &Client, name: &str, within: Duration) -> SlotError {
    match open_transactions(client, 5).await {
        Ok(blockers) => SlotError::Blocked { slot: name.to_owned(), within, blockers },
        Err(error) => error.into(),
    }
}

/// Drops the slot. Postgres refuses with SQLSTATE 55006 if a session holds it.
pub async fn drop(client: &Client, name: &str) -> Result<(), QueryError> {
    query::to(client, "drop", &format!("slot {name}")).execute(statement!(slot, drop), &[&name]).await.map(|_| ())
}

/// Advances an idle slot, so that it does not send transactions that were committed before `lsn`.
pub async fn advance(client: &Client, name: &str, lsn: Lsn) -> Result<(), QueryError> {
    query::to(client, "advance", &format!("slot {name}"))
        .execute(statement!(slot, advance), &[&name, &lsn.to_string()])
        .await
        .map(|_| ())
}

/// Returns the slots other than `name` that are known to be streaming from `publication`.
pub async fn readers_of_publication(client: &Client, name: &str, publication: &str) -> Result<Vec<String>, QueryError> {
    query::read(client, "the replication slots")
        .all(statement!(slot, readers_of_publication), &[&name, &publication])
        .await
}

/// Counts the rows that the slot has yet to send. Returns `None` if that fails or takes more than a few seconds.
pub async fn waiting_rows(client: &Client, name: &str, publication: &str) -> Option<i64> {
    let limit = "SET LOCAL statement_timeout = '5s'";
    let statement = &fill(statement!(slot, waiting_rows), &[("reports_oid", statement!(update_trigger, oid))]);
    query::read(client, name).one_with(limit, statement, &[&name, &quote_ident(publication)]).await.ok()
}

impl From<SlotError> for Failure {
    fn from(error: SlotError) -> Failure {
        Failure::caused_by(FailureKind::of_sqlstate(error.sqlstate()), error)
    }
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
    fn a_lost_slot_is_detected_on_every_version() {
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
    fn the_slot_holder_is_described_with_the_visible_fields() {
        let mut in_use = slot("");
        assert_eq!(in_use.describe_holder(), None);
        in_use.active = true;
        in_use.holder = Some(SlotHolder { pid: 7, ..SlotHolder::default() });
        assert_eq!(in_use.describe_holder().as_deref(), Some("pid 7"));
        in_use.holder = Some(SlotHolder {
            pid: 7,
            user: None,
            application: Some("walpost".into()),
            address: Some("10.0.0.1".into()),
            since: Some("2026-01-02 03:04:05 UTC".into()),
            wait_event: None,
        });
        assert_eq!(
            in_use.describe_holder().as_deref(),
            Some("pid 7 (walpost) from 10.0.0.1, connected since 2026-01-02 03:04:05 UTC")
        );
    }

    #[test]
    fn failover_is_enabled_if_the_version_supports_it() {
        assert_eq!(
            creation(160_000, "relay_1"),
            "SELECT lsn FROM pg_create_logical_replication_slot('relay_1', 'pgoutput', false, false);"
        );
        assert!(creation(170_000, "relay_1").contains("false, false, true)"));
    }
}
