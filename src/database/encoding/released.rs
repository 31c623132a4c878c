//! Gives unit tests the values that the releases have stored, from `tests/fixtures/stored_state.txt`.

use std::sync::LazyLock;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

static FIXTURES: LazyLock<String> = LazyLock::new(|| {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/stored_state.txt")).unwrap()
});

/// One value that a release has stored.
pub(crate) struct Released {
    pub text: &'static str,
    /// Whether the latest release still writes the value in this form.
    pub is_current: bool,
}

impl Released {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(self.text).unwrap_or_else(|error| panic!("{}: {error}", self.text))
    }
}

/// Returns the values of one kind, of which there is at least one.
pub(crate) fn values(kind: &str) -> Vec<Released> {
    let mut found = Vec::new();
    for line in FIXTURES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let fields = Vec::from_iter(line.splitn(4, ' '));
        let [releases, _origin, name, text] = fields[..] else { panic!("this fixture is incomplete: {line}") };
        if name == kind {
            found.push(Released { text, is_current: releases.ends_with('-') });
        }
    }
    assert!(!found.is_empty(), "no fixture has the kind {kind}");
    found
}

/// Parses the values of a `jsonb` column, and checks that writing them again stores the same. A value in a former form
/// may gain fields. Postgres keeps neither the spaces nor the order of the fields, so those are not compared.
pub(crate) fn assert_round_trip<T: Serialize + DeserializeOwned>(kind: &str) -> Vec<T> {
    let check = |stored: Released| {
        let parsed: T = serde_json::from_str(stored.text).unwrap_or_else(|error| panic!("{}: {error}", stored.text));
        let (mut written, released) = (serde_json::json!(parsed), stored.json());
        if !stored.is_current
            && let Some(fields) = written.as_object_mut()
        {
            fields.retain(|name, _| released.get(name).is_some());
        }
        assert_eq!(written, released);
        parsed
    };
    values(kind).into_iter().map(check).collect()
}
