//! Plans the steps that prepare a database for walpost: the table, the schema `walpost`, the publication, the grants
//! and the slot. The slot comes last, because it sees the catalog as it was at each change and must not be older than
//! its publication. This module does no I/O: `setup` runs the plan, and `setup --print` prints it.

use super::checkpoint::SCHEMA_VERSION;
use super::row_moves::{default_partition, unmarked_moves};
use super::slot::{self, SlotFacts};
use super::{COLUMN_LISTS, ColumnFacts, PublicationFacts, TableFacts, columns, exposure};
use crate::config::{Preset, Settings};
use crate::names::{TableName, quote_ident, quote_literal};
use crate::sql::{block, fill, without_comments};

mod grants;
pub(crate) mod ring;
pub(crate) mod schema;
mod step;

pub use step::{ScriptPart, SetupObjectKind, SetupStep};

/// How long a statement of the plan waits for a lock on the table. Writers queue behind it during that time. It
/// is below the default `deadlock_timeout`, so that walpost gives way before Postgres aborts another transaction.
const LOCK_TIMEOUT: &str = "500ms";
/// Sets the timeout for locks that block no writer. Postgres cancels an autovacuum only after `deadlock_timeout`.
pub const WAIT_FOR_VACUUM: &str = "SET LOCAL lock_timeout = '5s'";

/// The state that `setup` should reach.
#[derive(Clone, Debug)]
pub struct DesiredState<'a> {
    pub table: &'a TableName,
    pub publication: &'a str,
    pub slot: &'a str,
    /// The columns that the mapping uses. If they are unknown, all columns are published.
    pub columns: Option<Vec<String>>,
    /// The columns that identify a row or can hold it back, which a column list includes too.
    pub key: Vec<String>,
    /// Remove an existing column list, even if it keeps columns out of the stream.
    pub all_columns: bool,
    /// Remove a column list that is not wanted, even if nothing else requires a change of the publication.
    pub removes_list: bool,
    /// Create the table in this preset's form if it does not exist.
    pub create_table: Option<Preset>,
    /// Create the table as a ring of partitions. Only walpost's own form supports this.
    pub creates_ring: bool,
    /// Grant this role the privileges that a relay needs.
    pub grants: Option<&'a str>,
    /// The condition that a row must meet to be published.
    pub row_filter: Option<&'a str>,
    /// Add `row_filter` to an existing publication that has none.
    pub add_row_filter: bool,
    /// The columns that the role may update, to mark published rows. A new table gets its mark too.
    pub grant_update: Option<Vec<String>>,
    /// Whether the role may delete published rows.
    pub grant_delete: bool,
    /// Whether the role may empty old partitions.
    pub grant_drop: bool,
    /// Plan only what several tables share, with an empty publication. Each table then has its own plan.
    pub without_table: bool,
    /// Omit the grants that all tables share, because another plan of the same script has them.
    pub without_shared_grants: bool,
}

impl<'a> DesiredState<'a> {
    /// Requests only the publication and the slot that the settings name.
    pub fn new(settings: &'a Settings, table: &'a TableName) -> DesiredState<'a> {
        DesiredState {
            table,
            publication: &settings.postgres.publication,
            slot: &settings.postgres.slot,
            columns: None,
            key: Vec::new(),
            all_columns: false,
            removes_list: false,
            create_table: None,
            creates_ring: false,
            grants: None,
            row_filter: None,
            add_row_filter: false,
            grant_update: None,
            grant_delete: false,
            grant_drop: false,
            without_table: false,
            without_shared_grants: false,
        }
    }
}

/// The current state of the database.
#[derive(Clone, Debug, Default)]
pub struct CurrentState<'a> {
    pub version: u32,
    pub table: Option<&'a TableFacts>,
    pub publication: Option<&'a PublicationFacts>,
    pub slot: Option<&'a SlotFacts>,
    /// The version of the schema `walpost`.
    pub schema_version: Option<i32>,
    /// Whether an earlier release created the schema, so that it lacks what [`schema_upgrade`] adds.
    pub lacks_added_tables: bool,
    /// The schema in which a table with an unqualified name is created.
    pub current_schema: &'a str,
}

/// Explains how to run a statement that changes the publication without losing rows. A relay cannot know that no rows
/// are lost, so it would stop in the state `publication_changed` if it were streaming.
pub fn altered_by_hand(statement: &str) -> String {
    format!("stop the relay, run {statement}, then walpost setup --accept-gap (no row is missed), and start the relay")
}

