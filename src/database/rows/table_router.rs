//! Turns the rows of one table into records, for everything that reads a table instead of the stream.

use crate::config::Table;
use crate::database::catalog::columns::ColumnsError;
use crate::message::outbox::{Mapping, PoisonError};
use crate::message::router::{PublishOrSkip, Record, Router, TableReadingCommand};
use crate::pgoutput::{Relation, Row};

/// The mapping of a table's columns, and a router that is bound to it.
pub(crate) struct TableRouter {
    pub mapping: Mapping,
    pub router: Router,
}

impl TableRouter {
    /// Maps the columns as the stream does, so that the relation may lack those that the publication omits.
    pub(crate) fn of_stream(table: &Table, relation: &Relation) -> Result<TableRouter, ColumnsError> {
        TableRouter::new(table, relation, Mapping::of_stream(relation, table)?)
    }

    pub(crate) fn new(table: &Table, relation: &Relation, mapping: Mapping) -> Result<TableRouter, ColumnsError> {
        let mut router = Router::of_table(table)?;
        router.bind(relation, &mapping)?;
        Ok(TableRouter { mapping, router })
    }

    /// Returns the record of a row, or `None` if the settings skip the row.
    pub(crate) fn record(&mut self, row: &Row, origin: TableReadingCommand) -> Result<Option<Record>, PoisonError> {
        match self.router.route_from_table(&self.mapping.message(row)?, row, origin)? {
            PublishOrSkip::Publish(record) => Ok(Some(record)),
            PublishOrSkip::Skip(_) => Ok(None),
        }
    }
}
