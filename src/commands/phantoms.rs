//! `walpost phantoms` lists the records in Kafka whose transactions Postgres lost in a failover. It changes nothing,
//! and needs no running relay.

use std::io::{self, Write};
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};

use super::Console;
use crate::config::{Outbox, Settings};
use crate::connect;
use crate::database::encoding::Schema;
use crate::database::state::definition;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::phantoms::failovers::{self, PhantomCount};
use crate::features::phantoms::{self, APPLICATION_NAME, FailoverError, NO_NOTES, rewinds, time_text};
use crate::kafka::reading::consumer::ConsumedRecord;
use crate::kafka::reading::phantoms::{PhantomQuery, PhantomSearch, SearchProblem};
use crate::message::outbox::EscapedText;
use crate::status::json_text;
use crate::units::{Lsn, counted, human_bytes};

/// The memory for the records of one failover, and the overhead of each.
const LIST_BYTES_MAX: usize = 256 << 20;
const RECORD_BYTES: usize = 512;

/// The arguments of `walpost phantoms`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PhantomsArgs {
    /// Print the result as JSON, with the value of each record
    #[arg(long)]
    pub json: bool,
    /// Search again for the last failover, including late records and topics that the outbox had not used before
    #[arg(long)]
    pub search: bool,
    /// Also search for this epoch, which a relay began on the old primary shortly before the last failover
    #[arg(long, value_name = "EPOCH")]
    pub epoch: Vec<u64>,
}

#[derive(Default, Serialize)]
struct FailoverReport {
    at: String,
    old_timeline: u32,
    new_timeline: u32,
    fork_lsn: Option<Lsn>,
    /// This exceeds the length of `records` if Kafka has deleted phantoms since they were counted.
    count: u64,
    /// Why there may be more phantoms.
    error: Option<String>,
    records: Vec<Phantom>,
    #[serde(skip)]
    kind: Option<FailureKind>,
}

#[derive(Serialize)]
struct Phantom {
    token: String,
    topic: String,
    partition: i32,
    offset: i64,
    message_id: Option<String>,
    event_type: Option<String>,
    key: Value,
    value: Value,
}

impl PhantomsArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let (connector, client) = connect::postgres(settings, APPLICATION_NAME).await?;
        Schema::read(&client).await?.require_set_up()?;
        let outbox = Arc::new(definition::apply(&client, settings).await?);
        let history = failovers::read(&client, outbox.postgres.outbox_name()).await?;
        let Some(failovers) = &history.failovers else {
            let reason = format!("the failovers of slot {} are unknown: {NO_NOTES}", history.counting_slot);
            return Err(Failure::new(FailureKind::Configuration, reason, ""));
        };
        let mut failovers = failovers.clone();
        failovers.extend(rewinds::read(&client, &history.slots).await?);
        failovers.sort_by_key(|failover| failover.new.began_ms);
        let mut reports = Vec::new();
        for failover in failovers.iter().rev() {
            let mut report = FailoverReport {
                at: time_text(failover.new.began_ms),
                old_timeline: failover.old.timeline,
                new_timeline: failover.new.timeline,
                count: failover.count.as_ref().map_or(0, |count| count.records),
                ..FailoverReport::default()
            };
            match phantoms::query(&client, &connector, &outbox, &history, failover).await {
                Ok(mut query) => {
                    let is_last = reports.is_empty();
                    query.old_epochs.extend(self.epoch.iter().filter(|_| is_last));
                    let searches = is_last && (self.search || !self.epoch.is_empty());
                    query.counts_any_topic |= searches;
                    report.read(&query, failover.count.clone().filter(|_| !searches), self.json);
                }
                Err(FailoverError::Connect(error)) => return Err(error.into()),
                Err(FailoverError::Query(error)) => return Err(error.into()),
                Err(error @ FailoverError::NoFork(_)) => report.fail(FailureKind::CheckFailed, error.to_string()),
            }
            if failover.old.timeline == failover.new.timeline && report.error.is_none() && report.count > 0 {
                report.fail(FailureKind::CheckFailed, rewinds::DOUBT.to_owned());
            }
            reports.push(report);
        }
        if self.json { print_json(&reports, console) } else { print_text(&reports, console) }?;
        let failure = reports.into_iter().find_map(|report| report.kind.zip(report.error));
        failure.map_or(Ok(()), |(code, why)| Err(Failure::new(code, format!("the list may be inexact: {why}"), "")))
    }
}