/// Returns statements that lock tables in a mode that blocks writers. They first wait for an autovacuum in one that does
/// not.
pub fn lock_briefly(tables: &str, mode: &str) -> String {
    format!(
        "{WAIT_FOR_VACUUM};\nLOCK TABLE {tables} IN SHARE UPDATE EXCLUSIVE MODE;\n\
         SET LOCAL lock_timeout = '{LOCK_TIMEOUT}';\nLOCK TABLE {tables} IN {mode} MODE;\n"
    )
}

/// Returns a transaction that alters a publication while `tables` are locked against writes. Without the lock, the rows
/// of open transactions would never be decoded.
pub fn alter_locked(publication: &str, tables: &str, actions: &[String]) -> String {
    let alter: String = actions.iter().map(|action| format!("ALTER PUBLICATION {publication} {action}; ")).collect();
    format!("BEGIN; {}{alter}COMMIT", lock_briefly(tables, "SHARE").replace(";\n", "; "))
}

/// The steps of a setup in their order, and notes for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetupPlan {
    pub steps: Vec<SetupStep>,
    pub notes: Vec<String>,
    /// The index of the note that the relay's role needs the replication privilege.
    pub replication_note_index: Option<usize>,
}

impl SetupPlan {
    /// Removes the note about the replication privilege, for a role that is known to have it.
    pub fn omit_replication_note(&mut self) {
        if let Some(index) = self.replication_note_index.take() {
            self.notes.remove(index);
        }
    }

    /// Returns the SQL that fixes the publication. It is empty if nothing is missing.
    pub fn publication_script(&self) -> String {
        let missing = self.steps.iter().filter(|step| step.kind == SetupObjectKind::Publication && !step.done);
        missing.map(SetupStep::script).collect::<Vec<_>>().join("\n")
    }
}

/// Plans the steps that lead from the current state to the desired one.
pub fn plan(wanted: &DesiredState<'_>, present: &CurrentState<'_>) -> SetupPlan {
    let mut steps = Vec::new();
    let mut notes = Vec::new();
    let table_name = match (present.table, &wanted.table.schema) {
        (Some(table), _) => table.table_name(),
        (None, Some(_)) => wanted.table.clone(),
        (None, None) => TableName::qualified(present.current_schema, &wanted.table.name),
    };
    let table = table_name.to_string();
    if let Some(preset) = wanted.create_table.filter(|_| !wanted.without_table) {
        let title = format!("table {table}");
        steps.push(match present.table {
            Some(_) => SetupStep::done(SetupObjectKind::Table, title),
            None => table_creation(wanted, preset, &table_name, title),
        });
    }
    let title = "schema walpost".to_owned();
    steps.push(match present.schema_version {
        Some(version) if version >= SCHEMA_VERSION && !present.lacks_added_tables => {
            SetupStep::done(SetupObjectKind::Schema, title)
        }
        Some(_) => SetupStep::todo(SetupObjectKind::Schema, title, schema::upgrade()),
        None => SetupStep::todo(SetupObjectKind::Schema, title, schema::creation()),
    });
    if !wanted.without_table {
        publication_steps(wanted, present, &table, &mut steps, &mut notes);
    } else if present.publication.is_none() {
        let title = format!("publication {}", quote_ident(wanted.publication));
        steps.push(SetupStep::todo(SetupObjectKind::Publication, title, empty_publication(wanted.publication)));
    }
    if let (Some(table), Some(columns)) = (present.table, &wanted.columns) {
        let moves = [unmarked_moves(table, columns), default_partition(table), table.unpublished_partitions()];
        notes.extend(moves.iter().flatten().map(ToString::to_string));
    }
    let mut replication_note_index = None;
    if let Some(role) = wanted.grants {
        let role = quote_ident(role);
        steps.push(grants::step(wanted, present, &table_name, &role));
        replication_note_index = Some(notes.len());
        notes.push(replication_note(&role));
    }
    let title = format!("slot {}", wanted.slot);
    steps.push(match present.slot {
        Some(_) => SetupStep::done(SetupObjectKind::Slot, title),
        None => SetupStep::todo(SetupObjectKind::Slot, title, slot::creation(present.version, wanted.slot)),
    });
    SetupPlan { steps, notes, replication_note_index }
}

