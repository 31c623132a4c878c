//! Writes the checkpoint, which is a row of `walpost.checkpoint` for each slot. Because it is stored outside the slot,
//! it reveals a slot that was lost, advanced or recreated. An LSN may be confirmed to Postgres only after
//! [`CheckpointWriter::record`] has committed it.
//!
//! The checkpoint is only as durable as its commit, so a session that writes it must not run with `synchronous_commit =
//! off`.

use crate::config::{AutoRecover, Settings, WaitUntilVisible};
use crate::database::catalog::DatabaseIdentity;
pub use crate::database::catalog::checkpoint::Checkpoint;
pub use crate::database::catalog::checkpoint::CheckpointHolder;
pub use crate::database::catalog::checkpoint::HoldingCommand;
pub use crate::database::catalog::checkpoint::LastHolderState;
pub use crate::database::catalog::checkpoint::SCHEMA_VERSION;
pub use crate::database::catalog::checkpoint::read;
pub use crate::database::catalog::checkpoint::schema_version;
use crate::database::catalog::fingerprint::{self, ObjectNewerThanSlot, StoredFingerprint};
use crate::postgres::query::{self, FromRow, Params, ParsedText};
use crate::postgres::{Client, QueryError, SqlError};
use crate::units::Lsn;

/// The maximum distance between two comparable transaction ids. It is half of the 32-bit range, less a margin for ids
/// that are assigned in the meantime.
pub(crate) const COMPARABLE: u64 = 2_000_000_000;

/// The contents of the checkpoint at the start of a new epoch.
#[derive(Clone, Copy, Debug)]
pub struct NewCheckpoint<'a> {
    pub slot: &'a str,
    pub relay: &'a str,
    pub identity: &'a DatabaseIdentity,
    pub table_oid: u32,
    /// `None` keeps the cluster id that the checkpoint already has.
    pub kafka_cluster_id: Option<&'a str>,
    /// The fingerprint at the time when the publication was checked.
    pub fingerprint: &'a str,
    pub state: LastHolderState,
    pub replaces: ReplaceableCheckpoint,
}

/// The checkpoint that a new one is allowed to replace. Any other checkpoint was written after the caller's inspection,
/// perhaps by an earlier attempt whose response was lost. Replacing it would discard its progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplaceableCheckpoint {
    Any,
    Epoch(i64),
    /// No checkpoint may exist.
    Nothing,
}

impl ReplaceableCheckpoint {
    pub fn only(checkpoint: Option<&Checkpoint>) -> ReplaceableCheckpoint {
        checkpoint.map_or(ReplaceableCheckpoint::Nothing, |checkpoint| ReplaceableCheckpoint::Epoch(checkpoint.epoch))
    }

    /// Returns whether the current checkpoint may be replaced. `epoch` is `None` if there is no checkpoint.
    pub fn allows(self, epoch: Option<i64>) -> bool {
        match self {
            ReplaceableCheckpoint::Any => true,
            ReplaceableCheckpoint::Epoch(seen) => epoch.is_none_or(|epoch| epoch == seen),
            ReplaceableCheckpoint::Nothing => epoch.is_none(),
        }
    }
}

/// The number and the start position of a new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewEpochValues {
    /// The greater of the previous epoch plus one and the server's Unix time in seconds.
    pub epoch: i64,
    pub confirmed_lsn: Lsn,
    pub horizon: Option<u64>,
}

/// Begins an epoch at the slot's current position, and discards any position that the checkpoint held. This happens
/// when a slot is first used, when the WAL history has changed, and when the operator has accepted a gap. Fails with
/// [`QueryError::NoSlot`] if the checkpoint is being recovered.
pub async fn begin(client: &Client, new: NewCheckpoint<'_>) -> Result<NewEpochValues, QueryError> {
    begin_at(client, new, Lsn::INVALID).await
}

/// Like [`begin`], but begins at `start`, the checkpoint's own position, if the slot is behind it.
pub async fn begin_at(client: &Client, new: NewCheckpoint<'_>, start: Lsn) -> Result<NewEpochValues, QueryError> {
    let timeline = i64::from(new.identity.timeline.unwrap_or(0));
    let state = new.state.as_str();
    // -1 matches no epoch.
    let replaces = match new.replaces {
        ReplaceableCheckpoint::Any => None,
        ReplaceableCheckpoint::Epoch(epoch) => Some(epoch),
        ReplaceableCheckpoint::Nothing => Some(-1),
    };
    let NewCheckpoint { slot, relay, table_oid, kafka_cluster_id: cluster, fingerprint, .. } = new;
    let DatabaseIdentity { system_identifier: system, database_oid, .. } = new.identity;
    let params: Params<'_> = &[
        &slot,
        &relay,
        system,
        &timeline,
        database_oid,
        &table_oid,
        &cluster,
        &fingerprint,
        &state,
        &replaces,
        &start,
    ];
    let begun = query::checkpoint(client, "write").first(statement!(checkpoint, begin), params).await?;
    begun.ok_or_else(|| QueryError::NoSlot { slot: slot.to_owned() })
}

