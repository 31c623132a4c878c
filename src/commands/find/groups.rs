//! Follows the records of events to consumer groups, for `--group`. Every function blocks.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use super::event::Event;
use crate::config::Settings;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::admin::commands::AdminCommands;
use crate::kafka::reading::scanner::ScanFailure;
use crate::kafka::reading::search::TopicSearch;
use crate::names::shell_word;
use crate::units::counted;

/// Where a group stands in the partition of an event's first record.
#[derive(Clone, Debug, Serialize)]
pub(super) struct GroupReport {
    name: String,
    /// Whether the group has committed an offset behind the record.
    has_read: bool,
    committed_offset: Option<i64>,
    records_behind: Option<u64>,
    members: usize,
}

/// Adds a report about the group to each event that has a record.
pub(super) fn follow(kafka: &TopicSearch, settings: &Settings, name: &str, events: &mut [Event]) -> Fallible {
    let partitions = events.iter().filter_map(|it| Some((it.topic.as_deref()?, it.first_place()?.partition)));
    let partitions = Vec::from_iter(BTreeSet::from_iter(partitions));
    if partitions.is_empty() {
        return Ok(());
    }
    let group = kafka.group(name, &partitions).map_err(|error| unreadable(settings, name, &error))?;
    for event in events {
        let Some((topic, place)) = event.topic.clone().zip(event.first_place()) else { continue };
        let position = group.positions.get(&(topic, place.partition));
        event.groups.push(GroupReport {
            name: name.to_owned(),
            has_read: position.is_some_and(|it| it.committed > place.offset),
            committed_offset: position.map(|it| it.committed),
            records_behind: position.map(|it| it.behind),
            members: group.members,
        });
    }
    Ok(())
}

fn unreadable(settings: &Settings, name: &str, error: &ScanFailure) -> Failure {
    let group = shell_word(name);
    match error {
        ScanFailure::Denied => Failure::new(
            FailureKind::NotPermitted,
            format!("an ACL does not allow describing the consumer group {group}"),
            format!("grant Describe on it: `{}`", AdminCommands::new(settings).grant_group(name)),
        ),
        ScanFailure::Failed(code) => Failure::new(
            FailureKind::Temporary,
            format!("the consumer group {group} could not be read: {code}"),
            "run this command again",
        ),
    }
}

impl fmt::Display for GroupReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group {} ", self.name)?;
        match self.records_behind.map(|behind| counted(behind, "record")) {
            Some(behind) if self.has_read => write!(f, "has read it, and is now {behind} behind")?,
            Some(behind) => write!(f, "has not read it: {behind} behind")?,
            None => write!(f, "has not read it: it has committed no offset in this partition")?,
        }
        match self.members {
            0 => write!(f, ", and no member is active"),
            1 => write!(f, ", and 1 member is active"),
            members => write!(f, ", and {members} members are active"),
        }
    }
}
