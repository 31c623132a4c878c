//! Finds the other users of a database that walpost's objects affect: backups, logical replicas and triggers.

use super::exposure::{self, ClosedTables};
use super::{Inspection, TableFacts};
use crate::config::{AfterPublish, Outbox, Settings, Table};
use crate::database::encoding::Schema;
use crate::diagnosis::Diagnosis;
use crate::postgres::{Client, QueryError, query};

const WHAT: &str = "the other users of the database";

/// Something that may stop working because of walpost.
pub(crate) struct SideEffect {
    /// The name of the check in `walpost doctor`.
    pub check: &'static str,
    pub consequence: &'static str,
    pub diagnosis: Diagnosis,
}

/// The publications that include walpost's tables, and the slots that may feed their subscribers.
pub(crate) struct LogicalReplicas {
    publications: Vec<String>,
    slots: Vec<String>,
    are_connected: bool,
}

impl LogicalReplicas {
    pub(crate) async fn read(client: &Client, settings: &Settings) -> Result<LogicalReplicas, QueryError> {
        let params: query::Params<'_> = &[&settings.postgres.outbox_name(), &settings.postgres.publication];
        let (publications, slots, are_connected) =
            query::read(client, WHAT).one(statement!(neighbors, replicas), params).await?;
        Ok(LogicalReplicas { publications, slots, are_connected })
    }

    /// Returns whether a new table or column in the schema `walpost` could stop a subscriber.
    pub(crate) fn may_exist(&self) -> bool {
        !self.publications.is_empty() && !self.slots.is_empty()
    }

    /// `lacks_outbox` means that the outbox table is yet to be created.
    fn side_effect(&self, lacks_outbox: bool) -> SideEffect {
        let slots = if self.slots.is_empty() { "none yet".to_owned() } else { self.slots.join(", ") };
        let reason = format!(
            "the publication {} is FOR ALL TABLES, so it includes the schema walpost (other slots: {slots})",
            self.publications.join(", ")
        );
        let mut remedy = String::from(
            "run the output of `walpost setup --print-schema` on each Postgres subscriber, as the owner of its \
             subscription; a subscriber that has stopped then continues",
        );
        if lacks_outbox {
            remedy += ". Also create the new outbox table there. If it is partitioned by day, the publication needs \
                       publish_via_partition_root, because walpost adds a partition every day";
        }
        SideEffect {
            check: "database.replicas",
            consequence: "a Postgres subscriber stops at the first row of a table or column that it lacks",
            diagnosis: Diagnosis::new(reason, remedy),
        }
    }
}

/// Returns a note if the application's migrations are Doctrine's, which fail on the schema `walpost`.
pub(crate) async fn schema_tool_note(client: &Client) -> Result<Option<&'static str>, QueryError> {
    let note = "Doctrine needs a schema_filter that ignores the schema walpost \
                (docs/tables.md#tools-that-compare-schemas)";
    let uses_doctrine: bool = query::read(client, WHAT).one(statement!(neighbors, uses_doctrine), &[]).await?;
    Ok(uses_doctrine.then_some(note))
}

/// Returns what an installation with these settings affects. `relay_role` is about to get a relay's privileges.
pub(crate) async fn side_effects(
    client: &Client,
    outbox: &Outbox,
    database: &Inspection,
    relay_role: Option<&str>,
) -> Result<Vec<SideEffect>, QueryError> {
    let mut effects = of_schema(client, outbox, database, relay_role).await?;
    for inspected in super::inspect_tables(client, database.version, outbox.sample_tables()).await? {
        effects.extend(of_cleanup(client, &inspected.table, &inspected.facts).await?);
    }
    Ok(effects)
}

/// Returns what the objects that `setup` creates affect.
async fn of_schema(
    client: &Client,
    outbox: &Outbox,
    database: &Inspection,
    relay_role: Option<&str>,
) -> Result<Vec<SideEffect>, QueryError> {
    let is_changing = matches!(database.schema, Schema::Missing | Schema::Outdated);
    let lacks_outbox = database.table().is_none() && outbox.kind().requires_its_table();
    let catalog = query::read(client, WHAT);
    let mut effects = Vec::new();
    let closed = exposure::closed_tables(client, &exposure::outbox_oids(outbox, database.table())).await?;
    let params: query::Params<'_> = &[&relay_role, &closed.partition_oids];
    let roles = catalog.all::<String>(statement!(neighbors, dumping_roles), params).await?.join(", ");
    if !roles.is_empty() {
        effects.push(SideEffect {
            check: "database.backups",
            consequence: "pg_dump fails for a role that cannot read every table",
            diagnosis: Diagnosis::new(
                format!("these roles can read everything but walpost's own tables: {roles}"),
                dump_remedy(&roles, &closed),
            ),
        });
    }
    let replicas = LogicalReplicas::read(client, outbox).await?;
    if !replicas.publications.is_empty() && (is_changing || lacks_outbox || !replicas.are_connected) {
        effects.push(replicas.side_effect(lacks_outbox));
    }
    let triggers = catalog.all::<String>(statement!(neighbors, event_triggers), &[]).await?.join(", ");
    if is_changing && !triggers.is_empty() {
        effects.push(SideEffect {
            check: "database.event_triggers",
            consequence: "an event trigger can reject, replicate or alter walpost's tables",
            diagnosis: Diagnosis::new(
                format!("`walpost setup` fires these event triggers: {triggers}"),
                "let them ignore the schema walpost if they do more than log; `walpost setup --print` shows the statements",
            ),
        });
    }
    Ok(effects)
}

fn dump_remedy(roles: &str, closed: &ClosedTables) -> String {
    const CONDITION: &str = "if such a role makes backups or schema dumps";
    // `setup` would revoke a grant on the tables again.
    if closed.has_row_security {
        return format!("{CONDITION}, run this as a superuser: GRANT pg_read_all_data TO {roles}");
    }
    let mut grants = vec![format!("GRANT USAGE ON SCHEMA walpost TO {roles}")];
    for kind in ["TABLES", "SEQUENCES"] {
        grants.push(format!("GRANT SELECT ON ALL {kind} IN SCHEMA walpost TO {roles}"));
        grants.push(format!("ALTER DEFAULT PRIVILEGES IN SCHEMA walpost GRANT SELECT ON {kind} TO {roles}"));
    }
    if let Some(partitions) = &closed.partition_names {
        grants.push(format!("GRANT SELECT ON {partitions} TO {roles}"));
    }
    format!("{CONDITION}, run this after `walpost setup`, as the same user: {}", grants.join("; "))
}

/// Returns what the configured cleanup of a table affects.
async fn of_cleanup(client: &Client, table: &Table, facts: &TableFacts) -> Result<Option<SideEffect>, QueryError> {
    let marks = table.own.after_publish == AfterPublish::Mark;
    let deletes = table.own.after_publish == AfterPublish::Delete || table.own.prune.older_than.is_some();
    let reactions: Vec<String> =
        query::read(client, WHAT).all(statement!(neighbors, reactions), &[&facts.oid, &marks, &deletes]).await?;
    Ok((!reactions.is_empty()).then(|| SideEffect {
        check: "table.triggers",
        consequence: "marking or deleting a row can then change other tables, or fail",
        diagnosis: Diagnosis::new(
            format!("cleanup of {} invokes {}", facts.sql(), reactions.join(", ")),
            "make sure that this is intended, or change after_publish and prune.older_than",
        ),
    }))
}
