//! A polling relay marks the rows that it has published; the log tells the same rows to us. Where the two differ, one of them
//! has missed something: better known before the one replaces the other.

use std::collections::HashMap;
use std::time::Duration;

use serde::Serialize;
use tokio::time::Instant;

use super::TailError;
use super::view::View;
use crate::catalog::{self, setup_plan};
use crate::config::Config;
use crate::message::outbox::Mapping;
use crate::names::TableName;
use crate::postgres::Client;
use crate::status::human_count;
use crate::table::marks::Marks;
use crate::units::Lsn;
use crate::units::counted;

/// A polling relay comes by now and then, and marks a batch when all of it is published.
const PATIENCE: Duration = Duration::from_secs(10);
/// Ids that are remembered.
const SEEN_MAX: usize = 1_000_000;
const IDS_A_QUESTION: usize = 10_000;
/// Ids that are named.
const NAMED: usize = 10;

pub(super) struct Comparison {
    marks: Marks,
    /// Of the rows from before. None: what the log did not tell cannot be found.
    last_id: Option<i64>,
    seen: HashMap<String, Instant>,
    /// Came when there was no more room.
    forgotten: u64,
    unsendable: u64,
    first_unsendable: Option<String>,
    marked: Vec<String>,
}

/// What came of it.
#[derive(Debug, Default, Serialize, PartialEq, Eq)]
pub(super) struct Report {
    /// Messages that the log told.
    in_the_log: u64,
    /// Of those, the ones that the polling relay has published.
    marked: u64,
    /// It had its time, and has not.
    unmarked: u64,
    first_unmarked: Vec<String>,
    too_recent: u64,
    not_looked_at: u64,
    /// Messages that walpost could not send as they are.
    unsendable: u64,
    first_unsendable: Option<String>,
    /// Marked as published, and not in the log. None: cannot be told.
    marked_and_not_in_the_log: Option<u64>,
    first_not_in_the_log: Vec<String>,
}

impl Comparison {
    /// Begins after the slot was made: what is inserted from now on is in the log behind it.
    pub async fn begin(client: &Client, config: &Config) -> Result<Comparison, TailError> {
        let name = TableName::parse(&config.postgres.table)?;
        let lookup = catalog::table(client, &name).await?;
        let table = setup_plan::usable(&name, &lookup)?;
        let mapping = Mapping::resolve(&table.relation(), &config.columns, config.preset)?;
        let lacking = |lacking| TailError::NoMark { table: table.sql(), lacking };
        let marks = Marks::of(table, &mapping).ok_or_else(|| lacking("the column published_at"))?;
        let last_id = marks.last_id(client).await?;
        Ok(Comparison {
            marks,
            last_id,
            seen: HashMap::new(),
            forgotten: 0,
            unsendable: 0,
            first_unsendable: None,
            marked: Vec::new(),
        })
    }

    pub fn seen(&mut self, view: &View) {
        if let Some(poison) = view.poison() {
            self.unsendable += 1;
            self.first_unsendable.get_or_insert_with(|| poison.to_string());
        }
        if self.seen.len() >= SEEN_MAX {
            self.forgotten += 1;
        } else if let Some(id) = &view.message_id {
            self.seen.insert(String::from_utf8_lossy(id).into_owned(), Instant::now());
        }
    }

    /// Reads what is marked now. The log has told all of it once it was read up to the position that is returned.
    pub async fn look(&mut self, client: &Client) -> Result<Lsn, TailError> {
        if let Some(last_id) = self.last_id.filter(|_| self.forgotten == 0) {
            self.marked = self.marks.marked_since(client, last_id).await?;
        }
        Ok(self.marks.flushed(client).await?)
    }

    /// What was seen less than a moment before `ended` may be unmarked yet.
    pub async fn report(self, client: &Client, ended: Instant) -> Result<Report, TailError> {
        let mut unmarked = Vec::new();
        let ids: Vec<&String> = self.seen.keys().collect();
        for ids in ids.chunks(IDS_A_QUESTION) {
            unmarked.extend(self.marks.unmarked(client, ids).await?);
        }
        let had_time = |id: &String| self.seen.get(id).is_none_or(|seen| *seen + PATIENCE < ended);
        let (mut late, recent): (Vec<String>, Vec<String>) = unmarked.into_iter().partition(had_time);
        late.sort();
        let mut missed: Vec<String> = self.marked.iter().filter(|id| !self.seen.contains_key(*id)).cloned().collect();
        let in_the_log = self.seen.len() as u64;
        let report = Report {
            in_the_log: in_the_log + self.forgotten,
            marked: in_the_log - late.len() as u64 - recent.len() as u64,
            unmarked: late.len() as u64,
            too_recent: recent.len() as u64,
            not_looked_at: self.forgotten,
            unsendable: self.unsendable,
            first_unsendable: self.first_unsendable,
            marked_and_not_in_the_log: (self.last_id.is_some() && self.forgotten == 0).then_some(missed.len() as u64),
            first_unmarked: late.drain(..late.len().min(NAMED)).collect(),
            first_not_in_the_log: missed.drain(..missed.len().min(NAMED)).collect(),
        };
        Ok(report)
    }
}

impl Report {
    /// Not where every message came too late to be compared.
    pub fn is_equal(&self) -> bool {
        let compared = self.marked > 0 || self.too_recent == 0;
        compared && self.unmarked == 0 && self.unsendable == 0 && self.marked_and_not_in_the_log.unwrap_or(0) == 0
    }

    pub fn json(&self) -> String {
        format!("{}\n", serde_json::json!(self))
    }

    pub fn text(&self) -> String {
        let named = |ids: &[String]| match ids {
            [] => String::new(),
            ids => format!("  ({}{})", ids.join(", "), if ids.len() == NAMED { ", …" } else { "" }),
        };
        let count = |count: u64| human_count(count);
        let mut lines = vec![
            format!("{} in the log", counted(self.in_the_log, "message")),
            format!("  {} marked as published by the polling relay", count(self.marked)),
            format!(
                "  {} not marked after {} s{}",
                count(self.unmarked),
                PATIENCE.as_secs(),
                named(&self.first_unmarked)
            ),
            format!("  {} too recent to tell", count(self.too_recent)),
        ];
        if self.not_looked_at > 0 {
            lines.push(format!("  {} not looked at, because they were too many", count(self.not_looked_at)));
        }
        if let Some(first) = &self.first_unsendable {
            lines.push(format!("{} that walpost cannot send as they are; the first: {first}", count(self.unsendable)));
        }
        lines.push(match self.marked_and_not_in_the_log {
            Some(missed) => {
                format!("{} marked by it and not in the log{}", count(missed), named(&self.first_not_in_the_log))
            }
            None => "whether it marked some that are not in the log cannot be told".to_owned(),
        });
        if self.marked == 0 && self.unmarked == 0 && self.too_recent > 0 {
            lines.push("nothing could be compared yet: let it look for longer (--seconds)".to_owned());
        }
        lines.push(String::new());
        lines.join("\n")
    }
}
