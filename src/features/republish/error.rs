//! The reasons why rows from a table or from the copy of a slot were not all published.

use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind};
use crate::pgoutput::decoder::DecodeError;
use crate::postgres::{ConnectError, QueryError, StreamError};

/// The published rows stay in Kafka, and the next attempt may duplicate them.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    #[error("the table could not be read")]
    Read(#[source] Box<ConnectError>),
    #[error(transparent)]
    Connect(#[from] Box<ConnectError>),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("the server sent invalid pgoutput")]
    Decode(#[from] DecodeError),
    #[error(transparent)]
    Query(#[from] QueryError),
    /// A row cannot be handled, and the user must decide.
    #[error("{}", .0.reason)]
    Stopped(Diagnosis),
    #[error("{}", .0.reason)]
    ParkingFull(Diagnosis),
    #[error("a record was lost between walpost and librdkafka ({0})")]
    Sink(String),
}

impl From<PublishError> for Failure {
    fn from(error: PublishError) -> Failure {
        let (kind, remedy) = match error {
            PublishError::Connect(error) => return (*error).into(),
            PublishError::Query(error) => return error.into(),
            PublishError::Read(ref error) => (FailureKind::of_reconnection(error), error.remedy()),
            PublishError::Stream(_) | PublishError::Decode(_) => {
                (FailureKind::Temporary, "run this command again".to_owned())
            }
            PublishError::Stopped(ref why) | PublishError::ParkingFull(ref why) => {
                (FailureKind::Decision, why.remedy.clone())
            }
            PublishError::Sink(_) => (FailureKind::Temporary, String::new()),
        };
        Failure::caused_by(kind, error).with_remedy(remedy)
    }
}

impl PublishError {
    pub(super) fn read(error: ConnectError) -> PublishError {
        PublishError::Read(Box::new(error))
    }

    /// Returns the one of `publications` that did not exist at the slot's position, if that is the error. Postgres
    /// names it only in the text.
    pub(crate) fn missing_publication<'a>(&self, publications: &'a [String]) -> Option<&'a String> {
        let PublishError::Stream(StreamError::Server(error)) = self else { return None };
        let is_part_of_name = |c: char| c.is_alphanumeric() || c == '_';
        let is_named = |name: &&String| {
            error.message.match_indices(name.as_str()).any(|(at, _)| {
                let (before, after) = (&error.message[..at], &error.message[at + name.len()..]);
                !before.ends_with(is_part_of_name) && !after.starts_with(is_part_of_name)
            })
        };
        let quoted = publications.iter().find(|name| error.message.contains(&format!("\"{name}\"")));
        quoted.or_else(|| publications.iter().find(is_named)).filter(|_| error.is_unknown_publication())
    }
}