impl FailoverReport {
    /// Reads the phantoms from Kafka. This blocks.
    fn read(&mut self, query: &PhantomQuery, stored: Option<PhantomCount>, with_values: bool) {
        self.fork_lsn = Some(query.fork);
        let mut search = PhantomSearch::default();
        let alive = Arc::new(());
        let mut result = Ok(());
        match stored.filter(|count| count.is_final && count.error.is_none()).and_then(|count| count.ranges) {
            Some(ranges) => search.ranges.extend(ranges.into_iter().map(|(topic, n, from, to)| ((topic, n), from..to))),
            None => result = search.run(query, &Arc::downgrade(&alive)),
        }
        self.count = self.count.max(search.records);
        let mut bytes = 0;
        if !search.ranges.is_empty() {
            result = result.and(query.list(&search.ranges, |mut record| {
                record.value.take_if(|_| !with_values);
                bytes += RECORD_BYTES + [&record.key, &record.value].into_iter().flatten().map(Vec::len).sum::<usize>();
                self.records.extend((bytes <= LIST_BYTES_MAX).then(|| Phantom::of(record, &query.outbox)));
            }));
        }
        self.records.sort_by(|a, b| a.token.cmp(&b.token));
        if let Err(problem) = result {
            let code = match problem {
                SearchProblem::NoToken | SearchProblem::OtherCluster(..) => FailureKind::Configuration,
                SearchProblem::Denied(_) => FailureKind::NotPermitted,
                SearchProblem::Failed(_) => FailureKind::Unreachable,
                SearchProblem::Limit | SearchProblem::UnknownEpoch { .. } | SearchProblem::UnknownTopic(_) => {
                    FailureKind::CheckFailed
                }
            };
            self.fail(code, problem.to_string());
        } else if bytes > LIST_BYTES_MAX {
            let limit = human_bytes(LIST_BYTES_MAX as u64);
            self.fail(
                FailureKind::CheckFailed,
                format!("only {limit} of records are listed; find the others by their tokens"),
            );
        }
    }

    fn fail(&mut self, kind: FailureKind, error: String) {
        (self.kind, self.error) = (Some(kind), Some(error));
    }
}

impl Phantom {
    fn of(record: ConsumedRecord, outbox: &Outbox) -> Phantom {
        let header = |name| record.header(name).map(str::to_owned);
        let text_or_hex = |bytes: Option<Vec<u8>>| match bytes.map(String::from_utf8).transpose() {
            Ok(text) => Value::from(text),
            Err(error) => json!({ "hex": hex::encode(error.as_bytes()) }),
        };
        Phantom {
            token: header(&outbox.headers.token).unwrap_or_default(),
            message_id: header(&outbox.headers.id),
            event_type: header(&outbox.headers.event_type),
            topic: record.topic,
            partition: record.partition,
            offset: record.offset,
            key: text_or_hex(record.key),
            value: text_or_hex(record.value),
        }
    }
}

fn print_json(reports: &[FailoverReport], out: &mut dyn Write) -> io::Result<()> {
    let text = json_text(&std::collections::BTreeMap::from([("failovers", reports)]))?;
    writeln!(out, "{text}")
}

fn print_text(reports: &[FailoverReport], out: &mut dyn Write) -> io::Result<()> {
    if reports.is_empty() {
        writeln!(out, "No failover is known, so there are no phantoms.")?;
    }
    for FailoverReport { at, old_timeline, new_timeline, fork_lsn, count, error, records, .. } in reports {
        let fork = fork_lsn.map(|lsn| format!(" at {lsn}")).unwrap_or_default();
        let found = counted(*count, "phantom");
        let found = match error {
            Some(error) => format!("{found} found, but {error}"),
            None if *count > records.len() as u64 => format!("{found}, of which Kafka still has {}", records.len()),
            None => found,
        };
        if old_timeline == new_timeline {
            writeln!(out, "Restore of {at}, within timeline {old_timeline}{fork}: {found}")?;
        } else {
            writeln!(out, "Failover of {at}, from timeline {old_timeline} to {new_timeline}{fork}: {found}")?;
        }
        for Phantom { token, topic, partition, offset, message_id, event_type, key, .. } in records {
            let [id, kind] = [message_id, event_type].map(|text| text.as_deref().unwrap_or("-"));
            let line = format!("{token}  {topic}[{partition}]@{offset}  id {id}  type {kind}  key {key}");
            writeln!(out, "  {}", EscapedText(&line))?;
        }
    }
    Ok(())
}
