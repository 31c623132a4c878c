//! Turns and empties an outbox that is a ring of partitions. See `sql/001_outbox_table_ring.sql`.
//!
//! A sequence holds the *position*, which selects the *current* partition for new rows. Nothing here may lock that
//! partition against writes, lock the outbox against inserts, or create or drop anything.

use std::time::Duration;

use serde::Deserialize;

use crate::database::catalog::TableFacts;
use crate::database::catalog::setup_plan::ring::POSITIONS;
use crate::database::rows::creation_time;
use crate::database::rows::scans::BY_INDEX;
use crate::database::state::interval::integer_id;
use crate::diagnosis::ErrorChainText as _;
use crate::features::cleanup::cleaner::Cleaner;
use crate::features::cleanup::partitions::{self, Observer, Obstacle};
use crate::features::evidence::HorizonEvidence;
use crate::message::outbox::Mapping;
use crate::names::quote_ident;
use crate::postgres::Client;
use crate::postgres::query::{self, Params, QueryError};
use crate::sql::fill;

mod emptying;
mod stall;
pub(crate) mod job;

/// The ring turns this often within the age of pruning. Of the other two partitions, one is being filled, and the other
/// is a reserve.
const TURNS_PER_AGE: u32 = 6;
/// Other queries on the outbox queue behind a request for a lock. Inserts do not.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '100ms'";
const INSUFFICIENT_PRIVILEGE: &str = "42501";
const UNDEFINED_COLUMN: &str = "42703";
const DEADLOCK_DETECTED: &str = "40P01";

/// A ring as it was read, with the changes that this value has made since.
#[derive(Debug, Deserialize)]
pub(crate) struct Ring {
    #[serde(skip)]
    pub table: String,
    sequence: u32,
    /// The name of the partition key.
    key: String,
    /// `None` if the role may not read the sequence.
    position: Option<i64>,
    pub partitions: Vec<RingPartition>,
    /// If there is one, the ring still turns, but no partition is emptied.
    #[serde(skip)]
    pub observer: Option<Observer>,
}

/// One partition of a [`Ring`].
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct RingPartition {
    oid: u32,
    pub name: String,
    /// The bounds of the partition, which are `None` for `MINVALUE` and `MAXVALUE`.
    from: Option<i64>,
    to: Option<i64>,
    #[serde(skip)]
    contents: Contents,
}

/// What the ends of a partition's index show.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Contents {
    /// Another transaction has locked the partition against readers.
    #[default]
    Unknown,
    Empty,
    /// The ages of the rows with the lowest and the highest id. The rows in between can have any age.
    Rows {
        first_age: Duration,
        last_age: Duration,
    },
}

impl RingPartition {
    fn receives(&self, position: i64) -> bool {
        self.from.is_none_or(|from| from <= position) && self.to.is_none_or(|to| position < to)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.contents == Contents::Empty
    }

    fn began_before(&self, age: Duration) -> bool {
        matches!(self.contents, Contents::Rows { first_age, .. } if first_age >= age)
    }

    fn ended_before(&self, age: Duration) -> bool {
        matches!(self.contents, Contents::Rows { last_age, .. } if last_age >= age)
    }

    fn condition(&self, key: &str) -> String {
        let key = quote_ident(key);
        let from = self.from.map_or("true".to_owned(), |from| format!("{key} >= {from}"));
        let to = self.to.map_or("true".to_owned(), |to| format!("{key} < {to}"));
        format!("{from} AND {to}")
    }
}

/// Returns the time for which a partition receives rows, if rows are pruned at this age.
pub(crate) fn period(age: Duration) -> Duration {
    age / TURNS_PER_AGE
}

/// Returns the age at which single rows are deleted. Even without an observer, a few rows that must stay could otherwise
/// pin every partition, and end all pruning.
pub(crate) fn age_of_single_rows(age: Duration, observer: Option<&Observer>) -> Duration {
    if observer.is_some() { age } else { age.saturating_mul(2) }
}

