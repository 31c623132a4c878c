//! Notes the topics to which the outbox has published. Another outbox can have the same epoch, so a token does not
//! show that a topic belongs to this one.

use std::collections::BTreeSet;
use std::sync::Arc;

use regex_lite::Regex;

use super::query::configured_topics;
use crate::config::Outbox;
use crate::database::state::notes::{self, Note};
use crate::postgres::{Client, QueryError};
use crate::status::Telemetry;
use crate::status::metrics::{OTHER, TOPICS_MAX};

/// Adds the topics of one session to the checkpoint's notes.
pub(crate) struct TopicNoteWriter {
    telemetry: Arc<Telemetry>,
    configured: Vec<Regex>,
    written: BTreeSet<String>,
}

impl TopicNoteWriter {
    pub(crate) fn new(outbox: &Outbox, telemetry: Arc<Telemetry>) -> TopicNoteWriter {
        TopicNoteWriter { telemetry, configured: configured_topics(outbox), written: BTreeSet::new() }
    }

    /// Writes the notes if there is a new topic. `OTHER` stands for too many topics to list.
    pub(crate) async fn write(&mut self, client: &Client, slot: &str) -> Result<(), QueryError> {
        let used = BTreeSet::from_iter(self.telemetry.metrics.published_by_topic().into_iter().map(|(topic, _)| topic));
        if used == self.written {
            return Ok(());
        }
        let of_rows = BTreeSet::from_iter(
            used.iter().filter(|topic| !self.configured.iter().any(|it| it.is_match(topic))).cloned(),
        );
        for (note, topics) in [(Note::Topics, &of_rows), (Note::UsedTopics, &used)] {
            let stored: BTreeSet<String> = notes::read(client, slot, note).await?.unwrap_or_default();
            let mut all = topics | &stored;
            if all.len() > TOPICS_MAX || all.contains(OTHER) {
                all = BTreeSet::from([OTHER.to_owned()]);
            }
            if all != stored {
                notes::write(client, slot, note, &all).await?;
            }
        }
        self.written = used;
        Ok(())
    }
}
