//! Writes the leader's state to the checkpoint when it changes, for standbys, `doctor` and `find`.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::database::state::leader::{self, LeaderReport};
use crate::database::state::notes::{self, Note};
use crate::postgres::{Client, QueryError};
use crate::status::{Silence, State, Telemetry};

/// Publishes the state of the leader in its checkpoint, and skips the write if nothing has changed.
pub(crate) struct StatusWriter {
    telemetry: Arc<Telemetry>,
    holder: String,
    http: Option<SocketAddr>,
    written: Option<LeaderReport>,
    written_silences: Vec<Silence>,
}

impl StatusWriter {
    pub(crate) fn new(telemetry: Arc<Telemetry>, holder: &str, http: Option<SocketAddr>) -> StatusWriter {
        StatusWriter { telemetry, holder: holder.to_owned(), http, written: None, written_silences: Vec::new() }
    }

    pub(super) async fn poll(&mut self, client: &Client, slot: &str) -> Result<(), QueryError> {
        self.write_silences(client, slot).await?;
        self.write_state(client, slot).await
    }

    /// Keeps the periods that earlier relays have stored.
    async fn write_silences(&mut self, client: &Client, slot: &str) -> Result<(), QueryError> {
        let own = self.telemetry.silences();
        if own == self.written_silences {
            return Ok(());
        }
        let mut all: Vec<Silence> = notes::read(client, slot, Note::Silences).await?.unwrap_or_default();
        own.iter().for_each(|silence| silence.add_to(&mut all));
        notes::write(client, slot, Note::Silences, &all).await?;
        self.written_silences = own;
        Ok(())
    }

    async fn write_state(&mut self, client: &Client, slot: &str) -> Result<(), QueryError> {
        let status = self.telemetry.status();
        let state = status.state;
        let report = LeaderReport {
            http: self.http.filter(|address| address.port() != 0).map(|address| address.to_string()),
            state: state.as_str(),
            reason: status.reason().to_owned(),
            remedy: status.remedy,
            parked: serde_json::json!(status.parked),
            cleanup_error: status.cleanup_error,
            warnings: serde_json::json!(status.warnings),
        };
        // These two states remain from before the session, until its loop first reports.
        if matches!(state, State::Starting | State::Standby) || self.written.as_ref() == Some(&report) {
            return Ok(());
        }
        match leader::write(client, slot, &self.holder, &report).await {
            // data_exception: the database's encoding cannot hold the text, so a retry would fail too.
            Err(error) if error.sqlstate().is_some_and(|code| code.starts_with("22")) => {
                let report = LeaderReport {
                    reason: state.meaning().to_owned(),
                    remedy: None,
                    cleanup_error: None,
                    warnings: serde_json::json!([]),
                    ..report.clone()
                };
                leader::write(client, slot, &self.holder, &report).await?;
            }
            result => result?,
        }
        self.written = Some(report);
        Ok(())
    }
}
