//! `walpost setup --install` creates optional SQL objects for the application.

use super::{Setup, SetupArgs, step_failed_with};
use crate::config::{Outbox, Preset, Table};
use crate::database::catalog::setup_plan::{self, SetupObjectKind, SetupStep};
use crate::database::catalog::{self, TableFacts, columns, scheduled};
use crate::database::slot_admin::refuse;
use crate::failure::Fallible;
use crate::message::outbox::Field;
use crate::names::{TableName, TablePattern, quote_ident, quote_literal};
use crate::sql::fill;

/// An optional SQL object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum OptionalObject {
    /// The function walpost.record(), which inserts a message and returns its id, and walpost.cancel() for a scheduled one
    Record,
    /// The function walpost.emit(), which writes an event directly to the WAL; it requires messages.prefix
    Emit,
    /// A constraint on the outbox table that rejects payloads larger than 900,000 bytes
    PayloadLimit,
    /// A second table, named like the outbox plus _scheduled, whose rows are published when they are due
    Scheduled,
}

impl SetupArgs {
    /// Returns the requested objects that consist of one [`OptionalObject::step`].
    pub(super) fn single_step_objects(&self) -> Vec<OptionalObject> {
        self.install.iter().copied().filter(|object| *object != OptionalObject::Scheduled).collect()
    }
}

impl OptionalObject {
    /// Plans the object for the table `name`, which may exist only in a script.
    pub(super) fn step(self, settings: &Table, facts: &TableFacts, name: &TableName) -> Fallible<SetupStep> {
        let mapping = columns::mapping(settings, facts)?;
        let preset = mapping.preset();
        let table = &*name.to_string();
        let step = |title: &str, sql| Ok(SetupStep::todo(SetupObjectKind::Piece, title.to_owned(), sql));
        let outbox = ("outbox_messages", table);
        match (self, &settings.messages.prefix) {
            (OptionalObject::Record, _) if preset != Preset::Walpost => refuse(
                format!(
                    "walpost.record() requires walpost's own columns, but {table} has the layout {}",
                    preset.as_str()
                ),
                "keep inserting rows directly, or write your own function based on sql/120_record.sql",
            ),
            (OptionalObject::Record, _) => step("function walpost.record()", record_functions(facts, name)),
            (OptionalObject::Emit, None) => refuse(
                "walpost.emit() requires the prefix by which the relay recognizes its messages",
                "set messages.prefix, both for this command and for the relay",
            ),
            (OptionalObject::Emit, Some(prefix)) => {
                let sql = fill(include_str!("../../../sql/123_emit.sql"), &[outbox]);
                step("function walpost.emit()", sql.replace("'message_prefix'", &quote_literal(prefix)))
            }
            (OptionalObject::Scheduled, _) => unreachable!("scheduled events have a plan of their own"),
            (OptionalObject::PayloadLimit, _) => {
                let Some(payload) = mapping.column(Field::Payload).and_then(|index| facts.columns.get(index)) else {
                    return refuse(
                        format!(
                            "the payload of {table} is not a plain column, so walpost cannot create a constraint for it"
                        ),
                        "add your own constraint, based on sql/121_payload_limit.sql",
                    );
                };
                // The text form of a bytea is twice as long.
                let measured_as = if payload.type_name == "bytea" { "bytea" } else { "text" };
                let words = [outbox, ("payload", &quote_ident(&payload.name)), ("text", measured_as)];
                let lock = setup_plan::lock_briefly(table, "ACCESS EXCLUSIVE");
                let sql = lock + &fill(include_str!("../../../sql/121_payload_limit.sql"), &words);
                let effect =
                    format!("ALTER TABLE {table} ADD a CHECK constraint that limits new payloads to 900,000 bytes");
                step("payload size limit", sql).map(|step| step.in_transaction().announcing(effect))
            }
        }
    }
}

