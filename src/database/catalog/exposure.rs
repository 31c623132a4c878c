//! Keeps other roles away from events. Postgres applies neither the outbox's privileges nor its policies to a statement
//! that names a partition or a table of the schema `walpost`, and default privileges open each new table.
//!
//! Nothing here may revoke a privilege of a relay, or one on the outbox itself.

use std::collections::BTreeSet;

use super::setup_plan::{ScriptPart, SetupObjectKind, SetupStep};
use super::{RelationKind, TableFacts};
use crate::config::{Outbox, Settings};
use crate::diagnosis::Diagnosis;
use crate::names::quote_literal;
use crate::postgres::{Client, QueryError, query};
use crate::sql::{block, fill, indented, without_comments};

const WHAT: &str = "the privileges on the tables that hold events";

/// A statement that closes tables as far as their outbox is closed.
pub(crate) struct ClosingStatement {
    pub sql: String,
    /// The quoted role that can no longer read the tables afterwards.
    pub reader: Option<String>,
    /// Whether the session's role may run the statement.
    pub is_permitted: bool,
}

/// Which privileges are closed on an outbox without row security.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grants {
    /// Only those that default privileges may have caused.
    ByDefault,
    All,
}

/// The tables beside those of the schema `walpost` that a dump may be unable to read.
pub(super) struct ClosedTables {
    pub partition_oids: Vec<u32>,
    pub partition_names: Option<String>,
    pub has_row_security: bool,
}

/// Returns the OIDs of the outbox's tables. `first` is `postgres.table`, if it exists.
pub(crate) fn outbox_oids(outbox: &Outbox, first: Option<&TableFacts>) -> Vec<u32> {
    let listed = outbox.list.tables().iter().map(|table| table.oid);
    Vec::from_iter(BTreeSet::from_iter(listed.chain(first.map(|table| table.oid))))
}

/// Returns a block that closes the tables of a new schema `walpost`. It does nothing once a slot has been set up.
pub(super) fn close_new_schema() -> String {
    revoke(&of_new_tables(&is_in_new_schema()))
}

/// Returns the step that closes the partitions of the quoted `table`, which has just been created.
pub(super) fn close_new_partitions(table: &str) -> SetupStep {
    let is_new =
        format!("c.oid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = {}::regclass)", quote_literal(table));
    closing_step(&of_new_tables(&is_new), &[table.to_owned()])
}

/// Returns the step of a migration that closes the tables which it has created, and revokes what [`closing_statements`]
/// would. The tables whose OID is 0 were not found, so they may have partitions.
pub(crate) fn close_after_migration(tables: &[&TableFacts]) -> SetupStep {
    let names: Vec<String> =
        tables.iter().map(|table| format!("to_regclass({})", quote_literal(&table.sql()))).collect();
    let of_existing = surplus_privileges(&format!("ARRAY[{}]::oid[]", names.join(", ")), Grants::ByDefault);
    let is_new = format!("({}\n    OR {})", is_in_new_schema(), statement!(setup, is_new_partition));
    let may_have_partitions = tables.iter().filter(|table| table.oid == 0 || table.kind == RelationKind::Partitioned);
    let partitioned: Vec<String> = may_have_partitions.map(|table| table.sql()).collect();
    closing_step(&format!("{}\nUNION\n{of_existing}", of_new_tables(&is_new)), &partitioned)
}

/// The step precedes the grants on walpost's tables, so that the role of `--grants` keeps them.
fn closing_step(surplus: &str, partitioned: &[String]) -> SetupStep {
    let title = "no role reads events that the outbox hides from it".to_owned();
    let mut step = SetupStep::todo(SetupObjectKind::Piece, title, revoke(surplus));
    for table in partitioned {
        step = step.announcing(format!("REVOKE on any partitions of {table} what would get around its own privileges"));
    }
    step.in_part(ScriptPart::Walpost)
}

