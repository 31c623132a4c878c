//! Reads what the catalogs show about the table to which a streamed relation belongs.

use crate::postgres::query::{self, Json};
use crate::postgres::{Client, QueryError};

/// The place of a relation among partitions and inheritance.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
pub struct Lineage {
    /// The OIDs of the tables of which it is a partition or a child, at any depth.
    pub ancestors: Vec<u32>,
    /// Whether it was dropped or seems to have been detached, so that its former ancestors are unknown.
    pub is_orphan: bool,
}

pub(crate) async fn read(client: &Client, oid: u32) -> Result<Lineage, QueryError> {
    Ok(query::read(client, "the table").one::<Json<_>>(statement!(catalog, lineage), &[&oid]).await?.0)
}
