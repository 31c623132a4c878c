//! Plans what `setup` does for scheduled events: `--install scheduled`, and the privileges that `--grants` then adds.

use super::{OptionalObject, Setup, SetupArgs};
use crate::config::Outbox;
use crate::database::catalog::scheduled::{self, CatalogEntry};
use crate::database::catalog::setup_plan::{SetupObjectKind, SetupPlan, SetupStep, schema};
use crate::database::catalog::{self, TableFacts};
use crate::database::rows::creation_time;
use crate::database::slot_admin::refuse;
use crate::failure::Fallible;
use crate::names::{TableName, quote_ident, quote_literal};
use crate::pgoutput::oid::TIMES;
use crate::postgres::Client;
use crate::sql::{block, fill, indented, without_comments};

const RELEASE_FILE: &str = include_str!("../../../sql/017_release.sql");
const SCHEDULED_FILE: &str = include_str!("../../../sql/125_scheduled.sql");
/// Postgres truncates a longer name.
const NAME_BYTES_MAX: usize = 63;

/// The steps follow all others, so that the new table copies a payload limit that is installed with it.
#[derive(Default)]
pub(super) struct ScheduledPlan {
    pub(super) steps: Vec<SetupStep>,
    pub(super) warning: Option<String>,
}

impl ScheduledPlan {
    pub(super) fn add_to(self, plan: &mut SetupPlan) {
        plan.steps.extend(self.steps);
        plan.notes.extend(self.warning);
    }
}

impl SetupArgs {
    /// Fails if the table must not be installed. The outbox need not exist yet, and `--print` may have no client.
    pub(super) async fn plan_scheduled(&self, client: Option<&Client>, outbox: &Outbox) -> Fallible<ScheduledPlan> {
        let installs = self.install.contains(&OptionalObject::Scheduled);
        let mut plan = ScheduledPlan::default();
        if !installs && self.grants.is_none() {
            return Ok(plan);
        }
        let Some(named) = outbox.list.entries()[0].pattern.exact() else {
            if installs {
                let reason = "scheduled events belong to one table, but postgres.table is a pattern";
                return refuse(reason, "name that table in postgres.table, and move the pattern to a [tables] section");
            }
            return Ok(plan);
        };
        let mut facts = match client {
            Some(client) => catalog::recorded_table(client, outbox).await?,
            None => TableFacts { name: named.name.clone(), ..TableFacts::default() },
        };
        // Such a script creates a missing outbox without regard to the search path.
        let is_portable_script = client.is_none() || self.without_slot;
        if is_portable_script && facts.oid == 0 {
            facts.schema = named.schema.clone().unwrap_or_else(|| "public".to_owned());
        }
        let name = scheduled::name_for(&facts.table_name());
        if installs {
            check(client, outbox, &facts, &name).await?;
            plan.steps.push(creation(&facts.sql(), &name.to_string()));
            plan.warning = zone_warning(client).await?;
        }
        let may_exist = match client {
            Some(client) => installs || CatalogEntry::read(client, facts.oid).await?.is_some(),
            None => true,
        };
        if may_exist && let Some(role) = &self.grants {
            plan.steps.push(grants(&facts.sql(), &name.to_string(), role));
        }
        Ok(plan)
    }
}

impl Setup<'_> {
    pub(super) async fn apply_scheduled(&mut self, outbox: &Outbox, plan: &ScheduledPlan) -> Fallible {
        if self.args.print {
            return self.args.write_script(&plan.steps, self.out);
        }
        for step in &plan.steps {
            if step.kind == SetupObjectKind::Grants {
                self.run_grants(step, &catalog::recorded_table(self.client, outbox).await?).await?;
            } else {
                self.run_step(step, None).await.map_err(|error| error.if_not_permitted(super::tables::AS_OWNER))?;
            }
        }
        if let Some(warning) = &plan.warning {
            writeln!(self.out, "warning: {warning}")?;
        }
        Ok(())
    }
}