impl FromRow for NewEpochValues {
    fn from_row(row: &tokio_postgres::Row) -> Result<NewEpochValues, SqlError> {
        let (epoch, confirmed_lsn, horizon): (_, _, Option<ParsedText<u64>>) = FromRow::from_row(row)?;
        Ok(NewEpochValues { epoch, confirmed_lsn, horizon: horizon.map(|horizon| horizon.0) })
    }
}

/// The result of writing a position to the checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointOutcome {
    /// The position is committed and may be confirmed.
    Done,
    /// The publication or the table has changed since the epoch began. Rows may be missing from the stream, so nothing
    /// may be confirmed.
    FingerprintChanged { recorded: StoredFingerprint, now: String },
    /// The checkpoint is already further ahead, because another relay confirms on this slot. Nothing was changed.
    Behind { recorded: Lsn },
    /// The checkpoint belongs to another epoch, or a command is recovering it. This session must end.
    Superseded { epoch: i64, state: String },
    /// The checkpoint no longer exists, because `walpost teardown` or a user has deleted it.
    Gone,
}

/// Writes the checkpoint for one replication session. It builds its statements once.
#[derive(Clone, Debug)]
pub struct CheckpointWriter {
    statement: String,
    look: String,
    publication: String,
    schema: String,
    table: String,
    slot: String,
    epoch: i64,
    holder: String,
}

impl CheckpointWriter {
    /// Creates a writer. `version` is the server's version, `schema` and `table` are the names in the catalog at the
    /// start of the session, and `holder` is the unique name of this process.
    pub fn new(
        version: u32,
        publication: &str,
        (schema, table): (&str, &str),
        slot: &str,
        epoch: i64,
        holder: &str,
    ) -> CheckpointWriter {
        CheckpointWriter {
            statement: record_statement(version),
            look: statement!(checkpoint, look).replace("{fingerprint}", &fingerprint::expression(version)),
            publication: publication.to_owned(),
            schema: schema.to_owned(),
            table: table.to_owned(),
            slot: slot.to_owned(),
            epoch,
            holder: holder.to_owned(),
        }
    }

    pub fn epoch(&self) -> i64 {
        self.epoch
    }

    /// Commits `confirmed`, in a statement that also verifies the fingerprint. The LSN must already have been received,
    /// so that the statement sees a newer state of the catalog. The checkpoint never moves back within an epoch, and a
    /// lower LSN results in [`CheckpointOutcome::Behind`].
    pub async fn record(&self, client: &Client, confirmed: Lsn) -> Result<CheckpointOutcome, QueryError> {
        let CheckpointWriter { publication, schema, table, slot, epoch, .. } = self;
        Ok(self.run(client, &self.statement, &[publication, schema, table, slot, epoch, &confirmed]).await?.0)
    }

    async fn run(
        &self,
        client: &Client,
        statement: &str,
        params: Params<'_>,
    ) -> Result<(CheckpointOutcome, String), QueryError> {
        let checkpoint = query::checkpoint(client, "write").recurring();
        let row: Option<(String, _, _, _, _, _)> = checkpoint.first(statement, params).await?;
        let fingerprint = row.as_ref().map(|(now, ..)| now.clone()).unwrap_or_default();
        let outcome = match row {
            Some((_, true, ..)) => CheckpointOutcome::Done,
            Some((now, _, Some::<String>(recorded), Some(epoch), Some::<String>(state), Some(position))) => {
                if self.epoch != epoch || state == LastHolderState::Recovering.as_str() {
                    CheckpointOutcome::Superseded { epoch, state }
                } else if recorded != now {
                    CheckpointOutcome::FingerprintChanged { recorded: recorded.into(), now }
                } else {
                    CheckpointOutcome::Behind { recorded: position }
                }
            }
            _ => CheckpointOutcome::Gone,
        };
        Ok((outcome, fingerprint))
    }

    /// Checks whether a position could be saved now, without changing anything. Also returns the current fingerprint.
    pub async fn look(&self, client: &Client) -> Result<(CheckpointOutcome, String), QueryError> {
        self.run(client, &self.look, &[&self.publication, &self.schema, &self.table, &self.slot, &self.epoch]).await
    }

    /// Records that this holder has started streaming. Returns false if the checkpoint is missing, superseded or being
    /// recovered, or if its fingerprint differs from `inspected`.
    pub async fn sign_on(&self, client: &Client, inspected: Option<&str>) -> Result<bool, QueryError> {
        execute(client, statement!(checkpoint, sign_on), &[&self.slot, &self.epoch, &self.holder, &inspected]).await
    }

    /// Records that this session has ended with nothing in flight, so that the next holder need not wait. Call it only
    /// after Kafka has answered the last request. Returns false if the checkpoint no longer belongs to this session.
    pub async fn sign_off(&self, client: &Client) -> Result<bool, QueryError> {
        execute(client, statement!(checkpoint, sign_off), &[&self.slot, &self.epoch, &self.holder]).await
    }
}

