//! The checkpoint: one row of `walpost.checkpoint` for each slot, kept outside the slot, so that a slot which was lost,
//! moved or recreated is noticed. *Record first, confirm second*: an LSN goes to Postgres only after
//! [`CheckpointWriter::record`] has committed it.
//!
//! The checkpoint is only as durable as its commit: a session that writes it must not run with `synchronous_commit = off`.

use crate::catalog::DatabaseIdentity;
pub use crate::catalog::checkpoint::{Checkpoint, CheckpointState, SCHEMA_VERSION, read, schema_version};
use crate::catalog::fingerprint::{self, NewerThanSlot};
use crate::postgres::query::{self, FromRow, Params, ParsedText};
use crate::postgres::{Client, QueryError, SqlError};
use crate::units::Lsn;

/// What a new epoch begins with.
#[derive(Clone, Copy, Debug)]
pub struct NewCheckpoint<'a> {
    pub slot: &'a str,
    pub relay: &'a str,
    pub identity: &'a DatabaseIdentity,
    pub table_oid: u32,
    /// None: keep what the checkpoint knows.
    pub kafka_cluster_id: Option<&'a str>,
    /// As it was when the publication was checked.
    pub fingerprint: &'a str,
    pub state: CheckpointState,
    pub replaces: ReplacedCheckpoint,
}

/// Which checkpoint a new one may take the place of. Any other was begun since one looked, perhaps by an earlier attempt of our
/// own whose answer was lost: to begin once more would take back what was recorded in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplacedCheckpoint {
    Any,
    Epoch(i64),
    /// There must be none.
    Nothing,
}

impl ReplacedCheckpoint {
    pub fn seen(record: Option<&Checkpoint>) -> ReplacedCheckpoint {
        record.map_or(ReplacedCheckpoint::Nothing, |record| ReplacedCheckpoint::Epoch(record.epoch))
    }

    /// Whether a checkpoint of this epoch, or none, may be replaced.
    pub fn allows(self, epoch: Option<i64>) -> bool {
        match self {
            ReplacedCheckpoint::Any => true,
            ReplacedCheckpoint::Epoch(seen) => epoch.is_none_or(|epoch| epoch == seen),
            ReplacedCheckpoint::Nothing => epoch.is_none(),
        }
    }
}

/// Where a new epoch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// max(the previous one + 1, Unix seconds by the server's clock).
    pub epoch: i64,
    /// The slot's own `confirmed_flush_lsn`.
    pub confirmed_lsn: Lsn,
    pub horizon: Option<u64>,
}

/// Begins an epoch where the slot stands now, with or without a checkpoint before it: at the first use of a slot, after the
/// history of LSNs has changed, or when the operator has accepted a gap. Whatever position the checkpoint held is given up; but a
/// record that is being recovered is [`QueryError::NoSlot`].
pub async fn begin(client: &Client, new: NewCheckpoint<'_>) -> Result<EpochStart, QueryError> {
    let timeline = i64::from(new.identity.timeline.unwrap_or(0));
    let state = new.state.as_str();
    // No epoch is negative.
    let replaces = match new.replaces {
        ReplacedCheckpoint::Any => None,
        ReplacedCheckpoint::Epoch(epoch) => Some(epoch),
        ReplacedCheckpoint::Nothing => Some(-1),
    };
    let NewCheckpoint { slot, relay, table_oid, kafka_cluster_id: cluster, fingerprint, .. } = new;
    let DatabaseIdentity { system_identifier: system, database_oid, .. } = new.identity;
    let params: Params<'_> =
        &[&slot, &relay, system, &timeline, database_oid, &table_oid, &cluster, &fingerprint, &state, &replaces];
    let begun = query::checkpoint(client, "write").first(statement!(checkpoint, begin), params).await?;
    begun.ok_or_else(|| QueryError::NoSlot { slot: slot.to_owned() })
}

impl FromRow for EpochStart {
    fn from_row(row: &tokio_postgres::Row) -> Result<EpochStart, SqlError> {
        let (epoch, confirmed_lsn, horizon): (_, _, Option<ParsedText<u64>>) = FromRow::from_row(row)?;
        Ok(EpochStart { epoch, confirmed_lsn, horizon: horizon.map(|horizon| horizon.0) })
    }
}

/// The result of writing a position to the checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointOutcome {
    /// It is committed and may be confirmed.
    Done,
    /// The publication or the table is not what it was when the epoch began: rows may be missing from the stream, so
    /// nothing may be confirmed.
    FingerprintChanged { recorded: String, now: String },
    /// The checkpoint is already further: another relay confirms on this slot. Nothing was changed.
    Behind { recorded: Lsn },
    /// The checkpoint belongs to another epoch, or a command is recovering it. This session is over.
    Superseded { epoch: i64, state: String },
    /// There is no checkpoint any more: `walpost teardown` ran, or somebody deleted it.
    Gone,
}

