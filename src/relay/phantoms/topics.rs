//! Notes the topics that only the outbox's rows have named. Another outbox can have the same epoch, so a token does not
//! show that a topic belongs to this one.

use std::collections::BTreeSet;
use std::sync::Arc;

use regex_lite::Regex;

use super::query::configured_topics;
use crate::config::Outbox;
use crate::postgres::{Client, QueryError};
use crate::status::Telemetry;
use crate::status::metrics::{OTHER, TOPICS_MAX};
use crate::store::failovers::TOPICS;
use crate::store::notes;

/// Adds the topics of one session to the checkpoint's notes.
pub struct TopicNoteWriter {
    telemetry: Arc<Telemetry>,
    configured: Vec<Regex>,
    written: BTreeSet<String>,
}

impl TopicNoteWriter {
    pub fn new(config: &Outbox, telemetry: Arc<Telemetry>) -> TopicNoteWriter {
        TopicNoteWriter { telemetry, configured: configured_topics(config), written: BTreeSet::new() }
    }

    /// Writes the note if there is a new topic. `OTHER` stands for too many topics to list.
    pub async fn write(&mut self, client: &Client, slot: &str) -> Result<(), QueryError> {
        let used = self.telemetry.metrics.published_by_topic().into_iter().map(|(topic, _)| topic);
        let used: BTreeSet<String> =
            used.filter(|topic| !self.configured.iter().any(|it| it.is_match(topic))).collect();
        if used != self.written {
            let mut all = &used | &notes::read::<BTreeSet<String>>(client, slot, TOPICS).await?.unwrap_or_default();
            if all.len() > TOPICS_MAX || all.contains(OTHER) {
                all = BTreeSet::from([OTHER.to_owned()]);
            }
            notes::write(client, slot, TOPICS, &all).await?;
            self.written = used;
        }
        Ok(())
    }
}