fn is_in_new_schema() -> String {
    fill(statement!(exposure, is_in_new_schema), &[("is_store", statement!(exposure, is_store))])
}

fn of_new_tables(is_new: &str) -> String {
    fill(statement!(exposure, of_new_tables), &[("is_new", is_new)])
}

fn revoke(surplus: &str) -> String {
    let revocations = indented(&without_comments(statement!(exposure, revocations)), 8);
    let revocations = fill(&revocations, &[("surplus_privileges", surplus)]);
    block(statement!(exposure, revoke), &[("revocations", &revocations)])
}

/// Fills in a statement about some outboxes. `oids` is an SQL array.
fn of_outboxes(statement: &str, oids: &str, more: &[(&str, &str)]) -> String {
    let parts = fill(statement!(exposure, parts), &[("outbox_oids", oids)]);
    fill(statement, &[&[("outbox_oids", oids), ("parts", &parts)], more].concat())
}

fn surplus_privileges(oids: &str, grants: Grants) -> String {
    let includes_explicit = (grants == Grants::All).to_string();
    let words = [("is_store", statement!(exposure, is_store)), ("includes_explicit", &includes_explicit)];
    of_outboxes(statement!(exposure, of_existing_tables), oids, &words)
}

/// Returns the statements that close the partitions of these outboxes, and the tables of the schema `walpost`.
pub(crate) async fn closing_statements(
    client: &Client,
    outbox_oids: &[u32],
    grants: Grants,
) -> Result<Vec<ClosingStatement>, QueryError> {
    let surplus = surplus_privileges("$1::oid[]", grants);
    let revocations = fill(statement!(exposure, revocations), &[("surplus_privileges", &surplus)]);
    let mut statements = Vec::new();
    for select in [revocations, of_outboxes(statement!(exposure, unforced_partitions), "$1::oid[]", &[])] {
        for (sql, reader, is_permitted) in query::read(client, WHAT).all(&select, &[&outbox_oids]).await? {
            statements.push(ClosingStatement { sql, reader, is_permitted });
        }
    }
    Ok(statements)
}

pub(super) async fn closed_tables(client: &Client, outbox_oids: &[u32]) -> Result<ClosedTables, QueryError> {
    let select = of_outboxes(statement!(exposure, closed_tables), "$1::oid[]", &[]);
    let (partition_oids, partition_names, has_row_security) =
        query::read(client, WHAT).one(&select, &[&outbox_oids]).await?;
    Ok(ClosedTables { partition_oids, partition_names, has_row_security })
}

/// Returns the quoted roles whose default privileges will not apply to the tables that this session closes.
pub(crate) async fn default_readers(client: &Client) -> Result<Vec<String>, QueryError> {
    query::read(client, WHAT).all(statement!(exposure, default_readers), &[]).await
}

/// Explains why logical messages must not be published yet: any role could write one.
pub(crate) async fn open_messages(
    client: &Client,
    settings: &Settings,
    outbox_oid: u32,
) -> Result<Option<Diagnosis>, QueryError> {
    if settings.messages.prefix.is_none() || settings.is_development {
        return Ok(None);
    }
    let privileges = query::read(client, "the privileges on pg_logical_emit_message");
    let functions = privileges.all::<String>(statement!(exposure, open_emitters), &[&outbox_oid]).await?.join(", ");
    if functions.is_empty() {
        return Ok(None);
    }
    Ok(Some(Diagnosis::new(
        "messages.prefix is set, but any role that can connect may execute pg_logical_emit_message and so publish events",
        format!(
            "as a superuser in this database, run `GRANT EXECUTE ON FUNCTION {functions} TO your_application` for each \
             role that emits events, and then `REVOKE EXECUTE ON FUNCTION {functions} FROM PUBLIC`. Without a superuser, \
             grant CONNECT on the database only to relays and to roles that may insert into the outbox, and not to PUBLIC"
        ),
    )))
}
