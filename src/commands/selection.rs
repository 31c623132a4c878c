//! The options with which `find`, `replay` and `prune` select tables and rows.

use std::io::Write as _;
use std::time::Duration;

use jiff::Timestamp;

use super::Console;
use super::console::warn;
use crate::config::{self, Outbox, Table};
use crate::database::catalog::TableFacts;
use crate::database::catalog::scheduled::CatalogEntry;
use crate::database::rows::creation_time::{self, Readings};
use crate::database::rows::criteria::{CriteriaError, RowCriteria, RowIds, TimeBound};
use crate::database::rows::scans::{self, ScanKind};
use crate::database::state::table_list::some_of;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::outbox::{Field, Mapping};
use crate::names::shell_word;
use crate::postgres::Client;

mod filter;
mod missing;
mod time;

pub(super) use filter::FilterArgs;
pub(super) use missing::Missing;

/// The options, for use in a remedy.
pub(super) const OPTIONS: &str =
    "--key, --message-id, --id, --type, --event-type, --topic, --where, --since or --until";

/// The options that select rows. A row must meet all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct SelectionArgs {
    /// Select the rows with this key (aggregate_id); can be repeated
    #[arg(long = "key", value_name = "KEY", allow_hyphen_values = true)]
    pub keys: Vec<String>,
    /// Select the row with this message id, which its record has in the header id; can be repeated
    #[arg(long = "message-id", value_name = "ID")]
    pub message_ids: Vec<String>,
    /// Select the row with this value in its column id, or a range of ids such as 100..200
    #[arg(long = "id", value_name = "ID", value_parser = ids)]
    pub ids: Option<RowIds>,
    /// Select the rows with this aggregate_type
    #[arg(long = "type", value_name = "TYPE")]
    pub aggregate_type: Option<String>,
    /// Select the rows from this time on, such as 2026-12-01T08:00Z, or 2h for the last two hours; the default zone is
    /// UTC
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Select the rows from before this time or age
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Select the rows that are at least this old, such as 7d or 12h
    #[arg(long, value_name = "AGE", value_parser = config::duration, conflicts_with = "until")]
    pub older_than: Option<Duration>,
    /// Select rows only in this table, if the relay has several
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
}

fn ids(text: &str) -> Result<RowIds, &'static str> {
    let Some((first, last)) = text.split_once("..") else { return Ok(RowIds::One(text.to_owned())) };
    let number = |text: &str| text.trim().parse::<i64>().map_err(|_| "expected two integers, such as 100..200");
    let (first, last) = (number(first)?, number(last)?);
    if first <= last { Ok(RowIds::Range(first, last)) } else { Err("the first id must not be greater than the last") }
}

impl SelectionArgs {
    /// Returns whether no option selects among the rows of a table.
    pub(super) fn is_empty(&self) -> bool {
        *self == SelectionArgs { in_table: self.in_table.clone(), ..SelectionArgs::default() }
    }

    /// Resolves the times and ages with the server's clock.
    pub(super) async fn criteria(&self, client: &Client) -> Fallible<RowCriteria> {
        let SelectionArgs { keys, message_ids, ids, aggregate_type, since, until, older_than, .. } = self.clone();
        let until = until.or(older_than.map(|age| format!("{}ms", age.as_millis())));
        let now = TimeBound::server_time(client).await?;
        let (since, until) = (bound("--since", since, now)?, bound("--until", until, now)?);
        if since.as_ref().zip(until.as_ref()).is_some_and(|(since, until)| since.ms > until.ms) {
            return Err(Failure::new(FailureKind::Usage, "--since is not before --until", "exchange the two values"));
        }
        Ok(RowCriteria { since, until, ids, aggregate_type, keys, message_ids, ..RowCriteria::default() })
    }

    /// Returns the table that `--in-table` names, or else `all`.
    pub(super) fn tables(&self, outbox: &Outbox, all: Vec<Table>) -> Fallible<Vec<Table>> {
        let Some(name) = &self.in_table else { return Ok(all) };
        Ok(vec![outbox.named(name).ok_or_else(|| Failure::unknown_table(name))?])
    }

    /// Returns the tables for an `option` that applies to `postgres.table` by default, and warns about the others.
    pub(super) fn main_tables(&self, outbox: &Outbox, option: &str) -> Fallible<Vec<Table>> {
        let (main, others): (Vec<_>, Vec<_>) = outbox.tables().into_iter().partition(|table| table.listed.entry == 0);
        if self.in_table.is_none() && !others.is_empty() {
            let others = Vec::from_iter(others.into_iter().map(|table| table.own.name));
            let (all, next) = (some_of(&others), shell_word(&some_of(&others[..1])));
            let such_as = if others.len() > 1 { "an option such as " } else { "" };
            warn(&format!(
                "{option} applies only to postgres.table; for {all}, repeat the command with {such_as}`--in-table {next}`"
            ));
        }
        self.tables(outbox, main)
    }
}

