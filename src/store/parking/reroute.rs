//! A row that was parked as it is, because no record could be made of it, is read with the settings as they are now. Pure.

use std::sync::Arc;

use super::OrderingScope;
use crate::config::Config;
use crate::message::outbox::{Mapping, Poison, PoisonReason};
use crate::message::router::Router;
use crate::names::TableName;
use crate::pgoutput::{Relation, Row};

/// The row and what its columns mean; the router is bound to them. `called` tells what the row's table is called now.
pub fn read(
    columns: &str,
    config: &Config,
    router: &mut Router,
    called: impl FnOnce(&Relation) -> Option<TableName>,
) -> Result<(Row, Mapping), Poison> {
    let unreadable = |why: String| Poison::new(PoisonReason::BadHeaders, why);
    let row = Row::from_json(columns).ok_or_else(|| unreadable("the parked row is no JSON object of texts".into()))?;
    let mut relation = Relation::clone(&row.relation);
    if !relation.name.is_empty() {
        let Some(now) = called(&relation) else {
            let Relation { schema, name, .. } = &relation;
            let why = format!(
                "it is a row of {schema}.{name}, which is none of the relay's tables now: name it in the settings, or discard it"
            );
            return Err(Poison::new(PoisonReason::BadTable, why));
        };
        (relation.schema, relation.name) = (now.schema.unwrap_or_default(), now.name);
    }
    // What is bound to the table's own oid is for rows of the stream, which may have other columns.
    relation.oid = 0;
    let row = Row { relation: Arc::new(relation), ..row };
    let mapping = Mapping::of_stream(&row.relation, config)
        .map_err(|error| unreadable(format!("the parked row cannot be read as an outbox row: {error}")))?;
    let bound = router.bind(&row.relation, &mapping);
    bound.map_err(|error| unreadable(format!("the parked row cannot be routed: {error}")))?;
    Ok((row, mapping))
}

/// The topic and key that the row has now, as far as both can be told.
pub fn unit(
    columns: &str,
    config: &Config,
    router: &mut Router,
    called: impl FnOnce(&Relation) -> Option<TableName>,
) -> Option<OrderingScope> {
    if injected_bug!(LeavesParkedRowsNowhere) {
        return None;
    }
    let (row, mapping) = read(columns, config, router, called).ok()?;
    let message = mapping.readable(&row);
    let topic = router.topic(&message, &row).ok()?;
    OrderingScope::of(&topic, router.key(&message, &row).as_ref())
}