impl Ring {
    /// Returns `None` if the table is not a ring. This reads a hundred rows at both ends of each partition.
    pub(crate) async fn read(
        client: &Client,
        table: &TableFacts,
        mapping: &Mapping,
        slot: &str,
    ) -> Result<Option<Ring>, QueryError> {
        let name = table.sql();
        let read = query::read(client, &name);
        let oid = format!("{}::oid", table.oid);
        let find_sequence = fill(statement!(ring, find_sequence), &[("outbox_oid", &oid)]);
        let describe = fill(statement!(ring, describe), &[("outbox_oid", &oid), ("find_sequence", &find_sequence)]);
        let Some(mut ring) = read.json::<Option<Ring>>(&describe, &[]).await? else { return Ok(None) };
        ring.partitions.retain(|partition| (0..POSITIONS).any(|position| partition.receives(position)));
        ring.partitions.sort_by_key(|partition| partition.from);
        let created_at = creation_time::latest(table, mapping).unwrap_or_else(|| "NULL::timestamptz".to_owned());
        let id = integer_id(table, mapping).unwrap_or_else(|| created_at.clone());
        let settings = format!("{BY_INDEX}; {LOCK_TIMEOUT}");
        for partition in &mut ring.partitions {
            let words = [
                ("outbox_messages", &*name),
                ("row_id", &id),
                ("row_created_at", &created_at),
                ("in_partition", &partition.condition(&ring.key)),
            ];
            let age = |seconds: Option<f64>| Duration::try_from_secs_f64(seconds.unwrap_or(0.0)).unwrap_or_default();
            partition.contents = match read.one_with(&settings, &fill(statement!(ring, contents), &words), &[]).await {
                // The partition began while a clock was ahead, and would otherwise stay current until that time.
                Ok((true, None, last @ Some(_))) => Contents::Rows { first_age: Duration::MAX, last_age: age(last) },
                Ok((true, first, last)) => Contents::Rows { first_age: age(first), last_age: age(last) },
                Ok((false, ..)) => Contents::Empty,
                Err(error) if error.is_lock_timeout() => Contents::Unknown,
                Err(error) => return Err(error),
            };
        }
        ring.observer = partitions::observer(client, table, slot).await?;
        ring.table = name;
        Ok(Some(ring))
    }

    fn at(&self, position: i64) -> Option<&RingPartition> {
        self.partitions.iter().find(|partition| partition.receives(position))
    }

    /// Returns `None` if the position is unknown, or if its partition has been removed.
    pub(crate) fn current(&self) -> Option<&RingPartition> {
        self.at(self.position?)
    }

    /// Returns the partitions to empty: those that are not current, and whose highest id has reached the age.
    pub(crate) fn old(&self, age: Duration) -> Vec<RingPartition> {
        if self.observer.is_some() {
            return Vec::new();
        }
        let Some(position) = self.position else { return Vec::new() };
        let closed = self.partitions.iter().filter(|partition| !partition.receives(position));
        closed.filter(|partition| partition.ended_before(age)).cloned().collect()
    }

    fn is_due_to_turn(&self, age: Duration) -> bool {
        self.current().is_none_or(|current| current.began_before(period(age)))
    }

    /// Returns the next position whose partition is empty.
    fn next_empty(&self) -> Option<(i64, &RingPartition)> {
        let position = self.position?;
        let later = (1..POSITIONS).map(|step| (position + step) % POSITIONS);
        later.filter_map(|next| Some((next, self.at(next)?))).find(|(_, partition)| partition.is_empty())
    }

    /// Returns the partition to which [`Ring::turn`] would turn.
    pub(crate) fn next(&self, age: Duration) -> Option<&RingPartition> {
        if !self.is_due_to_turn(age) {
            return None;
        }
        self.next_empty().map(|(_, partition)| partition)
    }

