//! What the settings of a table add to the plan of [`super::setup_plan`]: the row filter of a publication that is there, and the right to mark rows in
//! another column than `published_at`.

use super::setup_plan::{LOCK_TIMEOUT_S, Plan, Step, StepKind, Wanted, filter_clause, table_entry};
use super::{PublicationFacts, TableFacts};
use crate::names::quote_ident;
use crate::table::recovery::MARK;

impl Plan {
    /// Grants the right to mark rows by this column, which the settings name in place of [`MARK`].
    pub fn mark_by(&mut self, column: &str) {
        let right = |column| format!("GRANT UPDATE ({})", quote_ident(column));
        for step in self.steps.iter_mut().filter(|step| step.kind == StepKind::Grants) {
            step.sql = step.sql.replace(&right(MARK), &right(column));
        }
    }
}

/// What gives the condition of the settings to a publication that has none. None: it has one, or is not of this table alone.
pub fn filter_step(
    publication: &PublicationFacts,
    wanted: &Wanted<'_>,
    table: &TableFacts,
    version: u32,
) -> Option<Step> {
    let filter = wanted.row_filter.filter(|_| publication.in_itself && publication.row_filter().is_none())?;
    let (name, sql) = (quote_ident(wanted.publication), table.sql());
    let entry = table_entry(&sql, wanted.columns.as_deref(), version);
    let title = format!("row filter of {sql} in publication {name}");
    let sql = format!(
        "SET LOCAL lock_timeout = '{LOCK_TIMEOUT_S}s';\nLOCK TABLE {sql} IN SHARE MODE;\nALTER PUBLICATION {name} DROP TABLE {sql};\n\
         ALTER PUBLICATION {name} ADD TABLE {entry}{};",
        filter_clause(filter)
    );
    Some(Step::todo(StepKind::Publication, title, sql).in_transaction())
}
