//! Validates topic names. The broker would reject an invalid name only after a round trip, and as an error of the topic
//! rather than of the row.

/// Kafka's limit on the length of a topic name.
const MAX_BYTES: usize = 249;

/// The reasons why a topic name is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadTopicName {
    #[error("the name is empty")]
    Empty,
    #[error("the name has {bytes} bytes, but the limit is {MAX_BYTES}")]
    TooLong { bytes: usize },
    #[error("only letters, digits, '.', '_' and '-' are allowed, not '{}' (byte {at})", .byte.escape_ascii())]
    BadByte { byte: u8, at: usize },
    #[error("the names . and .. are not allowed")]
    Dots,
    #[error("names that begin with __ are reserved for Kafka")]
    Internal,
}

/// Returns the name as text, if Kafka allows it.
pub fn check(name: &[u8]) -> Result<&str, BadTopicName> {
    if name.is_empty() {
        return Err(BadTopicName::Empty);
    }
    if name.len() > MAX_BYTES {
        return Err(BadTopicName::TooLong { bytes: name.len() });
    }
    if let Some((at, byte)) = first_bad_byte(name) {
        return Err(BadTopicName::BadByte { byte, at: at + 1 });
    }
    if name == b"." || name == b".." {
        return Err(BadTopicName::Dots);
    }
    if name.starts_with(b"__") {
        return Err(BadTopicName::Internal);
    }
    str::from_utf8(name).map_err(|error| BadTopicName::BadByte { byte: 0, at: error.valid_up_to() })
}

/// Returns the index and the value of the first byte that a topic name cannot contain.
pub(crate) fn first_bad_byte(name: &[u8]) -> Option<(usize, u8)> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    name.iter().copied().enumerate().find(|(_, byte)| !allowed(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_that_kafka_allows_is_allowed() {
        let longest = "x".repeat(249);
        for name in ["a", "outbox.event.Order", "_x", "a__b", "...", "-", "A-Z_0.9", longest.as_str()] {
            assert_eq!(check(name.as_bytes()), Ok(name));
        }
    }

    #[test]
    fn every_other_name_is_refused_with_its_reason() {
        assert_eq!(check(b""), Err(BadTopicName::Empty));
        assert_eq!(check(&[b'x'; 250]), Err(BadTopicName::TooLong { bytes: 250 }));
        assert_eq!(check(b"."), Err(BadTopicName::Dots));
        assert_eq!(check(b".."), Err(BadTopicName::Dots));
        assert_eq!(check(b"__consumer_offsets"), Err(BadTopicName::Internal));
        assert_eq!(check(b"a b"), Err(BadTopicName::BadByte { byte: b' ', at: 2 }));
        for byte in 0..=u8::MAX {
            let legal = byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            assert_eq!(check(&[b'a', byte]).is_ok(), legal, "byte {byte}");
        }
        assert_eq!(
            BadTopicName::BadByte { byte: b'/', at: 3 }.to_string(),
            "only letters, digits, '.', '_' and '-' are allowed, not '/' (byte 3)"
        );
    }
}