    /// Turns the ring if that is due and possible, and returns the new partition's name. This needs no evidence.
    pub(crate) async fn turn(&mut self, client: &Client, age: Duration) -> Result<Option<String>, QueryError> {
        if !self.is_due_to_turn(age) {
            return Ok(None);
        }
        let Some((next, partition)) = self.next_empty() else { return Ok(None) };
        let name = partition.name.clone();
        let params: Params<'_> = &[&self.sequence, &self.position, &next, &partition.oid];
        match query::to(client, "turn", &self.table).first::<i64>(statement!(ring, turn), params).await {
            Ok(Some(position)) => {
                self.position = Some(position);
                Ok(Some(name))
            }
            Ok(None) => {
                self.position = Some(self.read_position(client).await?);
                Ok(None)
            }
            Err(error) if error.is_lock_timeout() || error.sqlstate() == Some(INSUFFICIENT_PRIVILEGE) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn read_position(&self, client: &Client) -> Result<i64, QueryError> {
        query::read(client, &self.table).one(statement!(ring, position), &[&self.sequence]).await
    }

    /// Returns what [`Ring::empty`] would find, without its locks.
    pub(crate) async fn preview(
        client: &Client,
        cleaner: &Cleaner,
        evidence: &HorizonEvidence,
        partition: &RingPartition,
    ) -> Result<Option<Obstacle>, QueryError> {
        partitions::obstacle(client, cleaner, evidence, partition.oid, &cleaner.is_due()).await.or_else(as_obstacle)
    }

    /// Makes one attempt to empty one of the [`Ring::old`] partitions, and returns why it is kept.
    pub(crate) async fn empty(
        &mut self,
        client: &Client,
        cleaner: &Cleaner,
        evidence: &HorizonEvidence,
        partition: &RingPartition,
    ) -> Result<Option<Obstacle>, QueryError> {
        let obstacle = self.truncate(client, cleaner, evidence, partition).await.or_else(as_obstacle)?;
        if obstacle.is_none()
            && let Some(emptied) = self.partitions.iter_mut().find(|it| it.oid == partition.oid)
        {
            emptied.contents = Contents::Empty;
        }
        Ok(obstacle)
    }

    /// Returns whether `role`, or else the session's role, may turn and empty the ring.
    pub(crate) async fn is_permitted(&self, client: &Client, role: Option<&str>) -> Result<bool, QueryError> {
        let oids = Vec::from_iter(self.partitions.iter().map(|partition| partition.oid));
        let params: Params<'_> = &[&role, &self.sequence, &oids];
        query::read(client, "the table's privileges").one(statement!(ring, is_permitted), params).await
    }

    /// Returns a role that may insert but cannot read the position, and the name of the sequence.
    pub(crate) async fn writer_without_position(
        &self,
        client: &Client,
        table: &TableFacts,
    ) -> Result<Option<(String, String)>, QueryError> {
        let params: Params<'_> = &[&table.oid, &self.sequence];
        query::read(client, "the table's privileges").first(statement!(ring, writer_without_position), params).await
    }
}

/// Keeps the partition if Postgres has refused a statement, so that the ring still turns and old rows are still deleted.
fn as_obstacle(error: QueryError) -> Result<Option<Obstacle>, QueryError> {
    if error.is_lock_timeout() {
        return Ok(Some(Obstacle::Locked));
    }
    match error.sqlstate() {
        // The connection has failed, or the table must be inspected again.
        None | Some(UNDEFINED_COLUMN) => Err(error),
        Some(INSUFFICIENT_PRIVILEGE) => Ok(Some(Obstacle::Denied)),
        Some(DEADLOCK_DETECTED) => Ok(Some(Obstacle::Locked)),
        Some(_) => Ok(Some(Obstacle::Refused(error.server_message().map_or_else(|| error.text(), str::to_owned)))),
    }
}
