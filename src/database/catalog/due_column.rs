//! Decides whether the rows of a table can wait for their due time, and describes that column in SQL. The rule for a
//! streamed row is in `src/message/outbox/due.rs`, and that for a row of the table in `src/database/rows/due_rule.rs`.

use super::{ColumnFacts, GeneratedKind, TableFacts, columns};
use crate::config::{InferredColumn, Preset, Table};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping, is_schedule};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::oid::{DATE, INTEGERS, TIMES, TIMESTAMP};
use crate::postgres::{Client, DEFAULT_ZONE, QueryError, grants_command, query};

/// The alternative to every remedy for a due column.
pub(crate) const OR_IGNORE: &str = "or set columns.available_at = \"\" to publish every row when it commits";

/// The column that says when the rows of a table are due.
#[derive(Clone, Debug)]
pub(crate) struct DueColumnFacts {
    pub column: ColumnFacts,
    /// The column of the creation time, if it has a time of day.
    pub created: Option<ColumnFacts>,
    /// An SQL expression for the zone of the times that have none.
    pub zone: Option<String>,
}

impl DueColumnFacts {
    pub(crate) fn of(table: &Table, facts: &TableFacts, mapping: &Mapping) -> Option<DueColumnFacts> {
        let column = facts.column(mapping.column_name(Field::AvailableAt)?)?.clone();
        let created = mapping.column_name(Field::CreatedAt).and_then(|name| facts.column(name));
        Some(DueColumnFacts {
            column,
            created: created.filter(|column| has_time_of_day(column)).cloned(),
            zone: zone_sql(table),
        })
    }

    /// Returns whether `columns.time_zone` is needed, but not set.
    pub(crate) fn lacks_zone(&self) -> bool {
        has_no_zone(&self.column) && self.zone.is_none()
    }

    /// Returns the SQL expression for a row's due time. A row without one has always been due.
    pub(crate) fn sql(&self) -> String {
        format!("coalesce({}, '-infinity')", self.time_in(&self.column))
    }

    /// Returns the SQL expression for the time in one of the table's columns.
    pub(crate) fn time_in(&self, column: &ColumnFacts) -> String {
        let name = quote_ident(&column.name);
        if INTEGERS.contains(&column.value_type_oid) {
            let unit = format!(
                "CASE WHEN {name} < 1e11 THEN 1 WHEN {name} < 1e14 THEN 1e3 WHEN {name} < 1e17 THEN 1e6 ELSE 1e9 END"
            );
            return format!("to_timestamp(CASE WHEN {name} < 0 THEN 0 ELSE {name} END / {unit})");
        }
        if !has_no_zone(column) {
            return name;
        }
        let in_zone = |zone: &str| format!("({name}::timestamp AT TIME ZONE {zone})");
        match &self.zone {
            Some(zone) => in_zone(zone),
            // This is a creation time or a mark. The later reading makes a row ordinary in case of doubt.
            None => format!("greatest({}, {})", in_zone("'UTC'"), in_zone(DEFAULT_ZONE)),
        }
    }
}

/// Returns `columns.time_zone` as an SQL literal. The colon keeps Postgres from reading CET as an abbreviation.
pub(crate) fn zone_sql(table: &Table) -> Option<String> {
    table.own.columns.time_zone.as_ref().map(|zone| quote_literal(&format!(":{zone}")))
}

pub(crate) fn has_no_zone(column: &ColumnFacts) -> bool {
    matches!(column.value_type_oid, DATE | TIMESTAMP)
}

pub(crate) fn has_time_of_day(column: &ColumnFacts) -> bool {
    is_time(column) && column.value_type_oid != DATE
}

/// Returns whether the table has a due time, even one that walpost cannot use.
pub(crate) fn is_mapped(table: &Table, facts: &TableFacts) -> bool {
    columns::mapping(table, facts).is_ok_and(|mapping| mapping.found(Field::AvailableAt).is_some())
}

/// Returns why the table's due time is no time, or why a waiting row could not be found again.
pub(crate) fn unusable(table: &Table, facts: &TableFacts) -> Option<Diagnosis> {
    let mapping = columns::mapping(table, facts).ok()?;
    let found = mapping.found(Field::AvailableAt)?.name();
    let name = facts.sql();
    if !DueColumnFacts::of(table, facts, &mapping).is_some_and(|due| is_time(&due.column)) {
        return Some(Diagnosis::new(
            format!("the due time {found} of {name} is not a whole column with a timestamp or an integer"),
            format!("name such a column in columns.available_at, {OR_IGNORE}"),
        ));
    }
    let identity = columns::identity(table, facts);
    if identity.is_unique {
        return None;
    }
    let key = identity.names();
    Some(match facts.columns.iter().find(|column| column.key && !key.contains(&column.name)) {
        Some(changing) => Diagnosis::new(
            format!(
                "{name} has the due time {found}, but its primary key includes {}, which can change while a row waits",
                quote_ident(&changing.name)
            ),
            format!("replace the primary key with one that lacks this column, {OR_IGNORE}"),
        ),
        None => Diagnosis::new(
            format!("{name} has the due time {found}, but no primary key by which a waiting row could be found"),
            format!("add a primary key, {OR_IGNORE}"),
        ),
    })
}

