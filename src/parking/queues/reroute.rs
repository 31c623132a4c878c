//! Applies the current settings to the row of a parked message. This module does no I/O.

use std::sync::Arc;

use super::{OrderingScope, SourceRow};
use crate::config::Outbox;
use crate::message::outbox::{Mapping, PoisonError, PoisonReason};
use crate::message::router::Router;
use crate::names::TableName;
use crate::pgoutput::logical::MESSAGES_OID;
use crate::pgoutput::{Relation, Row};

/// Parses a parked row, resolves its mapping, and binds the router to it. `called` returns the current name of the
/// row's table.
pub fn read(
    columns: &str,
    outbox: &Outbox,
    router: &mut Router,
    called: impl FnOnce(&Relation) -> Option<TableName>,
) -> Result<(Row, Mapping), PoisonError> {
    let row = Row::from_json(columns)
        .ok_or_else(|| unreadable("the parked row is not valid JSON in the format that walpost writes".into()))?;
    bind(row, outbox, router, called)
}

fn unreadable(why: String) -> PoisonError {
    PoisonError::new(PoisonReason::BadTable, why)
}

fn bind(
    row: Row,
    outbox: &Outbox,
    router: &mut Router,
    called: impl FnOnce(&Relation) -> Option<TableName>,
) -> Result<(Row, Mapping), PoisonError> {
    let mut relation = Relation::clone(&row.relation);
    if !relation.name.is_empty() && relation.oid != MESSAGES_OID {
        let Some(now) = called(&relation) else {
            let Relation { schema, name, .. } = &relation;
            let why = format!(
                "it is a row of {schema}.{name}, which is no longer a configured table: add the table to the settings, \
                 or discard the message"
            );
            return Err(unreadable(why));
        };
        (relation.schema, relation.name) = (now.schema.unwrap_or_default(), now.name);
    }
    let table = outbox.of_row(relation.oid, &relation.schema, &relation.name);
    // The binding for the table's own OID serves the rows of the stream, which may have other columns.
    relation.oid = 0;
    let row = Row { relation: Arc::new(relation), ..row };
    let mapping = Mapping::of_stream(&row.relation, &table).map_err(|error| {
        unreadable(format!("the parked row cannot be read as an outbox row: {}", error.on_one_line()))
    })?;
    let bound = router.bind(&row.relation, &mapping);
    bound.map_err(|error| unreadable(format!("the parked row cannot be routed: {error}")))?;
    Ok((row, mapping))
}

/// Returns a function that gives a parked row its topic and key under the current settings, if both can be determined.
pub fn ordering_scopes(
    outbox: &Outbox,
    router: &mut Router,
    called: impl Fn(&Relation) -> Option<TableName>,
) -> impl FnMut(&str) -> Option<OrderingScope> {
    let mut binding = None;
    move |columns| {
        if injected_bug!(LeavesParkedRowsNowhere) {
            return None;
        }
        let (row, mapping) = rebind(Row::from_json(columns)?, &mut binding, outbox, router, &called)?;
        let message = mapping.readable(&row);
        let topic = router.topic(&message, &row).ok()?;
        OrderingScope::of(&topic, router.key(&message, &row).as_ref())
    }
}

/// Returns a function that gives the row of a parked record its topic under the current settings.
pub fn topics(
    outbox: &Outbox,
    router: &mut Router,
    called: impl Fn(&Relation) -> Option<TableName>,
) -> impl FnMut(Row) -> Option<Arc<str>> {
    let mut binding = None;
    move |row| {
        let (row, mapping) = rebind(row, &mut binding, outbox, router, &called)?;
        router.topic(&mapping.readable(&row), &row).ok()
    }
}

/// Returns a `LIKE` pattern for the column `row` of the parked records that get `topic` for the same reasons as `source`
/// does. Returns `None` if the current settings give `source` another topic, or if no pattern can express that.
pub fn pattern_of_topic(
    source: &SourceRow,
    topic: &str,
    outbox: &Outbox,
    router: &mut Router,
    called: impl FnOnce(&Relation) -> Option<TableName>,
) -> Option<String> {
    // There is no pattern if the topic depends on the value.
    let (row, mapping) = bind(source.row(Some(b""))?, outbox, router, called).ok()?;
    if *router.topic(&mapping.readable(&row), &row).ok()? != *topic {
        return None;
    }
    source.pattern(&router.topic_columns(&row.relation, &mapping)?)
}

/// The table to which the router is bound. Consecutive rows share it, because binding costs more than routing.
struct Binding {
    /// The table as it was when the row was parked.
    parked: Arc<Relation>,
    bound: Arc<Relation>,
    mapping: Mapping,
}

/// Binds the router to the row's table, unless the previous row has left it so.
fn rebind<'a>(
    row: Row,
    binding: &'a mut Option<Binding>,
    outbox: &Outbox,
    router: &mut Router,
    called: impl FnOnce(&Relation) -> Option<TableName>,
) -> Option<(Row, &'a Mapping)> {
    let parked = row.relation.clone();
    let (row, mapping) = match binding.take().filter(|binding| binding.parked == parked) {
        Some(Binding { bound, mapping, .. }) => (Row { relation: bound, ..row }, mapping),
        None => bind(row, outbox, router, called).ok()?,
    };
    let binding = binding.insert(Binding { parked, bound: row.relation.clone(), mapping });
    Some((row, &binding.mapping))
}
