//! Maps the rows of one table, and describes them so that their parked messages can be recognized.

use std::sync::Arc;

use bytes::Bytes;

use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::catalog::columns::{self, ColumnsError};
use crate::database::rows::table_router::TableRouter;
use crate::message::identity::IdentityReader;
use crate::message::identity::RowKey;
use crate::message::outbox::Moment;
use crate::message::outbox::{Field, Mapping};
use crate::message::router::{PublishOrSkip, Router, TableReadingCommand};
use crate::parking::messages::recognition::{RowDescription, content_digest};
use crate::parking::queues::OrderingScope;
use crate::parking::queues::reference::row_of_table_to_json;
use crate::pgoutput::{Relation, Row};

/// A table whose columns fit its settings.
pub(crate) struct ValidatedTable<'a> {
    pub(super) table: &'a Table,
    pub(super) router: Router,
    pub(super) layout: TableMapping,
    pub(super) is_new: bool,
}

/// The column mapping of a table whose rows are being published.
pub(super) struct TableMapping {
    pub(super) mapping: Mapping,
    pub(super) id_column: Option<usize>,
    identity: Option<IdentityReader>,
    /// The queue of the whole table.
    pub(super) scope: OrderingScope,
    /// The moment with which an undecided column is compared, if that may be a due time.
    pub(super) moment: Option<Moment>,
}

impl TableMapping {
    pub(super) fn key(&self, row: &Row) -> Option<RowKey> {
        self.identity.as_ref()?.read(row)
    }

    pub(super) fn message_id(&self, row: &Row) -> Bytes {
        self.mapping.message(row).unwrap_or_else(|_| self.mapping.readable(row)).message_id
    }

    pub(super) fn describe(&self, row: &Row, router: &mut Router, origin: TableReadingCommand) -> RowDescription {
        let forms = [row.to_json(), row_of_table_to_json(row, None)];
        let mut contents = Vec::from(forms.map(|columns| content_digest(&[columns.as_bytes()])));
        if let Ok(message) = self.mapping.message(row)
            && let Ok(PublishOrSkip::Publish(record)) = router.route_from_table(&message, row, origin)
        {
            let [key, value] = [&record.key, &record.value].map(|bytes| bytes.as_deref().unwrap_or_default());
            contents.push(content_digest(&[record.topic.as_bytes(), key, value]));
        }
        (self.key(row).map(|key| key.identity()), contents)
    }
}

impl<'a> ValidatedTable<'a> {
    pub(crate) fn new(
        table: &'a Table,
        facts: &TableFacts,
        relation: &Arc<Relation>,
    ) -> Result<ValidatedTable<'a>, ColumnsError> {
        let TableRouter { mapping, router } = TableRouter::of_stream(table, relation)?;
        // The publication does not send the mark.
        let columns = crate::config::Columns { published_at: Vec::new(), ..table.own.columns.clone() };
        let id_column = Mapping::resolve(relation, &columns, table.own.preset)?.column(Field::Id);
        let scope = OrderingScope::table(relation.oid);
        let identity = IdentityReader::new(&Arc::new(columns::identity(table, facts)), relation);
        let layout = TableMapping { mapping, id_column, identity, scope, moment: None };
        Ok(ValidatedTable { table, router, layout, is_new: true })
    }
}
