//! The token, which gives a record's position in the stream. A consumer can drop a record whose token is not greater
//! than the last one that it has seen for the key.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use crate::units::{Lsn, StreamPosition};

/// A record's position in the stream. Its text form, `{epoch:010}-{commit_lsn:016X}-{ordinal:08X}`, sorts in stream
/// order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PositionToken {
    pub epoch: u64,
    /// The final LSN from the transaction's Begin message.
    pub commit_lsn: Lsn,
    /// The index of the row among the transaction's outbox rows, including skipped ones.
    pub ordinal: u32,
}

impl StreamPosition {
    pub fn token(self, epoch: u64) -> PositionToken {
        PositionToken { epoch, commit_lsn: self.commit_lsn, ordinal: self.ordinal }
    }
}

/// The minimum number of digits of the epoch, which is enough for Unix seconds until the year 2286.
const EPOCH_DIGITS: usize = 10;
const LSN_DIGITS: usize = 16;
const ORDINAL_DIGITS: usize = 8;
/// The number of digits of the largest epoch.
const EPOCH_DIGITS_MAX: usize = 20;

impl PositionToken {
    /// Formats the token as a header value. This avoids `format!`, which would cost a quarter of a microsecond for
    /// every record.
    pub fn to_bytes(&self) -> Bytes {
        let mut text = *b"00000000000000000000-0000000000000000-00000000";
        let mut start = EPOCH_DIGITS_MAX;
        let mut rest = self.epoch;
        while rest > 0 {
            start -= 1;
            text[start] += (rest % 10) as u8;
            rest /= 10;
        }
        let (lsn, ordinal) = text[EPOCH_DIGITS_MAX + 1..].split_at_mut(LSN_DIGITS + 1);
        lsn[..8].copy_from_slice(&hex_digits((self.commit_lsn.0 >> 32) as u32));
        lsn[8..16].copy_from_slice(&hex_digits(self.commit_lsn.0 as u32));
        ordinal.copy_from_slice(&hex_digits(self.ordinal));
        Bytes::copy_from_slice(&text[start.min(EPOCH_DIGITS_MAX - EPOCH_DIGITS)..])
    }
}

/// Computes all eight hex digits at once. Each nibble moves into its own byte, and those above 9 skip the gap between
/// '9' and 'A'.
fn hex_digits(value: u32) -> [u8; 8] {
    const EACH: u64 = 0x0101_0101_0101_0101;
    let mut digits = u64::from(value);
    digits = (digits | digits << 16) & 0x0000_FFFF_0000_FFFF;
    digits = (digits | digits << 8) & 0x00FF_00FF_00FF_00FF;
    digits = (digits | digits << 4) & (0x0F * EACH);
    let letters = (digits + 6 * EACH) >> 4 & EACH;
    (digits + u64::from(b'0') * EACH + 7 * letters).to_be_bytes()
}

impl fmt::Display for PositionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{:016X}-{:08X}", self.epoch, self.commit_lsn.0, self.ordinal)
    }
}

/// The error for text that is not a token in walpost's format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a valid token, such as 1750000000-00000016B374D848-00000000")]
pub struct ParsePositionTokenError(String);

impl FromStr for PositionToken {
    type Err = ParsePositionTokenError;

    /// Accepts only the canonical form, which formats back to the same text.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let mut parts = text.split('-');
            let epoch = parts.next()?;
            let lsn = parts.next()?;
            let ordinal = parts.next()?;
            let canonical = parts.next().is_none()
                && epoch.bytes().all(|byte| byte.is_ascii_digit())
                && (epoch.len() == EPOCH_DIGITS || epoch.len() > EPOCH_DIGITS && !epoch.starts_with('0'))
                && upper_hex(lsn, LSN_DIGITS)
                && upper_hex(ordinal, ORDINAL_DIGITS);
            canonical.then_some(())?;
            Some(PositionToken {
                epoch: epoch.parse().ok()?,
                commit_lsn: Lsn(u64::from_str_radix(lsn, 16).ok()?),
                ordinal: u32::from_str_radix(ordinal, 16).ok()?,
            })
        };
        parse().ok_or_else(|| ParsePositionTokenError(text.chars().take(80).collect()))
    }
}

fn upper_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'A'..=b'F'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn token(epoch: u64, lsn: u64, ordinal: u32) -> PositionToken {
        PositionToken { epoch, commit_lsn: Lsn(lsn), ordinal }
    }

    #[test]
    fn a_token_has_fixed_width_fields() {
        let token = token(1_750_000_000, 0x16_B374_D848, 255);
        assert_eq!(token.to_string(), "1750000000-00000016B374D848-000000FF");
        assert_eq!(PositionToken { epoch: 0, ..token }.to_string(), "0000000000-00000016B374D848-000000FF");
    }

    #[test]
    fn only_the_canonical_token_format_is_parsed() {
        for wrong in [
            "",
            "--",
            "1750000000-00000016B374D848",
            "1750000000-00000016B374D848-000000FF-",
            "1750000000-00000016b374d848-000000FF",
            "1750000000-0000016B374D848-000000FF",
            "+175000000-00000016B374D848-000000FF",
            "01750000000-00000016B374D848-000000FF",
            "1750000000-00000016B374D848-000000F\u{e9}",
            "99999999999999999999-00000016B374D848-000000FF",
        ] {
            assert!(wrong.parse::<PositionToken>().is_err(), "{wrong:?}");
        }
    }

    proptest! {
            #[test]
            fn every_token_reads_back_as_it_was_written(epoch: u64, lsn: u64, ordinal: u32) {
                let token = token(epoch, lsn, ordinal);
                prop_assert_eq!(token.to_string().parse(), Ok(token));
                prop_assert_eq!(token.to_bytes(), token.to_string().into_bytes());
            }

            #[test]
            fn small_epochs_are_padded_alike(epoch in 0..20_000_000_000u64) {
                let token = token(epoch, 0, 0);
                prop_assert_eq!(token.to_bytes(), token.to_string().into_bytes());
            }

            #[test]
            fn the_string_order_of_tokens_matches_their_order(
                one in (0..10_000_000_000u64, any::<u64>(), any::<u32>()),
                other in (0..10_000_000_000u64, any::<u64>(), any::<u32>()),
            ) {
    let one = token(one.0, one.1, one.2);
    let other = token(other.0, other.1, other.2);
                prop_assert_eq!(one.cmp(&other), one.to_string().cmp(&other.to_string()));
            }

            #[test]
            fn any_text_is_read_or_refused(text in "\\PC*") {
                if let Ok(token) = text.parse::<PositionToken>() {
                    prop_assert_eq!(token.to_string(), text);
                }
            }
        }
}
