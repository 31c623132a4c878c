//! A row that walpost has marked or deleted, as the server's log describes it.

use std::collections::BTreeSet;

use serde_json::Value;

/// The values of a row before walpost marked or deleted it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct CleanedRow {
    /// `marked` or `deleted`.
    pub action: String,
    pub table: String,
    /// The row as Postgres prints a composite value, without its trailing NULLs.
    pub text: String,
    /// The bytes of each value. NULL is empty.
    pub values: Vec<Vec<u8>>,
    /// The index of the column `payload`.
    payload: Option<usize>,
}

impl CleanedRow {
    /// Returns the database and the row, or `None` if a crash of the server has cut the line off.
    pub fn parse(note: &str) -> Option<(String, CleanedRow)> {
        let note: Value = serde_json::from_str(&String::from_utf8_lossy(&hex::decode(note.trim()).ok()?)).ok()?;
        let field = |name: &str| note[name].as_str().expect("a field of witness.sql").to_owned();
        let payload = note["columns"].as_array().expect("columns").iter().position(|name| name == "payload");
        // A row is logged again if its cleanup was rolled back, and a column may have been added in between.
        let text = format!("{})", field("row").strip_suffix(')')?.trim_end_matches(','));
        let row = CleanedRow { action: field("action"), table: field("table"), values: values(&text), text, payload };
        Some((field("database"), row))
    }

    pub fn payload(&self) -> Option<&[u8]> {
        Some(self.values.get(self.payload?).map_or(&[], Vec::as_slice))
    }

    /// The words of all values, one of which ends the message id.
    pub fn words(&self) -> BTreeSet<String> {
        self.values.iter().flat_map(|value| words(value)).collect()
    }
}

fn values(composite: &str) -> Vec<Vec<u8>> {
    let mut values = vec![Vec::new()];
    let mut is_quoted = false;
    let mut bytes = composite[1..composite.len() - 1].bytes().peekable();
    while let Some(byte) = bytes.next() {
        let value = values.last_mut().expect("a value");
        match byte {
            b'"' | b'\\' if is_quoted && bytes.next_if_eq(&byte).is_some() => value.push(byte),
            b'"' => is_quoted = !is_quoted,
            b',' if !is_quoted => values.push(Vec::new()),
            _ => value.push(byte),
        }
    }
    let bytea = |value: &[u8]| hex::decode(value.strip_prefix(b"\\x")?).ok();
    values.into_iter().map(|value| bytea(&value).unwrap_or(value)).collect()
}

/// Returns the runs of ASCII letters and digits, in lower case.
pub fn words(bytes: &[u8]) -> impl Iterator<Item = String> {
    let words = bytes.split(|byte| !byte.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.map(|word| String::from_utf8_lossy(word).to_lowercase())
}

/// Joins the words, so that a comparison ignores quoting, spacing and case.
pub fn squashed(bytes: &[u8]) -> String {
    words(bytes).collect()
}
