//! Describes a problem and its remedy for the user. Code must branch on enums, never on these messages.

use std::error::Error;

use openssl::error::ErrorStack;

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}{}{remedy}", if remedy.is_empty() { "" } else { "; " })]
pub struct Diagnosis {
    /// The description of what failed, on which object, and why.
    pub reason: String,
    /// The action that the user can take, or an empty string if there is none.
    pub remedy: String,
}

impl Diagnosis {
    pub fn new(reason: impl Into<String>, remedy: impl Into<String>) -> Diagnosis {
        Diagnosis { reason: reason.into(), remedy: remedy.into() }
    }
}

/// Adds [`ErrorChainText::text`] to every error. The chain of causes is printed once, where the error is handled, so an
/// error's own message does not repeat its cause.
pub trait ErrorChainText {
    /// Returns the messages of the error and its causes, separated by colons.
    fn text(&self) -> String;
}

impl<E: Error> ErrorChainText for E {
    fn text(&self) -> String {
        let mut text = String::new();
        let mut link: Option<&dyn Error> = Some(self);
        while let Some(error) = link {
            let more = error.to_string();
            link = error.source();
            // Some libraries already include the cause in their message, and tokio-postgres says only "db error".
            if text.ends_with(&more) || (more == "db error" && link.is_some()) {
                continue;
            }
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&more);
        }
        text
    }
}

/// Returns the root cause, which is the first of the errors that OpenSSL has stacked.
pub(crate) fn first_reason(error: &ErrorStack) -> String {
    let reason = error.errors().first().and_then(|error| error.reason().map(str::to_owned));
    reason.unwrap_or_else(|| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("outer")]
    struct TestErrorWithSource(#[source] std::io::Error);

    #[test]
    fn causes_are_joined_with_colons_and_printed_once() {
        assert_eq!(TestErrorWithSource(std::io::Error::other("inner")).text(), "outer: inner");
        assert_eq!(std::io::Error::other("inner").text(), "inner");
    }

    #[test]
    fn the_generic_message_of_tokio_postgres_is_omitted() {
        #[derive(Debug, thiserror::Error)]
        #[error("db error")]
        struct FakePostgresError(#[source] std::io::Error);
        let error = FakePostgresError(std::io::Error::other("ERROR: no such table"));
        assert_eq!(error.text(), "ERROR: no such table");
    }
}
