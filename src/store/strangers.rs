//! Holds the rows of a *stranger*, which is a table that a user has added to the publication although the settings do
//! not select it. It gets a [gap](super::gaps), so its rows are parked in order until the settings name it.

use std::sync::Arc;

use super::gaps::{self, Gap};
use super::parked_queues::OrderingScope;
use super::table_list::some_of;
use crate::catalog;
use crate::config::{Outbox, TableList, table_section};
use crate::diagnosis::Diagnosis;
use crate::names::{TableName, quote_ident};
use crate::postgres::query::{self, Params};
use crate::postgres::{Client, QueryError, grants_command};

const WHAT: &str = "walpost.parked_messages";

/// A table whose gap was opened while the settings did not select it.
#[derive(Debug)]
pub(crate) struct Stranger {
    pub gap: Gap,
    /// The current name, or the one at the time of its entry if it was dropped.
    name: TableName,
    pub is_published: bool,
    is_readable: bool,
    /// Whether these settings select the table.
    pub is_selected: bool,
}

/// Returns the tables that still have such a gap.
pub(crate) async fn list(client: &Client, config: &Outbox) -> Result<Vec<Stranger>, QueryError> {
    let mut strangers = Vec::new();
    for gap in gaps::list(client, &config.postgres.slot).await? {
        let Some(first_name) = gap.details.stranger.clone() else { continue };
        let oid = gap.details.table_oid;
        let params: Params<'_> = &[&config.postgres.publication, &oid];
        let current = query::read(client, "the table").first(statement!(strangers, current), params).await?;
        let (schema, name, is_published, is_readable) = current.unwrap_or((first_name.0, first_name.1, false, true));
        let is_selected =
            config.list.entry_of(&schema, &name).is_some() || catalog::recorded_table(client, config).await?.oid == oid;
        strangers.push(Stranger {
            gap,
            name: TableName::qualified(&schema, &name),
            is_published,
            is_readable,
            is_selected,
        });
    }
    Ok(strangers)
}

/// Returns the settings with [`TableList::held`] and [`TableList::is_shared`].
pub(crate) async fn apply(client: &Client, config: Outbox) -> Result<Outbox, QueryError> {
    let reader = query::read(client, "walpost.table_lists");
    if !reader.one::<bool>(statement!(strangers, may_read), &[]).await? {
        return Ok(config);
    }
    let has_members = reader.first::<bool>(statement!(strangers, has_members), &[&config.postgres.slot]).await?;
    let Some(has_members) = has_members else { return Ok(config) };
    let strangers = list(client, &config).await?;
    let mut tables: TableList = config.list.clone();
    tables.is_shared = has_members || !strangers.is_empty();
    tables.held = Arc::new(strangers.into_iter().filter(|it| !it.is_selected).map(|it| (it.oid(), it.name)).collect());
    Ok(config.with_list(tables))
}

/// Returns whether the rows of a published table can be held without affecting any other table.
pub(crate) async fn can_be_held(client: &Client, config: &Outbox, oid: u32) -> Result<bool, QueryError> {
    let params: Params<'_> = &[&config.postgres.publication, &oid, &config.postgres.outbox()];
    query::read(client, "the table").one(statement!(strangers, is_separate), params).await
}

/// Releases the rows of a stranger that has become the only table. That change takes a recovery or an accepted gap,
/// which has dealt with its earlier rows.
pub(crate) async fn release_successor(client: &Client, config: &Outbox) -> Result<(), QueryError> {
    if config.list.is_shared && !config.kind().tables_can_change() {
        for stranger in list(client, config).await?.iter().filter(|it| it.is_selected) {
            stranger.gap.close(client).await?;
        }
    }
    Ok(())
}

impl Stranger {
    pub(crate) fn oid(&self) -> u32 {
        self.gap.details.table_oid
    }

    pub(crate) fn name(&self) -> String {
        some_of(&[self.name.to_string()])
    }

    /// Returns the ids of up to `limit` messages of its queue, which includes the gap.
    pub(crate) async fn queue(&self, client: &Client, slot: &str, limit: i64) -> Result<Vec<i64>, QueryError> {
        let OrderingScope { topic, key } = OrderingScope::table(self.oid());
        query::read(client, WHAT).all(statement!(strangers, queue), &[&slot, &&*topic, &&*key, &limit]).await
    }

    /// Returns the statement that removes it from the publication.
    pub(crate) fn removal(&self, publication: &str) -> String {
        format!("ALTER PUBLICATION {} DROP TABLE {}", quote_ident(publication), self.name())
    }

    pub(crate) fn problem(&self, publication: &str) -> Diagnosis {
        let name = self.name();
        let grant =
            if self.is_readable { String::new() } else { format!(", run `{}` as the owner,", grants_command()) };
        let add =
            format!("if it is an outbox, add the section [{}]{grant} and restart the relays", table_section(&name));
        let (what, otherwise) = if self.is_published {
            ("is in the publication, but not in the settings", self.removal(publication))
        } else {
            ("has left the publication", format!("`walpost parked discard {}`", self.gap.id))
        };
        Diagnosis::new(
            format!("the table {name} {what}. Its rows are parked in {WHAT}, and the other tables continue"),
            format!("{add}. Otherwise, run {otherwise}"),
        )
    }
}