fn bound(option: &str, text: Option<String>, now: Timestamp) -> Fallible<Option<TimeBound>> {
    let Some(text) = text else { return Ok(None) };
    let Some(time) = time::parse(&text, now) else {
        return Err(Failure::new(
            FailureKind::Usage,
            format!("{option} {text:?} is neither an age nor a time in the format of ISO 8601"),
            "write it like 2026-12-01T08:00Z or 2026-12-01T10:00+02:00, or like 2h for two hours ago",
        ));
    };
    Ok(Some(TimeBound::at(time, now)))
}

/// Prints how `--since` and `--until` were understood. If standard output is reserved, this goes to standard error.
pub(super) fn show_period(criteria: &RowCriteria, is_output_reserved: bool, console: &mut Console<'_>) -> Fallible {
    let period = match (&criteria.since, &criteria.until) {
        (Some(since), Some(until)) => format!("from {since} until {until}"),
        (Some(since), None) => format!("since {since}"),
        (None, Some(until)) => format!("before {until}"),
        (None, None) => return Ok(()),
    };
    Ok(console.dialog(is_output_reserved, |console| writeln!(console, "selecting the rows created {period}"))?)
}

/// Determines how the rows of a condition are found, and warns if Postgres must read all of a large table.
pub(super) async fn plan_scan(
    client: &Client,
    table: &TableFacts,
    mapping: &Mapping,
    criteria: &RowCriteria,
    condition: &str,
) -> Fallible<ScanKind> {
    let (scan, warning) = assess_scan(client, table, mapping, criteria, condition).await?;
    warning.iter().for_each(|warning| warn(warning));
    Ok(scan)
}

/// Does the same, but returns the warning.
pub(super) async fn assess_scan(
    client: &Client,
    table: &TableFacts,
    mapping: &Mapping,
    criteria: &RowCriteria,
    condition: &str,
) -> Fallible<(ScanKind, Option<String>)> {
    let (scan, mut warning) = (ScanKind::of(client, table, condition).await?, None);
    if scan == ScanKind::WholeTable {
        let selects_every_row = condition == RowCriteria::default().sql(table, mapping, Readings::Either)?;
        if !selects_every_row {
            warning = Some(scans::whole_table_warning(client, table, mapping, criteria).await?);
        }
        // This ends the scan if the command is interrupted. Servers on some systems reject it.
        let _ = client.batch_execute("SET client_connection_check_interval = '1s'").await;
    }
    Ok((scan, warning))
}

/// Prints the warnings about what a period means in a table, each once for a command.
#[derive(Default)]
pub(super) struct ZoneWarning {
    is_printed: bool,
    has_explained_releases: bool,
}

impl ZoneWarning {
    pub(super) async fn check(
        &mut self,
        client: &Client,
        table: &TableFacts,
        mapping: &Mapping,
        readings: Readings,
    ) -> Fallible {
        if !self.is_printed
            && let Some(warning) = creation_time::ambiguity(client, table, mapping, readings).await?
        {
            self.is_printed = true;
            warn(&warning);
        }
        let is_search = readings == Readings::Either;
        if is_search && !self.has_explained_releases {
            let has_due_column = mapping.found(Field::AvailableAt).is_some();
            if has_due_column || CatalogEntry::read(client, table.oid).await?.is_some() {
                self.has_explained_releases = true;
                warn("a scheduled event counts as created at its release, not when the application scheduled it");
            }
        }
        Ok(())
    }
}

/// Keeps the failures of single tables until a command has processed the others.
#[derive(Default)]
pub(super) struct TableFailures(Option<Failure>);

impl TableFailures {
    /// Returns `None` for a failure that concerns only this table.
    pub(super) fn tolerate<T>(&mut self, table: &Table, result: Fallible<T>) -> Fallible<Option<T>> {
        use FailureKind::{Configuration, NotPermitted, Temporary};
        match result {
            Err(error)
                if table.outbox.kind().separates_tables()
                    && matches!(error.kind(), Configuration | NotPermitted | Temporary) =>
            {
                let error = error.context(format!("{} was left out", some_of(std::slice::from_ref(&table.own.name))));
                if let Some(earlier) = self.0.replace(error) {
                    warn(&earlier.to_string());
                }
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    pub(super) fn finish(self) -> Fallible {
        self.0.map_or(Ok(()), Err)
    }
}

impl From<CriteriaError> for Failure {
    fn from(error: CriteriaError) -> Failure {
        Failure::caused_by(FailureKind::Configuration, error)
    }
}
