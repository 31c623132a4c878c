//! Checks the tables of a list that are missing, dropped, or waiting to join.

use super::{CheckResult, CheckSeverity};
use crate::config::{Outbox, Settings, Table, TableOrigin, TableState};
use crate::connect;
use crate::database::catalog::{self, InspectedTable, columns};
use crate::database::state::{definition, table_list};
use crate::features::joining::joiner::JoinAttempts;
use crate::features::joining::{self, JoinError};
use crate::postgres::{QueryError, SqlSession};
use crate::units::counted;

/// Returns one table of each entry, apart from the table that is checked together with the slot.
pub(super) async fn further_tables(settings: &Settings) -> Vec<Table> {
    if settings.sections.is_empty() {
        return Vec::new();
    }
    let listed = async {
        let (_, session) = connect::postgres(settings, "walpost doctor").await.ok()?;
        definition::apply(&session, settings).await.ok()
    };
    listed.await.iter().flat_map(Outbox::sample_tables).skip(1).collect()
}

pub(super) async fn checks(session: &SqlSession, outbox: &Outbox) -> Result<Vec<CheckResult>, QueryError> {
    const WHY: &str = "these rows do not reach Kafka";
    let left = table_list::undecided_warning(session, outbox).await?;
    let mut checks =
        Vec::from_iter(left.map(|warning| CheckResult::of(CheckSeverity::Warn, "table.backlog", WHY, warning)));
    let list = &outbox.list;
    for (index, entry) in list.entries().iter().enumerate() {
        let name = &entry.settings.name;
        let count = list.tables().iter().filter(|it| it.entry == index && it.state != TableState::Gone).count();
        checks.extend(match (list.is_pattern(index), count) {
            (true, 0) => Some(CheckResult::warn(
                "table.pattern",
                format!("{name} matches no table"),
                "a relay publishes nothing for it until a matching table is created",
                "check the pattern",
            )),
            (true, _) => {
                Some(CheckResult::ok("table.pattern", format!("{name} matches {}", counted(count as u64, "table"))))
            }
            (false, 0) => Some(CheckResult::warn(
                "table.exists",
                format!("{name}: the table was dropped"),
                "the other tables continue without it",
                "remove its section from the settings",
            )),
            (false, _) => None,
        });
    }
    if let Some((_, problem)) = JoinAttempts::default().problem(outbox, true) {
        checks.push(CheckResult::of(CheckSeverity::Fail, "table.exists", WHY, problem));
    }
    let waiting = list
        .tables()
        .iter()
        .filter(|it| matches!(it.state, TableState::Waiting(origin) if !matches!(origin, TableOrigin::Replaces(_))));
    let version = session.server_version();
    let first = waiting.clone().take(1).map(|table| outbox.for_table(table)).collect();
    for table in catalog::inspect_tables(session, version, first).await? {
        let names = table_list::some_of(&Vec::from_iter(waiting.clone().map(|table| table.name.to_string())));
        let saw = format!("waiting to join the publication: {names}");
        let mut checked = joining::check(session, version, &table).await;
        if checked.is_ok() && joining::has_undecided_rows(session, &table.table, &table.facts).await? {
            checked = Err(JoinError::undecided());
        }
        checks.push(match checked {
            Ok(_) => {
                CheckResult::warn("table.waiting", saw, WHY, "start the relay, or run `walpost setup` as the owner")
            }
            Err(error) => CheckResult::fail(
                "table.waiting",
                format!("{saw}; {}", error.diagnosis().reason),
                WHY,
                &error.diagnosis().remedy,
            ),
        });
    }
    Ok(checks)
}

/// Reports the first of several tables whose message ids are not unique across tables.
pub(super) fn message_ids(tables: &[InspectedTable]) -> Option<CheckResult> {
    let mut tables = tables.iter().filter(|inspected| inspected.table.outbox.kind().separates_tables());
    let problem = tables.find_map(|inspected| columns::without_own_ids(&inspected.table, &inspected.facts))?;
    Some(CheckResult::of(CheckSeverity::Fail, "table.message_id", "a row without a message id is parked", problem))
}