/// Returns the step that creates the outbox table. Its first piece is the table itself.
fn table_creation(wanted: &DesiredState<'_>, preset: Preset, name: &TableName, title: String) -> SetupStep {
    let table = name.to_string();
    let mut statements = if wanted.creates_ring {
        vec![ring::creation(name)]
    } else {
        // The table is new, so its index needs no guard, and Postgres can choose a free name for it.
        let unguarded = Vec::from_iter(table_file(preset).lines().filter(|line| !line.contains("$index$")));
        let file = unguarded.join("\n").replace("IF NOT EXISTS outbox_recent_rows ", "");
        let words = [("outbox_messages", &*table), ("table_text", &quote_literal(&table))];
        vec![fill(&file.replace("'outbox_messages'", "table_text"), &words)]
    };
    if let Some(mark) = wanted.grant_update.iter().flatten().find(|mark| !preset_table(preset).has_column(mark)) {
        statements.push(format!("ALTER TABLE {table} ADD COLUMN {} timestamptz;", quote_ident(mark)));
    }
    let mut pieces = vec![SetupStep::todo(SetupObjectKind::Table, title.clone(), statements.join("\n"))];
    if wanted.creates_ring {
        // Before Postgres 17, a partitioned table cannot have an identity column.
        pieces.extend([exposure::close_new_partitions(&table), sequence_rights(&table)]);
    }
    SetupStep::joined(SetupObjectKind::Table, title, pieces)
}

/// Plans the changes to the publication. It is changed only if rows or mapped columns would otherwise be missing. Any
/// other peculiarity may serve another subscriber, and only produces a note.
fn publication_steps(
    wanted: &DesiredState<'_>,
    present: &CurrentState<'_>,
    table: &str,
    steps: &mut Vec<SetupStep>,
    notes: &mut Vec<String>,
) {
    let name = quote_ident(wanted.publication);
    let title = format!("publication {name} for table {table}");
    let has_list = present.publication.is_some_and(|publication| publication.in_itself && publication.has_column_list);
    let needed = present.table.zip(wanted.columns.as_deref()).map(|(table, mapped)| {
        let names = table.columns.iter().map(|column| column.name.clone());
        names.filter(|name| mapped.contains(name) || wanted.key.contains(name)).collect::<Vec<String>>()
    });
    let listed = present.table.zip(needed.as_deref()).and_then(|(table, mapped)| {
        // A column list hides new columns from the relay, and makes Postgres refuse migrations, so only a generated
        // column gets one. An existing list may keep columns private, so it stays unless it names them all.
        let names: Vec<String> = table.columns.iter().map(|column| column.name.clone()).collect();
        let hides = |publication: &PublicationFacts| {
            publication.without(&names).iter().any(|it| !mapped.contains(&(*it).to_owned()))
        };
        let keeps_list = has_list && present.publication.is_some_and(hides) && !wanted.all_columns;
        (keeps_list || columns::has_generated(table, mapped)).then_some(mapped)
    });
    let entry = table_entry(table, listed, present.version);
    if entry != table && present.publication.is_none_or(|publication| !publication.covers()) {
        notes.push(format!("the publication lists only the columns of {table} that walpost needs, so Postgres will refuse to drop them \
             or to change their types; `walpost setup --all-columns` removes that list"));
    }
    let wanted_filter = wanted.row_filter.map(filter_clause).unwrap_or_default();
    let filtered = format!("{entry}{wanted_filter}");
    let lock = lock_briefly(table, "SHARE");
    let locked = |title, sql: String| {
        SetupStep::todo(SetupObjectKind::Publication, title, format!("{lock}{sql}")).in_transaction()
    };
    let replace = |entry: &str| {
        format!("ALTER PUBLICATION {name} DROP TABLE {table};\nALTER PUBLICATION {name} ADD TABLE {entry};")
    };
    let Some(publication) = present.publication else {
        let words = [("walpost", name.as_str()), ("outbox_messages", &filtered)];
        let create = fill(include_str!("../../../sql/010_publication.sql"), &words);
        steps.push(match present.slot {
            None => SetupStep::todo(SetupObjectKind::Publication, title, create),
            // A slot already exists, so without the lock the rows of open transactions would never be decoded.
            Some(_) => locked(title, create),
        });
        return;
    };
    // A relay can stream without the key, so only the owner's own `setup` changes the publication for it.
    let required = if wanted.removes_list && publication.owned { &needed } else { &wanted.columns };
    let missing: Vec<&str> = required.as_deref().map_or(Vec::new(), |columns| publication.without(columns));
    if !publication.covers() {
        steps.push(locked(title, format!("ALTER PUBLICATION {name} ADD TABLE {filtered};")));
    } else if publication.in_itself && (!missing.is_empty() || has_list && listed.is_none() && wanted.removes_list) {
        let added =
            if missing.is_empty() { "all columns".to_owned() } else { format!("columns {}", missing.join(", ")) };
        let title = format!("{added} of {table} in publication {name}");
        // Dropping the entry also drops its filter. It must be restored, or the publication would send rows that are
        // meant to be excluded, such as those of other shards.
        let filter = publication.row_filter().map(filter_clause).unwrap_or_default();
        steps.push(locked(title, replace(&(entry + &filter))));
    } else {
        steps.push(SetupStep::done(SetupObjectKind::Publication, title));
    }
    if !publication.inserts {
        let mut operations = publication.surplus_operations();
        operations.insert(0, "insert");
        let sql = format!("ALTER PUBLICATION {name} SET (publish = '{}');", operations.join(", "));
        steps.push(locked(format!("inserts in publication {name}"), sql));
    }
    let lacks_filter = wanted.row_filter.is_some() && publication.row_filter().is_none();
    if wanted.add_row_filter && lacks_filter && publication.in_itself {
        steps.push(locked(format!("row filter of {table} in publication {name}"), replace(&filtered)));
    }
    let surplus = publication.surplus_operations();
    if !surplus.is_empty() {
        notes.push(format!(
            "publication {name} also publishes {}, which walpost does not relay; if no other program reads it: {}",
            surplus.join(", "),
            altered_by_hand(&format!("ALTER PUBLICATION {name} SET (publish = 'insert')"))
        ));
    }
    if let (Some(filter), None) = (publication.row_filter(), wanted.row_filter) {
        notes.push(format!("publication {name} omits every row for which {filter} is not true"));
    }
}

