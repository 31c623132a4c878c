//! A row that was parked as it is may have another topic and key once the settings have changed. It must stand in the queue of
//! these before newer rows are read, or they would pass it.

use tokio_postgres::Client;
use tokio_postgres::types::{ToSql, Type};

use super::{ParkedError, ParkedStore, WORK_BYTES, WORK_MESSAGES, get, in_table, query};
use crate::store::parking::OrderingScope;

impl ParkedStore {
    /// Puts the rows that were parked after the id `seen` into the queues that `unit` tells of their columns. `seen` moves on, so
    /// that what was cut off goes on from there.
    pub async fn place(
        &self,
        client: &Client,
        seen: &mut i64,
        mut unit: impl FnMut(&str) -> Option<OrderingScope>,
    ) -> Result<(), ParkedError> {
        loop {
            let params: [(&(dyn ToSql + Sync), Type); 4] = [
                (&self.slot, Type::TEXT),
                (&*seen, Type::INT8),
                (&WORK_MESSAGES, Type::INT8),
                (&WORK_BYTES, Type::INT8),
            ];
            let rows = query(client, "read", statement!(parked, rows), &params).await?;
            let (mut ids, mut topics, mut keys) = (Vec::new(), Vec::new(), Vec::new());
            let mut last = None;
            for row in &rows {
                let id: i64 = get(row, 0)?;
                let (topic, key): (Option<String>, Option<Vec<u8>>) = (get(row, 1)?, get(row, 2)?);
                last = Some(id);
                let Some(now) = unit(&in_table::without_values(get(row, 3)?)) else { continue };
                if topic.as_deref() != Some(&*now.topic) || key.as_deref() != Some(&*now.key) {
                    ids.push(id);
                    topics.push(now.topic.to_string());
                    keys.push(now.key.to_vec());
                }
            }
            let Some(last) = last else { return Ok(()) };
            if !ids.is_empty() {
                let params: [(&(dyn ToSql + Sync), Type); 5] = [
                    (&self.slot, Type::TEXT),
                    (&self.holder, Type::TEXT),
                    (&ids, Type::INT8_ARRAY),
                    (&topics, Type::TEXT_ARRAY),
                    (&keys, Type::BYTEA_ARRAY),
                ];
                query(client, "write to", statement!(parked, place), &params).await?;
            }
            *seen = last;
        }
    }
}