fn record_statement(version: u32) -> String {
    let statement = statement!(checkpoint, record).replace("{snapshots}", statement!(checkpoint, snapshots));
    statement.replace("{fingerprint}", &fingerprint::expression(version))
}

/// The rest of the snapshot whose `xmin` is the horizon. The rows of every transaction that it shows are settled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettledSnapshot {
    pub xmax: i64,
    /// These are only top-level transactions, without their savepoints.
    pub in_progress: Vec<i64>,
}

/// Returns the snapshot that belongs to this version of the checkpoint, if a relay has stored it.
pub async fn settled_snapshot(client: &Client, checkpoint: &Checkpoint) -> Result<Option<SettledSnapshot>, QueryError> {
    let horizon = checkpoint.horizon.map(u64::cast_signed);
    let params: Params<'_> = &[&checkpoint.slot_name, &checkpoint.epoch, &checkpoint.confirmed_lsn, &horizon];
    let found = query::checkpoint(client, "read").first(statement!(checkpoint, settled_snapshot), params).await?;
    Ok(found.map(|(xmax, in_progress)| SettledSnapshot { xmax, in_progress }))
}

/// Stores the Kafka cluster of the first run. Returns false if a cluster is already stored.
pub async fn set_kafka_cluster(client: &Client, slot: &str, cluster_id: &str) -> Result<bool, QueryError> {
    execute(client, statement!(checkpoint, kafka_cluster), &[&slot, &cluster_id]).await
}

/// Records that the fingerprint has differed from `recorded`, so that the change remains visible even if it is
/// reverted, or that an object is newer than the slot. The operator must then decide, and `recover` can publish the rows
/// that the slot cannot send. Returns false if a change was already recorded.
pub async fn mark_changed(
    client: &Client,
    slot: &str,
    recorded: &StoredFingerprint,
    newer_than_slot: Option<ObjectNewerThanSlot>,
) -> Result<bool, QueryError> {
    if recorded.has_changed() {
        return Ok(false);
    }
    let changed = recorded.changed(newer_than_slot);
    execute(client, statement!(checkpoint, changed), &[&slot, &&**recorded, &&*changed]).await
}

/// Sets the start of an unused slot to `lsn`. Returns false if a relay has already streamed from the slot.
pub async fn skip_to(client: &Client, slot: &str, lsn: Lsn) -> Result<bool, QueryError> {
    Ok(query::checkpoint(client, "write").execute(statement!(checkpoint, skip_to), &[&slot, &lsn.to_string()]).await?
        > 0)
}

/// Transfers the checkpoint to this relay, and clears its Kafka cluster so that the next run stores its own.
pub async fn adopt(client: &Client, slot: &str, relay: &str) -> Result<bool, QueryError> {
    super::hosts::forget(client, slot).await?;
    execute(client, statement!(checkpoint, adopt), &[&slot, &relay]).await
}

/// Deletes the checkpoint during a teardown. Returns false if there was none.
pub async fn end(client: &Client, slot: &str) -> Result<bool, QueryError> {
    execute(client, statement!(table_list, forget), &[&slot]).await?;
    execute(client, statement!(checkpoint, end), &[&slot]).await
}

/// Returns the other slots whose checkpoints refer to this publication.
pub async fn sharing(client: &Client, slot: &str, publication_oid: u32) -> Result<Vec<String>, QueryError> {
    query::checkpoint(client, "read").all(statement!(checkpoint, sharing), &[&slot, &publication_oid]).await
}

/// Makes this session's commits durable even if the role or the database sets `synchronous_commit = off`. A checkpoint
/// that was lost in a crash would look like a gap. Unless rows need not be visible, the commits also wait for the
/// synchronous standbys, because only that proves that they have the earlier transactions.
pub async fn make_durable(client: &Client, visibility: WaitUntilVisible) -> Result<(), QueryError> {
    let level = if visibility == WaitUntilVisible::Never { "local" } else { "on" };
    query::to(client, "set", "synchronous_commit").execute(statement!(checkpoint, durable), &[&level]).await.map(drop)
}

pub(crate) async fn execute(client: &Client, statement: &str, params: Params<'_>) -> Result<bool, QueryError> {
    Ok(query::checkpoint(client, "write").execute(statement, params).await? > 0)
}

/// Keeps relays from streaming until a recovery has read the tables, although the fingerprint matches. The recovery keeps
/// the slot, and a relay runs it by itself unless `auto_recover` forbids that.
pub(crate) async fn request_recovery(client: &Client, settings: &Settings, reason: &str) -> Result<(), QueryError> {
    let [relay, operator] = [HoldingCommand::Run, HoldingCommand::Recover].map(|command| command.holder().to_string());
    let holder = if settings.auto_recover == AutoRecover::Never { &operator } else { &relay };
    execute(client, statement!(checkpoint, request_recovery), &[&settings.postgres.slot, holder, &operator]).await?;
    tracing::warn!("{reason}, so a recovery must first publish the recent rows from the table");
    Ok(())
}
