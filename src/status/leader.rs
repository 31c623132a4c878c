//! What a standby reports about the relay that holds the slot.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use super::health::{ParkedStatus, State, Status};
use super::warnings::WarningStatus;

/// The field `leader` of the status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderStatus {
    /// The leader's host name and process id.
    pub name: String,
    /// The leader's setting `http.listen`, if it has written one.
    pub http: Option<String>,
    /// `None` if the leader has not written a state that this version knows.
    #[serde(deserialize_with = "known_state")]
    pub state: Option<State>,
    pub reason: Option<String>,
    pub remedy: Option<String>,
    /// A standby shows these three in the fields of its own status.
    #[serde(skip_serializing)]
    pub parked: ParkedStatus,
    #[serde(skip_serializing)]
    pub cleanup_error: Option<String>,
    #[serde(skip_serializing)]
    pub warnings: Vec<WarningStatus>,
}

impl LeaderStatus {
    fn how_to_ask(&self) -> String {
        let host = self.name.split_once(" pid ").map_or(&*self.name, |(host, _)| host);
        let option = self.http.as_ref().map(|address| format!(" --http {address}")).unwrap_or_default();
        format!("for the leader's figures, run `walpost status{option}` on the host {host}")
    }

    /// Returns the leader's state if it publishes nothing in that state. Draining is excluded, because it is a normal
    /// part of a handover.
    pub fn blocked_state(&self) -> Option<State> {
        self.state.filter(|state| !state.is_ready() && *state != State::Draining)
    }
}

impl Status {
    /// Says where the figures are that a standby lacks.
    pub fn leader_note(&self) -> Option<String> {
        let leader = self.leader.as_ref()?;
        (self.state == State::Standby).then(|| format!("this relay is a standby; {}", leader.how_to_ask()))
    }
}

/// During an upgrade, the leader may be of a later release that has more states.
fn known_state<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<State>, D::Error> {
    let word = Option::<String>::deserialize(deserializer)?;
    Ok(State::ALL.into_iter().find(|state| Some(state.as_str()) == word.as_deref()))
}

impl fmt::Display for LeaderStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match (self.state, self.blocked_state()) {
            (_, Some(state)) => {
                let reason = self.reason.as_deref().unwrap_or(state.meaning());
                write!(f, "the leader ({name}) is not ready, in state {state}: {reason}")
            }
            (Some(state), None) => write!(f, "the leader ({name}) is in state {state}"),
            (None, None) => write!(f, "the leader ({name}) has not reported its state"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_state_that_publishes_nothing_counts_as_blocked() {
        for (state, is_blocked) in [("stalled", true), ("streaming", false), ("draining", false), ("new", false)] {
            let leader: LeaderStatus = serde_json::from_value(serde_json::json!({ "state": state })).unwrap();
            assert_eq!(leader.blocked_state().is_some(), is_blocked, "{state}");
        }
    }
}
