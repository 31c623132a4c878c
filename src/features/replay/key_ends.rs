//! Finds the rows that have been added to some keys since a replay selected their last rows.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::{Choice, KeyList, ReplayLayout, RowsToReplay, SelectedRow};
use crate::features::evidence::InspectedOutbox;
use crate::postgres::{Client, QueryError, query};
use crate::sql::fill;

/// The memory that a key takes apart from its texts.
const ENTRY_BYTES: usize = 128;

/// The last published row of each of some keys.
#[derive(Debug)]
pub struct KeyEnds {
    id_by_key: HashMap<String, String>,
    bytes: usize,
    layout: Arc<ReplayLayout>,
    /// The selection of these rows has seen the rows of all older transactions.
    horizon: u64,
}

impl KeyEnds {
    pub(super) fn new(layout: Arc<ReplayLayout>, horizon: u64) -> KeyEnds {
        KeyEnds { id_by_key: HashMap::new(), bytes: 0, layout, horizon }
    }

    pub(super) fn insert(&mut self, row: SelectedRow) {
        self.bytes += row.key.len() + row.id.len() + ENTRY_BYTES;
        self.id_by_key.insert(row.key, row.id);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn ids(&self) -> Vec<&str> {
        self.id_by_key.values().map(String::as_str).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.id_by_key.is_empty()
    }

    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.id_by_key.contains_key(key)
    }

    pub(crate) fn keys(&self) -> KeyList {
        let mut keys = KeyList::default();
        self.id_by_key.keys().for_each(|key| keys.add(key));
        keys
    }

    pub(crate) fn remove_keys_of(&mut self, other: &KeyEnds) {
        self.id_by_key.retain(|key, _| !other.has_key(key));
    }

    /// Selects the rows that now follow these rows.
    pub async fn successors(&self, client: &Client, outbox: &InspectedOutbox) -> Result<RowsToReplay, QueryError> {
        let choice = Choice { chosen: &self.layout.has_listed_id(), ids: &self.ids(), sent_at: Some(self.horizon) };
        let reach = self.layout.reach(client, outbox, &choice).await?;
        self.layout.select(client, outbox, &choice, reach).await
    }

    /// Returns the keys whose row no longer exists, and whose later rows are therefore unknown. Call it after
    /// [`KeyEnds::successors`].
    pub async fn vanished(&self, client: &Client, outbox: &InspectedOutbox) -> Result<KeyList, QueryError> {
        let (name, is_listed) = (outbox.table.sql(), self.layout.has_listed_id());
        let words = [("outbox_messages", &*name), ("row_id", &self.layout.row_id), ("has_listed_id", &is_listed)];
        let statement = fill(statement!(replay, vanished), &words);
        let ids = HashSet::<String>::from_iter(query::read(client, &name).all(&statement, &[&self.ids()]).await?);
        let mut keys = KeyList::default();
        self.id_by_key.iter().filter(|(_, id)| ids.contains(*id)).for_each(|(key, _)| keys.add(key));
        Ok(keys)
    }
}
