//! Recognizes in SQL the rows whose messages are parked or listed in `walpost.unsent_messages`, and those that
//! are not due yet.
//!
//! A mistake has different consequences in each direction. For cleanup, an entry protects every row that it may refer
//! to, so an entry without a usable [identity](crate::message::identity) protects all rows with its message id. For a
//! replay or a recovery, an entry omits only the row that it certainly refers to.

use crate::database::state::checkpoint::COMPARABLE;
use crate::features::evidence::InspectedOutbox;
use crate::message::outbox::{Field, FieldReader};
use crate::names::quote_literal;
use crate::parking::waiting_rows;
use crate::sql::fill;

/// A reason why a message is not in its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnsentKind {
    Parked,
    /// The message was skipped or sent as a dead letter, so its row may be the only complete copy.
    Withheld,
    Discarded,
}

impl InspectedOutbox {
    /// Returns a query for the message id and the identity of each such message.
    fn entries(&self, kinds: &[UnsentKind]) -> String {
        let outbox = quote_literal(&self.name);
        let unsent = |operator| fill(statement!(unsent, unsent), &[("outbox_name", &outbox), ("is_like", operator)]);
        let queries = kinds.iter().map(|kind| match kind {
            UnsentKind::Parked => statement!(unsent, parked).to_owned(),
            UnsentKind::Withheld => unsent("<>"),
            UnsentKind::Discarded => unsent("="),
        });
        fill(statement!(unsent, entries), &[("queries", &queries.collect::<Vec<_>>().join(" UNION ALL "))])
    }

    fn matching(&self, statement: &str, kinds: &[UnsentKind], words: &[(&str, &str)]) -> String {
        let key =
            self.digest(&self.identity.names()).map_or("NULL::text".to_owned(), |key| format!("encode({key}, 'hex')"));
        let own = [
            ("entries", &*self.entries(kinds)),
            ("row_key", &key),
            ("outbox_name", &quote_literal(&self.name)),
            ("outbox_oid", &format!("{}::oid", self.table.oid)),
            ("signature", &quote_literal(&serde_json::json!(self.identity.signature()).to_string())),
        ];
        fill(statement, &[&own, words].concat())
    }

    /// Returns an SQL condition that is true if the row's message may be one of these kinds.
    pub(crate) fn may_be_unsent(&self, kinds: &[UnsentKind]) -> String {
        // A row is parked under its `id` if it lacks the column of the message id, and the settings may have changed.
        let relation = self.table.relation();
        let earlier = self.earlier_message_ids.iter().filter_map(|name| FieldReader::named(&relation, name).ok()?);
        let current = [Field::MessageId, Field::Id].into_iter().filter_map(|field| self.mapping.found(field));
        let readers = current.flat_map(FieldReader::alternatives).cloned().chain(earlier);
        let mut ids: Vec<String> = readers.filter_map(|id| self.mapping.with_server(id).sql()).collect();
        ids.sort();
        ids.dedup();
        let lacks_key = self.matching(statement!(unsent, lacks_key), kinds, &[]);
        let by_id =
            |id| self.matching(statement!(unsent, has_message_id), kinds, &[("row_id", id), ("lacks_key", &lacks_key)]);
        let by_ids = Vec::from_iter(ids.iter().map(String::as_str).map(by_id).chain(["false".to_owned()])).join(" OR ");
        let words = [("by_ids", &*by_ids), ("lacks_key", &lacks_key)];
        let has_any_id = self.matching(statement!(unsent, has_any_id), kinds, &words);
        format!("(({has_any_id} OR {}) IS TRUE)", self.matching(statement!(unsent, has_key), kinds, &[]))
    }

    /// Returns an SQL condition that is true if the row's message certainly is one of these kinds.
    pub(crate) fn is_unsent(&self, kinds: &[UnsentKind]) -> String {
        self.is_listed(kinds, "false")
    }

    /// Returns an SQL condition that is true if the row's message was discarded, even if cleanup has marked the row since.
    pub(crate) fn is_discarded(&self) -> String {
        let is_marked = self.mapping.mark().map_or("false".to_owned(), |mark| format!("{} IS NOT NULL", mark.value));
        self.is_listed(&[UnsentKind::Discarded], &is_marked)
    }

    fn is_listed(&self, kinds: &[UnsentKind], is_exempt: &str) -> String {
        if !self.identity.is_unique {
            return "false".to_owned();
        }
        self.matching(
            statement!(unsent, is_row),
            kinds,
            &[("comparable", &COMPARABLE.to_string()), ("is_exempt", is_exempt)],
        )
    }

    /// Returns an SQL condition that is true if the row waits for its due time.
    pub(crate) fn is_waiting(&self) -> String {
        self.waiting_entry("").map_or("false".to_owned(), |query| format!("EXISTS {query}"))
    }

    /// Returns a subquery with this select list for the row's entry in `walpost.waiting_rows`, if it can have one.
    pub(super) fn waiting_entry(&self, select_list: &str) -> Option<String> {
        if !self.may_have_waiting_rows {
            return None;
        }
        let key = waiting_rows::key_sql(&self.identity);
        let words = [("row_key", &*key), ("outbox_oid", &format!("{}::oid", self.table.oid))];
        Some(format!("(SELECT {select_list} {})", fill(statement!(waiting_rows, entry), &words)))
    }

    /// Returns a query for whether there is any message of these kinds.
    pub(crate) fn has_unsent(&self, kinds: &[UnsentKind]) -> String {
        format!("SELECT EXISTS (SELECT FROM {})", self.entries(kinds))
    }
}
