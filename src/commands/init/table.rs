//! Finds the outbox table, notices a relay that already serves it, and chooses a free name for the slot.

use std::io::Write as _;

use super::Init;
use super::interview::{NOTHING, Question};
use crate::commands::doctor::rows::is_before_switch;
use crate::database::catalog::{self, CatalogTable, TableFacts, server};
use crate::database::slot_admin::refuse;
use crate::database::state::other_outboxes::OtherOutboxes;
use crate::database::state::table_list::some_of;
use crate::failure::Fallible;
use crate::message::outbox::plain_name;
use crate::names::{TableName, TablePattern, quote_ident};

const TABLE: &str = "postgres.table";
const SLOT: &str = "postgres.slot";
/// The outboxes of some libraries have one of these words in their names, but so do many other tables.
const WEAK_HINTS: [&str; 5] = ["event", "message", "messenger", "publish", "forwarder"];
const PAYLOAD_HINTS: [&str; 7] = ["payload", "body", "data", "content", "value", "serialized", "changeset"];
/// The longest name that Postgres allows, less the suffix of a shard.
const SLOT_BYTES_MAX: usize = 50;

fn has_payload(table: &CatalogTable) -> bool {
    let is_payload = |name: String| name == "message" || PAYLOAD_HINTS.iter().any(|hint| name.contains(hint));
    table.columns.iter().map(|column| plain_name(column)).any(is_payload)
}

fn name_of(table: &CatalogTable) -> String {
    match table.schema.as_str() {
        "public" => quote_ident(&table.name),
        schema => TableName::qualified(schema, &table.name).to_string(),
    }
}

/// Returns the names of the tables that may be the outbox, and whether they are named like one.
fn candidates(tables: &[CatalogTable]) -> (Vec<String>, bool) {
    let is_named = |table: &&CatalogTable| plain_name(&table.name).contains("outbox") || table.schema == "outbox";
    let mut named: Vec<&CatalogTable> = tables.iter().filter(is_named).collect();
    // A library can keep its locks and offsets next to the outbox.
    if named.iter().any(|table| has_payload(table)) {
        named.retain(|table| has_payload(table));
    }
    if !named.is_empty() {
        return (named.into_iter().map(name_of).collect(), true);
    }
    let has_hint = |table: &CatalogTable| WEAK_HINTS.iter().any(|hint| plain_name(&table.name).contains(hint));
    (tables.iter().filter(|table| has_hint(table) && has_payload(table)).map(name_of).collect(), false)
}

impl Init<'_, '_> {
    /// Returns the outbox table, or `None` if the migration must create it.
    pub(super) async fn choose_table(&mut self) -> Fallible<Option<TableFacts>> {
        if !self.draft.is_chosen(TABLE) && !self.args.create_table {
            let (names, is_certain) = candidates(&catalog::all_tables(&self.session).await?);
            let name = match &names[..] {
                [] => String::new(),
                [only] if is_certain => only.clone(),
                [first, ..] => {
                    let text = format!(
                        "which table is the outbox? It could be {}. For a new table, answer {NOTHING} or pass \
                         --create-table",
                        some_of(&names)
                    );
                    // The other questions depend on this one.
                    let answer = self.interview.ask(Question::flag("--table", text).suggesting(first))?;
                    answer.ok_or_else(|| self.interview.unanswered())?
                }
            };
            if !name.is_empty() {
                self.draft.choose(TABLE, &name).or_else(|problem| refuse(format!("{name}: {problem}"), ""))?;
            }
        }
        let pattern = TablePattern::parse(&self.draft.settings()?.main.name)?;
        let Some(name) = pattern.exact() else {
            return refuse(
                "this command configures one table, but postgres.table is a pattern",
                "name one of the tables, and then put the pattern into the file (docs/guides/several-tables.md)",
            );
        };
        let lookup = catalog::table(&self.session, name).await?;
        let is_new = self.args.create_table || !self.draft.is_chosen(TABLE);
        match (is_new, lookup.found()) {
            (true, None) => Ok(None),
            (true, Some(facts)) => refuse(format!("{} exists", facts.sql()), "name the new table with --table"),
            (false, None) => match catalog::usable(name, &lookup) {
                Err(problem) if matches!(lookup, catalog::TableLookup::Elsewhere { .. }) => Err(problem.into()),
                _ => refuse(format!("there is no table {name}"), "correct the name, or add --create-table"),
            },
            (false, Some(_)) => Ok(Some(catalog::usable(name, &lookup)?.clone())),
        }
    }

    /// Returns all outboxes that walpost has in this database.
    async fn outboxes(&self) -> Fallible<OtherOutboxes> {
        let mut settings = self.draft.settings()?;
        // Every outbox is another one than that of a slot without a name.
        settings.postgres.slot.clear();
        Ok(OtherOutboxes::read(&self.session, &settings).await?)
    }

    /// Returns true, and says so, if a relay of walpost has already published the table.
    pub(super) async fn report_existing_relay(&mut self, facts: Option<&TableFacts>) -> Fallible<bool> {
        let outboxes = self.outboxes().await?;
        let (slots, subject) = match facts {
            Some(facts) => (outboxes.sharing_a_table(), facts.sql()),
            None if self.args.create_table => return Ok(false),
            None => (outboxes.slots(), "this database".to_owned()),
        };
        let Some(slot) = slots.first() else { return Ok(false) };
        let settings = self.draft.settings()?;
        let is_unused_setup = slots == [&settings.postgres.slot] && is_before_switch(&self.session, &settings).await;
        if is_unused_setup {
            return Ok(false);
        }
        let out = &mut self.interview.console;
        writeln!(
            out,
            "walpost already serves {subject} through slot {}, so no file was written",
            slots.join(" and slot ")
        )?;
        writeln!(out, "next: run `walpost status --slot {slot}`, or name another table with --table")?;
        Ok(true)
    }

    /// Chooses other names if another database or another table has the default slot.
    pub(super) async fn choose_slot(&mut self) -> Fallible {
        let settings = self.draft.settings()?;
        let (server, outboxes) = (server::server(&self.session).await?, self.outboxes().await?);
        let mut slot = settings.postgres.slot.clone();
        if outboxes.sharing_a_table().contains(&slot.as_str()) {
            return Ok(());
        }
        let has_other_outbox = !outboxes.slots().is_empty();
        let is_of_other_database =
            server.slots.iter().any(|other| other.name == slot && other.database.as_ref() != Some(&server.database));
        if is_of_other_database || outboxes.slots().contains(&slot.as_str()) {
            if self.draft.is_chosen(SLOT) {
                return refuse(format!("slot {slot} belongs to another outbox"), "choose another name with --slot");
            }
            let table = TableName::parse(&settings.main.name)?.name;
            let suffix = if has_other_outbox { format!("{}_{table}", server.database) } else { server.database };
            slot = format!("{slot}_{}", suffix.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_"));
            slot.truncate(SLOT_BYTES_MAX);
            self.draft.propose(SLOT, slot.clone().into());
        }
        if has_other_outbox {
            self.draft.propose("postgres.publication", slot.into());
        }
        Ok(())
    }
}
