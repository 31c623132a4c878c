//! Installs, checks and removes what lets the decoder see the updates of a transaction: a trigger on each outbox table,
//! and the entry for `walpost.updated_rows` in the publication. No row is missed without them, so a relay never waits
//! for them.

use super::setup_plan::{SetupObjectKind, SetupStep, lock_briefly, ring};
use super::slot;
use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::names::{TableName, quote_ident, quote_literal};
use crate::postgres::{Client, QueryError, query};
use crate::sql::{block, fill, indented, without_comments};

const FILE: &str = include_str!("../../../sql/122_report_updates.sql");
const WHAT: &str = "the triggers of the outbox";
const REPORTS_OID: (&str, &str) = ("reports_oid", statement!(update_trigger, oid));

/// The consequence of a missing trigger or entry.
pub(crate) const PUBLISHED_AS_INSERTED: &str =
    "a row is published as it was inserted, even if its own transaction then updates it";

/// Returns the step that installs the trigger with a function beside the table, where a dump of its schema includes it.
pub(crate) fn installation(table: &TableName) -> SetupStep {
    installation_with(table, &ring::part(table, "_report_update"))
}

/// Like [`installation`], but uses the schema `walpost` if the session's role may create the function only there.
pub(crate) async fn installation_by(client: &Client, table: &TableName) -> Result<SetupStep, QueryError> {
    let schema = table.schema.as_deref().unwrap_or_default();
    if !query::read(client, WHAT).one::<bool>(statement!(update_trigger, needs_own_schema), &[&schema]).await? {
        return Ok(installation(table));
    }
    let stem = TableName::qualified("walpost", &format!("{schema}_{}", table.name));
    Ok(installation_with(table, &ring::part(&stem, "_report_update")))
}

/// Returns a step that can run repeatedly, and in another transaction. `function` is a quoted name.
pub(crate) fn installation_with(table: &TableName, function: &str) -> SetupStep {
    let script = without_comments(FILE);
    let (create_function, create_trigger) = script.split_at(script.find("CREATE OR REPLACE TRIGGER").unwrap_or(0));
    let (trigger_start, trigger_end) = create_trigger.split_once("outbox_messages ").unwrap_or_default();
    let named = |sql: &str| fill(sql, &[("outbox_messages_report_update", function)]);
    let (name, is_unreported) = (table.to_string(), format!("EXISTS ({})", unreported_among("ARRAY[outbox::oid]")));
    let words = [
        ("outbox_messages", &*name),
        ("table_text", &quote_literal(&name)),
        ("function_text", &quote_literal(&format!("{function}()"))),
        ("create_function", &named(create_function)),
        ("trigger_start", &quote_literal(trigger_start)),
        ("trigger_end", &quote_literal(&format!(" {}", named(trigger_end)))),
        ("is_unreported", &is_unreported),
        REPORTS_OID,
    ];
    let sql = block(statement!(update_trigger, install), &words);
    SetupStep::todo(SetupObjectKind::Piece, format!("the trigger that reports updates of {name}"), sql)
        .announcing(format!(
            "CREATE FUNCTION {function}(), which runs as the table's owner and writes only walpost.updated_rows"
        ))
        .announcing(format!("CREATE TRIGGER walpost_report_update AFTER UPDATE ON {name}, which calls that function"))
}

/// Returns the step that lets an existing publication send the reports. It can run repeatedly.
pub(crate) fn entry(publication: &str) -> SetupStep {
    let name = quote_ident(publication);
    let words = [("lacks_entry", &*lacks_entry(publication)), ("publication_name", &name)];
    let sql = block(statement!(update_trigger, add_entry), &words);
    SetupStep::todo(SetupObjectKind::Piece, format!("the reports of updates in publication {name}"), sql)
}

/// Returns a block that runs an `ALTER PUBLICATION ... SET TABLE`, which would otherwise remove the entry.
pub(crate) fn keeping_entry(publication: &str, set_table: &str) -> String {
    let words = [("lacks_entry", &*lacks_entry(publication)), ("set_table", set_table)];
    block(statement!(update_trigger, keep_entry), &words)
}

