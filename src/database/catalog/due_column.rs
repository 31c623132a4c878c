//! Decides whether the rows of a table can wait for their due time, and describes that column in SQL. The rule itself is
//! in `src/message/outbox/due.rs`.

use super::{ColumnFacts, GeneratedKind, TableFacts, columns};
use crate::config::{InferredColumn, Preset, Table};
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping, is_schedule};
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::oid::{DATE, INTEGERS, TIMES, TIMESTAMP, TIMESTAMPTZ};
use crate::postgres::{Client, QueryError, grants_command, query};

/// The alternative to every remedy for a due column.
pub(crate) const OR_IGNORE: &str = "or set columns.available_at = \"\" to publish every row when it commits";

/// The column that says when the rows of a table are due.
#[derive(Clone, Debug)]
pub(crate) struct DueColumnFacts {
    pub column: ColumnFacts,
    /// The quoted column of the creation time, if it is a timestamp without a zone.
    pub local_creation: Option<String>,
    /// The quoted column of the creation time, if it is a timestamp with a zone.
    absolute_creation: Option<String>,
    zone: Option<String>,
}

impl DueColumnFacts {
    pub(crate) fn of(table: &Table, facts: &TableFacts, mapping: &Mapping) -> Option<DueColumnFacts> {
        let column = facts.column(mapping.column_name(Field::AvailableAt)?)?.clone();
        let created = mapping.column_name(Field::CreatedAt).and_then(|name| facts.column(name));
        let creation_of = |type_oid| created.filter(|it| it.value_type_oid == type_oid).map(|it| quote_ident(&it.name));
        Some(DueColumnFacts {
            column,
            local_creation: creation_of(TIMESTAMP),
            absolute_creation: creation_of(TIMESTAMPTZ),
            zone: table.own.columns.time_zone.clone(),
        })
    }

    fn has_no_zone(&self) -> bool {
        matches!(self.column.value_type_oid, DATE | TIMESTAMP)
    }

    /// Returns whether the zone must be derived from the creation time.
    pub(crate) fn needs_offset(&self) -> bool {
        self.has_no_zone() && self.zone.is_none()
    }

    /// Returns the SQL expression for a row's due time, given one for its offset in seconds.
    pub(crate) fn sql(&self, offset: &str) -> String {
        let name = quote_ident(&self.column.name);
        let time = if INTEGERS.contains(&self.column.value_type_oid) {
            let unit = format!(
                "CASE WHEN {name} < 1e11 THEN 1 WHEN {name} < 1e14 THEN 1e3 WHEN {name} < 1e17 THEN 1e6 ELSE 1e9 END"
            );
            format!("to_timestamp(greatest({name}, 0) / {unit})")
        } else if self.has_no_zone() {
            format!("{name}::timestamp AT TIME ZONE {}", self.zone_sql(offset))
        } else {
            name
        };
        format!("coalesce({time}, '-infinity')")
    }

    /// Returns the SQL condition that a row is due more than two seconds after both the present and its creation.
    pub(crate) fn is_future(&self, offset: &str) -> String {
        if !is_time(&self.column) {
            return "false".to_owned();
        }
        let local = self.local_creation.iter().map(|time| format!("{time} AT TIME ZONE {}", self.zone_sql(offset)));
        let times = Vec::from_iter(local.chain(self.absolute_creation.clone()).chain(["now()".to_owned()]));
        format!("{} > greatest({}) + interval '2 s'", self.sql(offset), times.join(", "))
    }

    /// Returns the SQL expression for the present time as the application writes it, if the due time has no zone.
    pub(crate) fn local_now(&self, offset: &str) -> Option<String> {
        self.has_no_zone().then(|| format!("now() AT TIME ZONE {}", self.zone_sql(offset)))
    }

    fn zone_sql(&self, offset: &str) -> String {
        match &self.zone {
            // The colon keeps Postgres from reading a name such as CET as an abbreviation.
            Some(zone) => quote_literal(&format!(":{zone}")),
            None => format!("make_interval(secs => {offset})"),
        }
    }
}

/// Returns whether the table has a due time, even one that walpost cannot use.
pub(crate) fn is_mapped(table: &Table, facts: &TableFacts) -> bool {
    columns::mapping(table, facts).is_ok_and(|mapping| mapping.found(Field::AvailableAt).is_some())
}

/// Returns why a future row of this table could be published early, or could not be found again.
pub(crate) fn unusable(table: &Table, facts: &TableFacts) -> Option<Diagnosis> {
    let mapping = columns::mapping(table, facts).ok()?;
    let found = mapping.found(Field::AvailableAt)?.name();
    let name = facts.sql();
    let Some(due) = DueColumnFacts::of(table, facts, &mapping).filter(|due| is_time(&due.column)) else {
        return Some(Diagnosis::new(
            format!("the due time {found} of {name} is not a whole column with a timestamp or an integer"),
            format!("name such a column in columns.available_at, {OR_IGNORE}"),
        ));
    };
    if !columns::identity(table, facts).is_unique {
        return Some(Diagnosis::new(
            format!("{name} has the due time {found}, but no primary key by which a waiting row could be found"),
            format!("add a primary key, {OR_IGNORE}"),
        ));
    }
    (due.needs_offset() && due.local_creation.is_none())
        .then(|| unknown_zone(facts, &due, "the table has no creation time of the same type that would reveal it"))
}

pub(crate) fn unknown_zone(facts: &TableFacts, due: &DueColumnFacts, why: &str) -> Diagnosis {
    Diagnosis::new(
        format!("the due time {} of {} has no time zone, and {why}", quote_ident(&due.column.name), facts.sql()),
        format!("set columns.time_zone to the zone in which the application writes it, such as \"UTC\", {OR_IGNORE}"),
    )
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
    (is_mapped(&table, facts) && unusable(&table, facts).is_none()).then_some(table)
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
            Installation::Missing => "is not set up",
            Installation::NotPermitted => "may not be used by this role",
            Installation::Usable => return None,
        };
        Some(Diagnosis::new(
            format!("{table_name} has a due time, but walpost.waiting_rows, which lists its future rows, {state}"),
            format!("run `{}` as the owner, {OR_IGNORE}", grants_command()),
        ))
    }
}
