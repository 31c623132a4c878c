//! Stores the gap of one table among several, which is a set of rows that must still be read from that table.
//!
//! A gap is a parked message in the queue of the whole table, so the table's later rows wait behind it. The table's
//! interval is suspended meanwhile, so cleanup has no evidence for the unread rows. Earlier releases obey both, and
//! cannot publish the message.

use serde::{Deserialize, Serialize};

use crate::config::Settings;
use crate::database::catalog::TableFacts;
pub(crate) use crate::database::encoding::parked::CLOSED_GAP as CLOSED;
pub(crate) use crate::database::encoding::parked::OPEN_GAP as OPEN;
use crate::database::encoding::parked::gap_row;
use crate::database::state::interval::{self, SuspendedInterval};
use crate::database::state::table_list::{RowRange, some_of};
use crate::diagnosis::Diagnosis;
use crate::parking::queues::OrderingScope;
use crate::postgres::query::{self, Json, Params};
use crate::postgres::{Client, QueryError};
use crate::units::Lsn;

const WHAT: &str = "walpost.parked_messages";

/// The stored form of the rows of a gap.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StoredRange {
    Since(LostSlot),
    /// These rows may be older than an entry that a user has added to the publication.
    Existing(RowRange),
}

/// The horizon and the epoch of the checkpoint, and the table's entry in `walpost.last_rows`, when the slot was lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LostSlot {
    pub horizon: u64,
    pub epoch: i64,
    pub last_row: serde_json::Value,
    /// An SQL literal for the time after which the table's due rows may lack their entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage_start: Option<String>,
}

/// The stored description of a gap.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct GapDetails {
    pub table_oid: u32,
    pub table_name: String,
    rows: StoredRange,
    pub interval: Option<SuspendedInterval>,
    /// The reason and the remedy of the last failure to read the rows.
    obstacle: Option<(String, String)>,
    /// The schema and the name of a [stranger](super::stranger_tables).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stranger: Option<(String, String)>,
}

impl GapDetails {
    pub(crate) fn range(&self) -> RowRange {
        match &self.rows {
            StoredRange::Since(lost) => RowRange::AtRisk(lost.horizon),
            StoredRange::Existing(range) => *range,
        }
    }

    pub(crate) fn lost_slot(&self) -> Option<&LostSlot> {
        if let StoredRange::Since(lost) = &self.rows { Some(lost) } else { None }
    }

    fn to_json(&self) -> String {
        gap_row(&serde_json::json!(self))
    }

    fn error(&self) -> String {
        let why = self.obstacle.as_ref().map(|(reason, remedy)| format!(": {}", Diagnosis::new(reason, remedy)));
        format!("earlier rows of {} must be read from the table first{}", self.table_name, why.unwrap_or_default())
    }
}

/// An open gap.
#[derive(Clone, Debug)]
pub struct Gap {
    pub id: i64,
    pub system_identifier: String,
    /// The stream has all of the table's rows that commit at or after this position.
    pub ends_at: Lsn,
    pub(crate) details: GapDetails,
}

pub async fn list(client: &Client, slot: &str) -> Result<Vec<Gap>, QueryError> {
    let gap = |(id, system_identifier, Lsn(position), Json(details))| Gap {
        id,
        system_identifier,
        ends_at: Lsn(position + 1),
        details,
    };
    Ok(query::read(client, WHAT)
        .all_with(crate::parking::messages::BY_INDEX, statement!(gaps, list), &[&slot])
        .await?
        .into_iter()
        .map(gap)
        .collect())
}

/// Opens a gap for the existing rows of an added table. This is part of the client's transaction, which must commit
/// before the checkpoint passes `ends_at`.
pub(crate) async fn open(
    client: &Client,
    settings: &Settings,
    table: &TableFacts,
    range: RowRange,
    ends_at: Lsn,
) -> Result<(), QueryError> {
    insert(client, settings, table, StoredRange::Existing(range), ends_at, None).await
}

/// Does the same for the rows that a lost slot has missed.
pub(crate) async fn open_after_loss(
    client: &Client,
    settings: &Settings,
    table: &TableFacts,
    lost: LostSlot,
    ends_at: Lsn,
    obstacle: Diagnosis,
) -> Result<(), QueryError> {
    insert(client, settings, table, StoredRange::Since(lost), ends_at, Some(obstacle)).await
}

async fn insert(
    client: &Client,
    settings: &Settings,
    table: &TableFacts,
    rows: StoredRange,
    ends_at: Lsn,
    obstacle: Option<Diagnosis>,
) -> Result<(), QueryError> {
    let details = GapDetails {
        table_oid: table.oid,
        table_name: some_of(&[table.sql()]),
        rows,
        interval: interval::suspend(client, settings.postgres.outbox_name(), table.oid).await?,
        obstacle: obstacle.map(|why| (why.reason, why.remedy)),
        stranger: None,
    };
    let OrderingScope { topic, key } = OrderingScope::table(details.table_oid);
    let position = Lsn(ends_at.0.saturating_sub(1));
    let params: Params<'_> =
        &[&settings.postgres.slot, &position, &&*topic, &&*key, &details.to_json(), &details.error()];
    query::write(client, WHAT).execute(statement!(gaps, open), params).await.map(drop)
}

impl Gap {
    /// Stores why the rows could not be read.
    pub async fn explain(&self, client: &Client, why: Diagnosis) -> Result<(), QueryError> {
        let details = GapDetails { obstacle: Some((why.reason, why.remedy)), ..self.details.clone() };
        let params: Params<'_> = &[&self.id, &details.to_json(), &details.error()];
        query::write(client, WHAT).execute(statement!(gaps, explain), params).await.map(drop)
    }

    /// Releases the queue, in the transaction that has parked the rows. Returns false if the gap is no longer open.
    pub async fn close(&self, client: &Client) -> Result<bool, QueryError> {
        Ok(query::write(client, WHAT).execute(statement!(gaps, close), &[&self.id]).await? > 0)
    }
}

/// Describes the gaps whose rows could not be read.
pub(crate) fn problem(gaps: &[Gap]) -> Option<Diagnosis> {
    let blocked = gaps.iter().map(|gap| &gap.details).filter(|gap| gap.obstacle.is_some());
    let tables = some_of(&Vec::from_iter(blocked.clone().map(|gap| gap.table_name.clone())));
    let (reason, remedy) = blocked.clone().next()?.obstacle.as_ref()?;
    Some(Diagnosis::new(
        format!("the rows of {tables} are waiting for a recovery, while the other tables continue: {reason}"),
        remedy,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::encoding::released;
    use crate::parking::queues::ParkedRow;

    #[test]
    fn a_released_gap_is_read_and_written_unchanged_and_is_no_record() {
        for stored in released::values("gap") {
            let details = GapDetails::deserialize(&stored.json()["gap"]).unwrap();
            assert_eq!(details.to_json(), stored.text);
            assert_eq!(ParkedRow::parse(stored.text.to_owned()), None);
        }
    }
}