fn lacks_entry(publication: &str) -> String {
    fill(statement!(update_trigger, lacks_entry), &[("publication_text", &quote_literal(publication)), REPORTS_OID])
}

fn unreported_among(oids: &str) -> String {
    fill(&indented(statement!(update_trigger, unreported), 4), &[("outbox_oids", oids), REPORTS_OID])
}

/// What keeps the updates of an outbox from being reported.
#[derive(Default)]
pub(crate) struct MissingReports {
    pub lacks_entry: bool,
    /// The OIDs of the tables that lack a working trigger.
    pub tables: Vec<u32>,
}

impl MissingReports {
    /// Inspects the publication and the tables with these OIDs. Nothing is missing if the settings want no trigger.
    pub(crate) async fn read(client: &Client, settings: &Settings, oids: &[u32]) -> Result<Self, QueryError> {
        if !settings.postgres.update_trigger {
            return Ok(MissingReports::default());
        }
        let (entry, tables) = (lacks_entry(&settings.postgres.publication), unreported_among("$1::oid[]"));
        let statement = format!("SELECT {entry}, ARRAY({tables})");
        let (lacks_entry, tables) = query::read(client, WHAT).one(&statement, &[&oids]).await?;
        Ok(MissingReports { lacks_entry, tables })
    }

    /// Describes what is missing, if anything is. `name_of` returns the name of a table.
    pub(crate) fn diagnosis(&self, settings: &Settings, name_of: impl Fn(u32) -> String) -> Option<Diagnosis> {
        let reason = match self.tables[..] {
            [] if !self.lacks_entry => return None,
            [] => format!("the publication {} lacks walpost.updated_rows", quote_ident(&settings.postgres.publication)),
            [only] => format!("{} lacks a working trigger that reports updates", name_of(only)),
            [first, ..] => format!("{} and other tables lack a working trigger that reports updates", name_of(first)),
        };
        Some(Diagnosis::new(
            reason,
            "run `walpost setup` as the owner, while the relay keeps running. If no transaction updates a row that it has \
             inserted, you can set postgres.update_trigger = false instead",
        ))
    }
}

/// Returns whether another program may read the publication, and must not receive the reports.
pub(crate) async fn may_be_shared(client: &Client, settings: &Settings) -> Result<bool, QueryError> {
    let (publication, own_slot) = (&settings.postgres.publication, &settings.postgres.slot);
    if !slot::readers_of_publication(client, own_slot, publication).await?.is_empty() {
        return Ok(true);
    }
    let params: query::Params<'_> = &[publication, own_slot];
    query::read(client, "the publication").one(statement!(update_trigger, may_be_shared), params).await
}

/// Returns the steps that remove the entry of this publication and the triggers of these tables, as far as no checkpoint
/// needs them any longer.
pub(crate) async fn removal(client: &Client, publication: &str, oids: &[u32]) -> Result<Vec<SetupStep>, QueryError> {
    let step = |title, sql| SetupStep::todo(SetupObjectKind::Piece, title, sql).in_transaction();
    let catalogs = query::read(client, WHAT);
    let mut steps = Vec::new();
    if catalogs.one(&fill(statement!(update_trigger, has_unused_entry), &[REPORTS_OID]), &[&publication]).await? {
        let sql = format!("ALTER PUBLICATION {} DROP TABLE walpost.updated_rows;", quote_ident(publication));
        steps.push(step(entry(publication).title, sql));
    }
    let triggers: Vec<(String, String, String, String)> =
        catalogs.all(statement!(update_trigger, unused), &[&oids]).await?;
    for (trigger, schema, name, function) in triggers {
        let table = TableName::qualified(&schema, &name).to_string();
        let lock = lock_briefly(&format!("ONLY {table}"), "ACCESS EXCLUSIVE");
        let drop_function = block(statement!(update_trigger, drop_function), &[("function_name", &function)]);
        let sql = format!("{lock}DROP TRIGGER {trigger} ON {table};\n{drop_function}");
        steps.push(step(format!("the trigger that reports updates of {table}"), sql));
    }
    Ok(steps)
}