/// Returns the statement that creates the publication without a table.
pub fn empty_publication(name: &str) -> String {
    let statement = include_str!("../../../sql/010_publication.sql").replace(" FOR TABLE outbox_messages", "");
    fill(&statement, &[("walpost", &quote_ident(name))])
}

/// Returns the WHERE clause that follows a table in a publication.
pub(crate) fn filter_clause(filter: &str) -> String {
    format!(" WHERE ({filter})")
}

/// Returns statements that create or complete every table of the schema `walpost`, for a subscriber.
pub fn whole_schema() -> String {
    schema::for_subscriber()
}

/// Returns the note for the quoted role that `--grants` names.
fn replication_note(role: &str) -> String {
    format!(
        "role {role} also needs the replication privilege; if it lacks it, run this as a superuser: ALTER ROLE {role} \
         LOGIN REPLICATION (Amazon RDS: GRANT rds_replication TO {role})"
    )
}

/// Returns the step that completes a schema of an earlier release, and gives its roles the privileges on the new tables.
pub fn schema_upgrade() -> SetupStep {
    upgrade_step(schema::upgrade())
}

/// Like [`schema_upgrade`], for a schema of format 6. The privileges on its tables stay as they are.
pub(crate) fn upgrade_from_format_6() -> SetupStep {
    upgrade_step(schema::upgrade_from_format_6())
}

fn upgrade_step(sql: String) -> SetupStep {
    SetupStep::todo(SetupObjectKind::Schema, "new tables and columns of schema walpost".to_owned(), sql)
}

/// Returns the table's entry in a publication, with a column list if one is given and the server supports it.
pub(crate) fn table_entry(table: &str, columns: Option<&[String]>, version: u32) -> String {
    match columns {
        Some(columns) if version >= COLUMN_LISTS && !columns.is_empty() => {
            let columns: Vec<String> = columns.iter().map(|column| quote_ident(column)).collect();
            format!("{table} ({})", columns.join(", "))
        }
        _ => table.to_owned(),
    }
}

/// Returns the step that lets roles with INSERT on the table also use the sequences of its serial columns.
pub fn sequence_rights(table: &str) -> SetupStep {
    let sql = block(statement!(setup, sequence_rights), &[("table_text", &quote_literal(table))]);
    SetupStep::todo(SetupObjectKind::Piece, format!("the use of the sequences of {table}"), sql)
        .announcing(format!("GRANT USAGE TO PUBLIC on the sequence of each serial column of {table}"))
}

fn table_file(preset: Preset) -> &'static str {
    match preset {
        Preset::Walpost => include_str!("../../../sql/001_outbox_table.sql"),
        Preset::Laravel => include_str!("../../../sql/001_outbox_table_laravel.sql"),
        Preset::LaravelTopic => include_str!("../../../sql/001_outbox_table_laravel_topic.sql"),
        Preset::Debezium | Preset::EventRouter => include_str!("../../../sql/001_outbox_table_debezium.sql"),
    }
}

/// Describes the table that a preset would create. Only the names of its columns are accurate.
pub fn preset_table(preset: Preset) -> TableFacts {
    let statement = without_comments(table_file(preset));
    let definitions = statement.lines().take_while(|line| *line != ");").filter_map(|line| line.strip_prefix("    "));
    // A line with more indentation continues a definition.
    let names = definitions.filter_map(|line| line.split(' ').next()).filter(|name| !name.is_empty());
    let columns = names.map(|name| ColumnFacts { name: name.to_owned(), ..Default::default() }).collect();
    let name = "outbox_messages".to_owned();
    let replica_identity = "d".to_owned();
    TableFacts { name, replica_identity, estimated_rows: -1, has_primary_key: true, columns, ..Default::default() }
}

#[cfg(test)]
mod tests;
