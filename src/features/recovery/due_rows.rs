//! Applies the rule for due rows to a recovery or a backfill.

use super::rows::Occasion;
use crate::config::Table;
use crate::database::catalog::{TableFacts, due_column};
use crate::database::rows::due_rule::{self, DueRule};
use crate::database::slot_admin::refuse_if;
use crate::failure::Fallible;
use crate::features::recovery::Recovery;
use crate::message::outbox::Mapping;

impl Recovery<'_> {
    /// Returns the SQL expression for the standing of a row, if the table has a due time.
    pub(super) async fn standing_sql(
        &self,
        table: &Table,
        facts: &TableFacts,
        mapping: &Mapping,
        occasion: Occasion<'_>,
    ) -> Fallible<Option<String>> {
        let Some(rule) = DueRule::of(table, facts, mapping) else { return Ok(None) };
        refuse_if(due_column::unknown_zone(table, facts))?;
        let outage_start = match occasion {
            Occasion::Gap(gap) => gap.details.lost_slot().and_then(|lost| lost.outage_start.clone()),
            // The polling relay would have sent the overdue rows in their order, too.
            Occasion::Slot { .. } if self.kind.is_backfill() => None,
            Occasion::Slot { .. } => due_rule::outage_start(&self.control, &table.postgres.slot, facts.oid).await?,
        };
        Ok(Some(rule.standing(outage_start.as_deref())))
    }
}
