//! `walpost.take_overs` records which connectors `walpost take-over` replaces, and up to where each table has been
//! published by them or by that command.
//!
//! A release that ignores this table publishes duplicates, because the checkpoint never moves past a row that is
//! unpublished. Every position in the record precedes the record's own commit, so it stays valid after a failover.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::database::catalog::slot;
use crate::database::encoding;
use crate::diagnosis::Diagnosis;
use crate::postgres::{Client, QueryError, query};
use crate::units::Lsn;

const WHAT: &str = "walpost.take_overs";

/// The progress of all takeovers of one outbox. The default value stands for an outbox that has replaced no connector.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TakeOver {
    /// The cluster to which the positions belong.
    pub system_identifier: String,
    /// The position from which walpost's slot has every row of `tables`.
    pub start: Lsn,
    pub tables: BTreeSet<u32>,
    /// The connectors, by the names of their slots.
    pub connectors: BTreeMap<String, ReplacedConnector>,
    /// What was published from copies of the connectors' slots, by table OID.
    pub published: BTreeMap<u32, PublishedRange>,
}

/// A connector that has been named in a takeover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplacedConnector {
    /// The final position of its slot, or `None` until the takeover has finished.
    pub stopped_at: Option<Lsn>,
    /// The tables whose rows it has certainly published up to that position.
    pub tables: BTreeSet<u32>,
    /// The publications that it was seen to read.
    pub publications: Vec<String>,
}

/// The rows of a table that committed from `from` up to `to` are in Kafka or parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedRange {
    pub from: Lsn,
    pub to: Lsn,
}

impl TakeOver {
    /// Returns the position before which the relay skips a table's rows.
    ///
    /// If walpost has published some rows itself, it continues directly after them even if a connector got further.
    /// Otherwise, an older row could remain the last record of its key.
    pub fn resumes_at(&self, table_oid: u32) -> Lsn {
        let publishers = self.connectors.values().filter(|connector| connector.tables.contains(&table_oid));
        let by_connectors = || publishers.map(|connector| connector.stopped_at.unwrap_or_default()).min();
        self.published.get(&table_oid).map(|range| range.to).or_else(by_connectors).unwrap_or_default()
    }

    /// Returns a diagnosis if a takeover has not finished, so that no relay may stream.
    pub fn unfinished(&self) -> Option<Diagnosis> {
        let slots = self.connectors.iter().filter(|(_, connector)| connector.stopped_at.is_none());
        let slots: Vec<&str> = slots.map(|(slot, _)| slot.as_str()).collect();
        (!slots.is_empty()).then(|| {
            Diagnosis::new(
                format!(
                    "the takeover of slot {} is running or was interrupted, and the connector may have events that \
                     are older than walpost's slot and still unpublished",
                    slots.join(", ")
                ),
                format!(
                    "wait for `walpost take-over {}` to finish, or run it again; `walpost setup --accept-gap` \
                     continues without those events",
                    slots.join(" ")
                ),
            )
        })
    }

    /// Checks the slot of each replaced connector. Slots that have been dropped are omitted, and the others have a
    /// diagnosis if they have been read since the takeover.
    pub async fn check_connectors(&self, client: &Client) -> Result<BTreeMap<String, Option<Diagnosis>>, QueryError> {
        let mut found = BTreeMap::new();
        for (name, connector) in &self.connectors {
            let Some(stopped_at) = connector.stopped_at else { continue };
            let Some(slot) = slot::facts(client, name).await? else { continue };
            let moved = slot.confirmed_flush_lsn.filter(|at| *at > stopped_at);
            let sign = slot.describe_holder().map(|holder| format!("is being read by {holder}"));
            let sign = sign.or(moved.map(|at| format!("has advanced from {stopped_at} to {at}")));
            let diagnosis = sign.map(|sign| {
                Diagnosis::new(
                    format!("the connector that walpost replaced has started again: its slot {name} {sign}"),
                    format!("delete the connector, and then run SELECT pg_drop_replication_slot('{name}')"),
                )
            });
            found.insert(name.clone(), diagnosis);
        }
        Ok(found)
    }

    pub async fn save(&self, client: &Client, outbox_name: &str) -> Result<(), QueryError> {
        let query = query::write(client, WHAT);
        let json = serde_json::to_string(self).map_err(|error| query.unreadable(error))?;
        query.execute(statement!(take_over, write), &[&outbox_name, &json]).await.map(drop)
    }
}

/// Reads the progress of an outbox. A record from another cluster, such as a restored dump, is ignored.
pub(crate) async fn read(client: &Client, outbox_name: &str, system_identifier: &str) -> Result<TakeOver, QueryError> {
    let stored = read_any(client, outbox_name).await?.filter(|stored| stored.system_identifier == system_identifier);
    Ok(stored.unwrap_or_else(|| TakeOver { system_identifier: system_identifier.to_owned(), ..TakeOver::default() }))
}

async fn read_any(client: &Client, outbox_name: &str) -> Result<Option<TakeOver>, QueryError> {
    if !encoding::is_set_up(client).await? {
        return Ok(None);
    }
    query::read(client, WHAT).json(statement!(take_over, read), &[&outbox_name]).await
}

/// Gives up the unfinished takeovers, and returns the names of their slots.
pub(crate) async fn abandon(client: &Client, outbox_name: &str) -> Result<Vec<String>, QueryError> {
    let Some(mut stored) = read_any(client, outbox_name).await? else { return Ok(Vec::new()) };
    let unfinished = stored.connectors.iter().filter(|(_, connector)| connector.stopped_at.is_none());
    let slots: Vec<String> = unfinished.map(|(slot, _)| slot.clone()).collect();
    if !slots.is_empty() {
        stored.connectors.retain(|_, connector| connector.stopped_at.is_some());
        stored.save(client, outbox_name).await?;
    }
    Ok(slots)
}

/// Removes the record during a teardown.
pub(crate) async fn forget(client: &Client, outbox_name: &str) -> Result<(), QueryError> {
    query::write(client, WHAT).execute(statement!(take_over, forget), &[&outbox_name]).await.map(drop)
}