async fn check(client: Option<&Client>, outbox: &Outbox, facts: &TableFacts, name: &TableName) -> Fallible {
    if name.name.len() > NAME_BYTES_MAX {
        return refuse(
            format!("the name of the table {name} would exceed the limit of {NAME_BYTES_MAX} bytes"),
            "give the outbox a shorter name",
        );
    }
    if let Some(entry) = outbox.list.entry_of(&facts.schema, &name.name) {
        let setting = &outbox.list.entries()[entry].settings.name;
        let kind = if outbox.list.is_pattern(entry) { "pattern" } else { "section" };
        return refuse(
            format!(
                "the {kind} {setting} matches {name}, which cannot be both an outbox and a table of scheduled events"
            ),
            format!("change the {kind} so that it does not match that name"),
        );
    }
    if let Some(column) = facts.column("available_at")
        && !TIMES.contains(&column.value_type_oid)
    {
        return refuse(
            format!("available_at of {} has the type {}, which is not a timestamp", facts.sql(), column.type_name),
            "rename that column, or change its type to timestamptz",
        );
    }
    if let Some(client) = client
        && scheduled::is_name_taken(client, name).await?
    {
        return refuse(format!("{name} exists, and is not a table of scheduled events"), "rename it");
    }
    Ok(())
}

fn creation(outbox: &str, scheduled: &str) -> SetupStep {
    let words = [("outbox_messages", outbox), ("outbox_messages_scheduled", scheduled)];
    let title = format!("table {scheduled} and function walpost.release_scheduled()");
    let table = SetupStep::todo(SetupObjectKind::Piece, title.clone(), fill(SCHEDULED_FILE, &words))
        .announcing(format!("CREATE TABLE {scheduled} (LIKE {outbox} INCLUDING ALL), with a due time"));
    SetupStep::joined(SetupObjectKind::Piece, title, vec![release_functions(), table])
}

/// Returns the step for the functions that both kinds of scheduled events need.
pub(super) fn release_functions() -> SetupStep {
    let title = "the functions that release due events".to_owned();
    SetupStep::todo(SetupObjectKind::Piece, title, schema::condensed(RELEASE_FILE))
}

/// Returns the step that replaces only the functions, which are the same for every outbox.
pub(super) fn functions() -> SetupStep {
    let start = SCHEDULED_FILE.find("CREATE OR REPLACE FUNCTION").expect("the script ends with its function");
    let sql = [RELEASE_FILE, &SCHEDULED_FILE[start..]].map(without_comments).join("\n");
    SetupStep::todo(SetupObjectKind::Piece, "new version of function walpost.release_scheduled()".to_owned(), sql)
}

fn grants(outbox: &str, scheduled: &str, role: &str) -> SetupStep {
    let relay = quote_ident(role);
    let words = [
        ("outbox_messages", outbox),
        ("sequence_grants", &sequence_grants(outbox, role)),
        ("outbox_messages_scheduled", scheduled),
        ("scheduled_text", &quote_literal(scheduled)),
        ("relay", &relay),
        ("relay_text", &quote_literal(role)),
    ];
    let title = format!("relay privileges for role {relay} on {scheduled}");
    SetupStep::todo(SetupObjectKind::Grants, title, block(statement!(scheduled, grants), &words))
        .announcing(format!("GRANT SELECT, UPDATE, DELETE ON {scheduled} TO {relay}, if that table exists"))
        .announcing(format!("GRANT INSERT ON {outbox} TO {relay}, and USAGE on its sequences, in the same case"))
}

/// Returns the loop that lets a role use the sequences of an insert, for a block with the variable `sequence`.
pub(super) fn sequence_grants(outbox: &str, role: &str) -> String {
    let words = [("outbox_text", &*quote_literal(outbox)), ("relay_text", &quote_literal(role))];
    fill(&indented(statement!(scheduled, sequence_grants), 4), &words)
}

async fn zone_warning(client: Option<&Client>) -> Fallible<Option<String>> {
    let Some(client) = client else { return Ok(None) };
    let Some(zone) = creation_time::zone_unless_utc(client).await? else { return Ok(None) };
    Ok(Some(format!(
        "an available_at without an offset is read in the time zone of the application's session, which is \
         {zone} by default; write each time with its offset"
    )))
}