/// Returns the statements that create `walpost.record()` and `walpost.cancel()` for the table `name`.
fn record_functions(facts: &TableFacts, name: &TableName) -> String {
    let mut script =
        include_str!("../../../sql/120_record.sql").replace("'outbox_messages_scheduled'", "scheduled_text");
    // The columns of a table that exists only in the script have no types.
    if facts.column("message_id").is_some_and(|column| !["", "uuid"].contains(&column.type_name.as_str())) {
        script = script
            .replace("$1::pg_catalog.uuid", "$1::pg_catalog.text")
            .replace("waiting.message_id ", "waiting.message_id::text ");
    }
    let scheduled = scheduled::name_for(name).to_string();
    let words = [
        ("outbox_messages", &*name.to_string()),
        ("outbox_messages_scheduled", &scheduled),
        ("scheduled_text", &quote_literal(&scheduled)),
    ];
    fill(&script, &words)
}

impl Setup<'_> {
    /// Returns the quoted name of the table and a step for each of [`SetupArgs::single_step_objects`], if there are any.
    pub(super) async fn plan_installation(&mut self, outbox: &Outbox) -> Fallible<Option<(String, Vec<SetupStep>)>> {
        let objects = self.args.single_step_objects();
        if objects.is_empty() {
            return Ok(None);
        }
        if outbox.list.is_pattern(0) && objects.iter().any(|object| *object != OptionalObject::Emit) {
            return refuse(
                "--install applies to one table, but postgres.table is a pattern",
                "add the statements of the scripts 120 and 121 in sql/ to your migration",
            );
        }
        // With --print, the table may exist only in the script.
        let table = &outbox.reference_table();
        let facts = self.find_table(table).await?;
        let named = TablePattern::parse(&table.own.name)?.literal();
        let table_name = facts.as_ref().map_or(named, TableFacts::table_name);
        let name = table_name.to_string();
        let facts = facts.unwrap_or_else(|| setup_plan::preset_table(table.own.preset.unwrap_or(Preset::Walpost)));
        // If one object cannot be installed, none is.
        let steps: Fallible<Vec<SetupStep>> =
            objects.iter().map(|object| object.step(table, &facts, &table_name)).collect();
        Ok(Some((name, steps?)))
    }

    pub(super) async fn install(&mut self, outbox: &Outbox) -> Fallible {
        let Some((name, steps)) = self.plan_installation(outbox).await? else { return Ok(()) };
        for (object, step) in self.args.single_step_objects().iter().zip(steps) {
            match self.run_step(&step, None).await {
                // duplicate_object means that the constraint exists.
                Err(error) if step_failed_with(&error, "42710") => writeln!(self.out, "{}: exists", step.title)?,
                result => result?,
            }
            self.set_privileges(*object, &name).await?;
        }
        Ok(())
    }

    async fn set_privileges(&mut self, object: OptionalObject, table: &str) -> Fallible {
        let client = self.client;
        let out = &mut self.out;
        match object {
            OptionalObject::Record if client.batch_execute(&setup_plan::sequence_rights(table).sql).await.is_err() => {
                writeln!(
                    out,
                    "warning: this role may not grant privileges on the sequences of {table}, on which callers of \
                     walpost.record() need USAGE; run GRANT USAGE ON SEQUENCE ... TO your_application as their owner"
                )?
            }
            OptionalObject::Record | OptionalObject::PayloadLimit | OptionalObject::Scheduled => {}
            OptionalObject::Emit => {
                let flush = if catalog::server_version(client).await? >= 170_000 { ", boolean" } else { "" };
                match client.batch_execute(include_str!("../../../sql/124_emit_rights.sql")).await {
                    Ok(()) => writeln!(
                        out,
                        "note: a role that calls walpost.emit() needs USAGE on the schema walpost, and requires a \
                         grant: GRANT EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text{flush}) TO \
                         your_application"
                    )?,
                    Err(_) => writeln!(
                        out,
                        "warning: this role may not revoke pg_logical_emit_message from PUBLIC, and a relay refuses to \
                         stream while any role can publish events; `walpost doctor` shows the statements"
                    )?,
                }
            }
        }
        Ok(())
    }
}
