//! Selects the router for a table if the settings have several entries, each with its own template and formats.

use std::collections::BTreeMap;

use super::{Router, TemplateError};
use crate::config::{Outbox, TableList};
use crate::pgoutput::Relation;
use crate::pgoutput::logical::MESSAGES_OID;

/// One router for each entry of a [`TableList`].
#[derive(Debug)]
pub(super) struct EntryRouters {
    list: TableList,
    routers: Vec<Router>,
    /// The entry of each bound relation, by OID.
    assigned: BTreeMap<u32, usize>,
}

impl EntryRouters {
    /// Returns `None` if there is only one entry.
    pub(super) fn new(outbox: &Outbox) -> Result<Option<Box<EntryRouters>>, TemplateError> {
        if outbox.list.entries().len() == 1 {
            return Ok(None);
        }
        let routers = (0..outbox.list.entries().len()).map(|entry| Router::of_table(&outbox.for_entry(entry)));
        let routers = routers.collect::<Result<_, _>>()?;
        Ok(Some(Box::new(EntryRouters { list: outbox.list.clone(), routers, assigned: BTreeMap::new() })))
    }

    pub(super) fn assign(&mut self, relation: &Relation) {
        let entry = self.list.entry_of(&relation.schema, &relation.name).filter(|_| relation.oid != MESSAGES_OID);
        self.assigned.insert(relation.oid, entry.unwrap_or(0));
    }

    pub(super) fn of(&mut self, relation: &Relation) -> &mut Router {
        &mut self.routers[self.assigned.get(&relation.oid).copied().unwrap_or(0)]
    }
}
