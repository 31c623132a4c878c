//! Converts a timestamp from the ISO style and UTC of the relay's session to RFC 3339, which CloudEvents requires. This
//! runs for every record, so it rearranges the text instead of parsing it.

use bytes::{BufMut, Bytes, BytesMut};

/// Converts `2026-12-17 13:18:20.5+00`, with or without the zone, to `2026-12-17T13:18:20.5Z`. Returns `None` for
/// infinity and for years outside 1 to 9999, which RFC 3339 cannot represent. A time that is already in RFC 3339, as
/// in a logical message, is converted to UTC.
pub(crate) fn rfc3339(printed: &[u8]) -> Option<Bytes> {
    if printed.get(10) == Some(&b'T') {
        let time: jiff::Timestamp = str::from_utf8(printed).ok()?.parse().ok()?;
        return Some(time.to_string().into());
    }
    let time = printed.strip_suffix(b"+00").unwrap_or(printed);
    let date = time.get(..10)?;
    let clock = time.get(11..)?;
    let is_date = date
        .iter()
        .enumerate()
        .all(|(at, byte)| if matches!(at, 4 | 7) { *byte == b'-' } else { byte.is_ascii_digit() });
    let is_clock = clock.len() >= 8 && clock.iter().all(|byte| byte.is_ascii_digit() || matches!(byte, b':' | b'.'));
    if !is_date || time.get(10) != Some(&b' ') || !is_clock {
        return None;
    }
    let mut text = BytesMut::with_capacity(time.len() + 1);
    text.put_slice(date);
    text.put_u8(b'T');
    text.put_slice(clock);
    text.put_u8(b'Z');
    Some(text.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_as_rfc_3339_and_other_values_are_omitted() {
        for (printed, wanted) in [
            ("2026-12-17 13:18:20.123456+00", Some("2026-12-17T13:18:20.123456Z")),
            ("2026-12-17 13:18:20+00", Some("2026-12-17T13:18:20Z")),
            ("2026-12-17 13:18:20", Some("2026-12-17T13:18:20Z")),
            ("2026-12-17T14:18:20.5+01:00", Some("2026-12-17T13:18:20.5Z")),
            ("2026-12-17Tuesday", None),
            ("infinity", None),
            ("12026-12-17 13:18:20+00", None),
            ("0044-03-15 12:00:00+00 BC", None),
            ("2026-12-17", None),
            ("", None),
        ] {
            assert_eq!(rfc3339(printed.as_bytes()).as_deref(), wanted.map(str::as_bytes), "{printed}");
        }
    }
}
