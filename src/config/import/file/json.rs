//! Parses JSON leniently, allowing comments and trailing commas.

use serde_json::Value;

pub(super) fn parse(text: &str) -> Result<Value, String> {
    // The parser limits the depth, and its syntax errors quote no text.
    serde_json::from_slice(&strict(text.as_bytes())).map_err(|error| format!("it is not valid JSON: {error}"))
}

/// Replaces comments and trailing commas with spaces, so that an error keeps its line and column.
fn strict(text: &[u8]) -> Vec<u8> {
    let mut strict = text.to_vec();
    let mut at = 0;
    let mut comma = None;
    let end_of = |from: usize, end: &[u8]| {
        let length = text[from..].windows(end.len()).position(|window| window == end);
        length.map_or(text.len(), |length| from + length + end.len())
    };
    while let Some(rest) = text.get(at..).filter(|rest| !rest.is_empty()) {
        let comment_end = match rest {
            [b'#', ..] | [b'/', b'/', ..] => Some(end_of(at, b"\n")),
            [b'/', b'*', ..] => Some(end_of(at + 2, b"*/")),
            _ => None,
        };
        if let Some(end) = comment_end {
            strict[at..end].iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b' ');
            at = end;
            continue;
        }
        match rest[0] {
            b',' => comma = Some(at),
            b'}' | b']' => comma.take().into_iter().for_each(|comma| strict[comma] = b' '),
            b'"' => {
                comma = None;
                at += 1;
                while let Some(byte) = text.get(at).filter(|byte| **byte != b'"') {
                    at += if *byte == b'\\' { 2 } else { 1 };
                }
            }
            byte if byte.is_ascii_whitespace() => {}
            _ => comma = None,
        }
        at += 1;
    }
    strict
}