/// Writes the checkpoint of one session of streaming: the statement is composed once.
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
    /// `schema` and `table` are the catalog's names, as found when the session began; `version` is the server's; `holder`
    /// is this relay's name, which no other one has.
    pub fn new(
        version: u32,
        publication: &str,
        (schema, table): (&str, &str),
        slot: &str,
        epoch: i64,
        holder: &str,
    ) -> CheckpointWriter {
        let statement = |text: &str| text.replace("{fingerprint}", &fingerprint::expression(version));
        CheckpointWriter {
            statement: statement(statement!(checkpoint, record)),
            look: statement(statement!(checkpoint, look)),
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

    /// Commits `confirmed`, in one statement that also looks whether the publication is still the recorded one. Call it
    /// only with an LSN that has been received: what the statement sees is then newer than that LSN. Within the epoch
    /// the checkpoint never goes back; a lower LSN is [`CheckpointOutcome::Behind`].
    pub async fn record(&self, client: &Client, confirmed: Lsn) -> Result<CheckpointOutcome, QueryError> {
        let CheckpointWriter { publication, schema, table, slot, epoch, .. } = self;
        self.run(client, &self.statement, &[publication, schema, table, slot, epoch, &confirmed]).await
    }

    async fn run(&self, client: &Client, statement: &str, params: Params<'_>) -> Result<CheckpointOutcome, QueryError> {
        let row: Option<(String, _, _, _, _, _)> = query::checkpoint(client, "write").first(statement, params).await?;
        Ok(match row {
            Some((_, true, ..)) => CheckpointOutcome::Done,
            Some((now, _, Some::<String>(recorded), Some(epoch), Some::<String>(state), Some(position))) => {
                if self.epoch != epoch || state == CheckpointState::Recovering.as_str() {
                    CheckpointOutcome::Superseded { epoch, state }
                } else if recorded != now {
                    CheckpointOutcome::FingerprintChanged { recorded, now }
                } else {
                    CheckpointOutcome::Behind { recorded: position }
                }
            }
            _ => CheckpointOutcome::Gone,
        })
    }

    /// Whether a position could be recorded now ([`CheckpointOutcome::Done`]); changes nothing.
    pub async fn look(&self, client: &Client) -> Result<CheckpointOutcome, QueryError> {
        self.run(client, &self.look, &[&self.publication, &self.schema, &self.table, &self.slot, &self.epoch]).await
    }

    /// Says in the checkpoint that its holder streams now. False: the checkpoint is gone, superseded, or being recovered, or its fingerprint is not
    /// the one that was `seen`.
    pub async fn sign_on(&self, client: &Client, seen: Option<&str>) -> Result<bool, QueryError> {
        execute(client, statement!(checkpoint, sign_on), &[&self.slot, &self.epoch, &self.holder, &seen]).await
    }

    /// Says in the checkpoint that this session ended with nothing under way. Only after the last request to Kafka has been
    /// answered: the next holder does not wait then. False: as above, or another holder has signed on since.
    pub async fn sign_off(&self, client: &Client) -> Result<bool, QueryError> {
        execute(client, statement!(checkpoint, sign_off), &[&self.slot, &self.epoch, &self.holder]).await
    }
}

/// Stores the Kafka cluster of the first run. False: one is stored already.
pub async fn set_kafka_cluster(client: &Client, slot: &str, cluster_id: &str) -> Result<bool, QueryError> {
    execute(client, statement!(checkpoint, kafka_cluster), &[&slot, &cluster_id]).await
}

/// Notes that what is published was seen to differ from `recorded`, so that it counts as changed also after that is undone.
pub async fn mark_changed(client: &Client, slot: &str, recorded: &str) -> Result<bool, QueryError> {
    execute(client, statement!(checkpoint, changed), &[&slot, &recorded, &""]).await
}

/// Notes that the slot is older than its publication, so that the operator decides, and `recover` can publish what it cannot send.
pub async fn mark_older(client: &Client, slot: &str, recorded: &str) -> Result<bool, QueryError> {
    execute(client, statement!(checkpoint, changed), &[&slot, &recorded, &NewerThanSlot::Publication.suffix()]).await
}

/// Lets a slot that no relay has streamed from begin at `lsn`. Returns false if one has streamed from it.
pub async fn skip_to(client: &Client, slot: &str, lsn: Lsn) -> Result<bool, QueryError> {
    Ok(query::checkpoint(client, "write").execute(statement!(checkpoint, skip_to), &[&slot, &lsn.to_string()]).await?
        > 0)
}

/// Gives the checkpoint to this relay; its Kafka cluster will be the one that the next run meets.
pub async fn adopt(client: &Client, slot: &str, relay: &str) -> Result<bool, QueryError> {
    execute(client, statement!(checkpoint, adopt), &[&slot, &relay]).await
}

/// Deletes the checkpoint: the relay is torn down. False: there was none.
pub async fn end(client: &Client, slot: &str) -> Result<bool, QueryError> {
    execute(client, statement!(checkpoint, end), &[&slot]).await
}

/// The other slots whose checkpoints speak of this publication: their relays read it too.
pub async fn sharing(client: &Client, slot: &str, publication_oid: u32) -> Result<Vec<String>, QueryError> {
    query::checkpoint(client, "read").all(statement!(checkpoint, sharing), &[&slot, &publication_oid]).await
}

/// Ensures that what this session commits survives a crash of the server, where the role or the database has
/// switched that off (`synchronous_commit = off`): a checkpoint that a crash takes back looks like a gap.
pub async fn make_durable(client: &Client) -> Result<(), QueryError> {
    query::to(client, "set", "synchronous_commit").batch(statement!(checkpoint, durable)).await
}

pub(crate) async fn execute(client: &Client, statement: &str, params: Params<'_>) -> Result<bool, QueryError> {
    Ok(query::checkpoint(client, "write").execute(statement, params).await? > 0)
}
