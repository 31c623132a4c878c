//! What is wrong and what to do about it, for the user. Code decides by enums, never by these texts.

use std::error::Error;

/// A problem and its remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}{}{remedy}", if remedy.is_empty() { "" } else { "; " })]
pub struct Diagnosis {
    /// What failed, on what, and why.
    pub reason: String,
    /// What the user can do. Empty if there is nothing.
    pub remedy: String,
}

impl Diagnosis {
    pub fn new(reason: impl Into<String>, remedy: impl Into<String>) -> Diagnosis {
        Diagnosis { reason: reason.into(), remedy: remedy.into() }
    }
}

/// Adds [`ErrorText::text`] to every error. The chain is printed once, where the error is handled, so no error repeats its cause.
pub trait ErrorText {
    /// The error and its causes, each after a colon.
    fn text(&self) -> String;
}

impl<E: Error> ErrorText for E {
    fn text(&self) -> String {
        let mut text = String::new();
        let mut link: Option<&dyn Error> = Some(self);
        while let Some(error) = link {
            let more = error.to_string();
            link = error.source();
            // Some libraries print their cause as well, and the client of Postgres says no more than that there is one.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("outer")]
    struct Outer(#[source] std::io::Error);

    #[test]
    fn causes_follow_after_colons_and_are_said_once() {
        assert_eq!(Outer(std::io::Error::other("inner")).text(), "outer: inner");
        assert_eq!(std::io::Error::other("inner").text(), "inner");
    }

    #[test]
    fn the_client_of_postgres_leaves_the_word_to_the_server() {
        #[derive(Debug, thiserror::Error)]
        #[error("db error")]
        struct Client(#[source] std::io::Error);
        let error = Client(std::io::Error::other("ERROR: no such table"));
        assert_eq!(error.text(), "ERROR: no such table");
    }
}