/// Asks for `columns.time_zone` if the table needs it. Nothing may compare its due times with the present until then.
pub(crate) fn unknown_zone(table: &Table, facts: &TableFacts) -> Option<Diagnosis> {
    let due = DueColumnFacts::of(table, facts, &columns::mapping(table, facts).ok()?)?;
    if !due.lacks_zone() {
        return None;
    }
    Some(Diagnosis::new(
        format!("the due time {} of {} has no time zone", quote_ident(&due.column.name), facts.sql()),
        format!(
            "set columns.time_zone to the zone in which the application writes it, which `walpost doctor` proposes, \
             {OR_IGNORE}"
        ),
    ))
}

/// Returns the columns that could be the due time, unless the table has one or a setting has decided against it.
pub(crate) fn candidates<'a>(table: &Table, facts: &'a TableFacts, mapping: &Mapping) -> Vec<&'a ColumnFacts> {
    if mapping.found(Field::AvailableAt).is_some() || table.own.columns.optional.contains(Field::AvailableAt.name()) {
        return Vec::new();
    }
    let is_mark = |name: &String| mapping.mark().is_some_and(|mark| mark.columns().any(|column| column == name));
    let is_creation = |name: &str| mapping.column_name(Field::CreatedAt).is_some_and(|created| **created == *name);
    facts.columns.iter().filter(|it| is_time(it) && !is_mark(&it.name) && !is_creation(&it.name)).collect()
}

/// Asks about a column that is named like a due time, and that the relay ignores.
pub(crate) fn undecided(table: &Table, facts: &TableFacts) -> Option<Diagnosis> {
    let mapping = columns::mapping(table, facts).ok()?;
    let parks_rows = |column: &ColumnFacts| mapping.undecided().iter().any(|new| new.name == column.name);
    let column = candidates(table, facts, &mapping).into_iter().find(|it| is_schedule(&it.name) && !parks_rows(it))?;
    Some(question(facts, &column.name, ""))
}

/// Asks whether a column is the due time. `evidence` completes the first sentence.
pub(crate) fn question(facts: &TableFacts, column: &str, evidence: &str) -> Diagnosis {
    Diagnosis::new(
        format!("the column {} of {} may say when a row is due{evidence}", quote_ident(column), facts.sql()),
        format!("set columns.available_at = {column:?} to let each row wait for that time, {OR_IGNORE}"),
    )
}

/// Returns the table with a column `available_at` in its mapping, if that column is new and a new outbox would use it.
pub(crate) fn with_later_column(table: &Table, facts: &TableFacts) -> Option<Table> {
    let name = Field::AvailableAt.name();
    let is_plain = facts.column(name)?.generated == GeneratedKind::No;
    let is_new = columns::mapping(table, facts).ok()?.undecided().iter().any(|column| column.name == name);
    if !is_plain || !is_new || matches!(table.own.preset, Some(Preset::Laravel | Preset::EventRouter)) {
        return None;
    }
    let mut table = table.clone();
    let chosen = InferredColumn { column: name.to_owned(), by_name: false };
    table.own.columns.inferred.as_mut()?.fields.insert(name.to_owned(), Some(chosen));
    let problem = unusable(&table, facts).or(unknown_zone(&table, facts));
    (is_mapped(&table, facts) && problem.is_none()).then_some(table)
}

pub(crate) fn is_time(column: &ColumnFacts) -> bool {
    TIMES.contains(&column.value_type_oid) || column.value_type_oid == DATE || INTEGERS.contains(&column.value_type_oid)
}

/// Returns why a row of the table must not be deleted and inserted again, which is how it is released.
pub(crate) async fn deletion_effect(client: &Client, facts: &TableFacts) -> Result<Option<Diagnosis>, QueryError> {
    let catalog = query::read(client, "the table's triggers");
    let effect: Option<String> = catalog.first(statement!(waiting_rows, deletion_effect), &[&facts.oid]).await?;
    Ok(effect.map(|effect| {
        Diagnosis::new(
            format!("walpost releases a due row of {} by deleting and inserting it, but {effect}", facts.sql()),
            format!("drop that object, {OR_IGNORE}"),
        )
    }))
}

/// Whether `walpost.waiting_rows` and its functions can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Installation {
    Missing,
    NotPermitted,
    Usable,
}

impl Installation {
    pub(crate) async fn read(client: &Client) -> Result<Installation, QueryError> {
        let catalog = query::read(client, "the tables of schema walpost");
        Ok(match catalog.one(statement!(waiting_rows, is_installed), &[]).await? {
            (false, _) => Installation::Missing,
            (true, false) => Installation::NotPermitted,
            (true, true) => Installation::Usable,
        })
    }

    /// Returns why the rows of a table cannot be listed.
    pub(crate) fn problem(self, table_name: &str) -> Option<Diagnosis> {
        let state = match self {
            Installation::Missing => "is not set up for this release",
            Installation::NotPermitted => "may not be used by this role",
            Installation::Usable => return None,
        };
        Some(Diagnosis::new(
            format!("{table_name} has a due time, but walpost.waiting_rows, which lists its future rows, {state}"),
            format!("run `{}` as the owner, {OR_IGNORE}", grants_command()),
        ))
    }
}
