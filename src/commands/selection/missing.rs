//! Collects what a selection has asked for and no table has, so that a command does not report success for it.

use std::collections::BTreeSet;

use super::FilterArgs;
use crate::database::catalog::TableFacts;
use crate::database::rows::criteria::{RowCriteria, RowIds};
use crate::database::rows::scans::ScanKind;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::pruned_rows::PrunedRows;
use crate::message::outbox::{Field, Mapping};
use crate::postgres::Client;
use crate::units::list_first;

const NAMED_MAX: usize = 100;

/// The parts of a selection that have not been found so far.
#[derive(Debug, Default)]
pub(in crate::commands) struct Missing {
    pub keys: BTreeSet<String>,
    pub message_ids: BTreeSet<String>,
    /// The options with one value, which every selected row meets.
    others: Vec<String>,
    /// The first reason why a period or a range of ids is incomplete.
    pruned: Option<String>,
}

impl Missing {
    /// Begins with every value that the criteria name.
    pub(in crate::commands) fn all_of(criteria: &RowCriteria) -> Missing {
        let ids = criteria.ids.iter().map(|ids| match ids {
            RowIds::One(id) => format!("--id {id:?}"),
            RowIds::Range(first, last) => format!("--id {first}..{last}"),
        });
        Missing {
            keys: criteria.keys.iter().cloned().collect(),
            message_ids: criteria.message_ids.iter().cloned().collect(),
            others: ids.chain(criteria.aggregate_type.iter().map(|name| format!("--type {name:?}"))).collect(),
            pruned: None,
        }
    }

    /// Adds the options that narrow the criteria.
    pub(in crate::commands) fn with(mut self, filter: &FilterArgs) -> Missing {
        self.others.extend(filter.given());
        self
    }

    /// Returns whether a key or a message id is missing.
    pub(in crate::commands) fn has_values(&self) -> bool {
        !self.keys.is_empty() || !self.message_ids.is_empty()
    }

    /// Notes that an event has met the selection.
    pub(in crate::commands) fn note_match(&mut self, criteria: &RowCriteria) {
        self.others.clear();
        for (missing, named) in [(&mut self.keys, &criteria.keys), (&mut self.message_ids, &criteria.message_ids)] {
            if named.len() == 1 {
                missing.clear();
            }
        }
    }

    /// Removes the values of the rows that meet `condition`, of which the table must have at least one.
    pub(in crate::commands) async fn note_rows(
        &mut self,
        client: &Client,
        (table, mapping): (&TableFacts, &Mapping),
        criteria: &RowCriteria,
        condition: &str,
        scan: ScanKind,
    ) -> Fallible {
        self.note_match(criteria);
        for (field, missing) in [(Field::AggregateId, &mut self.keys), (Field::MessageId, &mut self.message_ids)] {
            let values = Vec::from_iter(missing.iter().cloned());
            for value in
                crate::database::rows::criteria::found(client, (table, mapping), field, &values, condition, scan)
                    .await?
            {
                missing.remove(value);
            }
        }
        Ok(())
    }

    /// Notes whether the period or the range of ids begins among the rows that walpost has deleted.
    pub(in crate::commands) async fn note_pruning(
        &mut self,
        client: &Client,
        (table, mapping): (&TableFacts, &Mapping),
        criteria: &RowCriteria,
        pruned: &PrunedRows,
    ) -> Fallible {
        let names_rows = !criteria.message_ids.is_empty() || matches!(criteria.ids, Some(RowIds::One(_)));
        if names_rows || self.pruned.is_some() {
            return Ok(());
        }
        if pruned.cuts_period(criteria) {
            self.pruned = Some(format!("the period may be incomplete, because {pruned}"));
        } else if pruned.cuts_range(client, table, mapping, criteria).await? {
            self.pruned = Some(format!("the range of ids is incomplete, and {pruned}"));
        }
        Ok(())
    }

    /// Fails if anything is missing. `noun` says what the command has looked for.
    pub(in crate::commands) fn finish(self, noun: &str, remedy: &str) -> Fallible {
        let keys = self.keys.iter().map(|key| format!("--key {key:?}"));
        let message_ids = self.message_ids.iter().map(|id| format!("--message-id {id:?}"));
        let options = Vec::from_iter(keys.chain(message_ids).chain(self.others));
        let mut reasons = Vec::new();
        if !options.is_empty() {
            reasons.push(format!("the selection has no {noun} for {}", list_first(options.iter(), NAMED_MAX)));
        }
        reasons.extend(self.pruned);
        if reasons.is_empty() {
            return Ok(());
        }
        Err(Failure::new(FailureKind::CheckFailed, reasons.join(", and "), remedy))
    }
}
