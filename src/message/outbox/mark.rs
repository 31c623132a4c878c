//! The mark by which a polling relay records that it has published a row. `columns.published_at` specifies it as a
//! column or as a condition such as `status = 'SENT'`. An entry such as `+sent_at` names a column that is set with it.

use crate::config::Columns;
use crate::names::{quote_ident, quote_literal};
use crate::pgoutput::oid::{BOOL, DATE, INTEGERS, TIMES, TIMESTAMP};
use crate::pgoutput::{Column, Relation};

/// The column in which polling relays mark a published row, unless `columns.published_at` names another.
pub const MARK: &str = "published_at";

/// The SQL fragments that read and set a table's published mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedMark {
    /// The column that shows whether a row is published.
    pub column: String,
    /// The columns that `assignment` sets too.
    other_columns: Vec<String>,
    /// An expression that is NULL for an unmarked row.
    pub value: String,
    /// The assignment that marks a row in an UPDATE.
    pub assignment: String,
    /// The column's text that marks a row, if only one does.
    marked: Option<String>,
    /// The column's text that means the same as NULL.
    unmarked: Option<&'static str>,
}

impl PublishedMark {
    /// Returns the mark that the settings give this relation. There is none if `columns.published_at` is empty.
    pub fn of_settings(relation: &Relation, columns: &Columns) -> Result<Option<PublishedMark>, String> {
        if columns.published_at.is_empty() && columns.optional.contains("published_at") {
            return Ok(None);
        }
        let mut mark = PublishedMark::find(relation, &columns.published_at)?;
        if let (Some(mark), Some(zone)) = (&mut mark, &columns.time_zone) {
            mark.write_times_in(zone, relation);
        }
        Ok(mark)
    }

    /// A mark before the due time means a cancellation, so a mark without a zone needs the zone of the due time.
    fn write_times_in(&mut self, zone: &str, relation: &Relation) {
        let zone = quote_literal(&format!(":{zone}"));
        for column in relation.columns.iter().filter(|column| column.type_oid == TIMESTAMP) {
            let to_now = format!("{} = now()", quote_ident(&column.name));
            let in_zone =
                |part: &str| if part == to_now { format!("{part} AT TIME ZONE {zone}") } else { part.to_owned() };
            self.assignment = Vec::from_iter(self.assignment.split(", ").map(in_zone)).join(", ");
        }
    }

    /// Evaluates the mark for a value of its column in the stream.
    pub fn is_set(&self, text: &[u8]) -> bool {
        self.marked.as_ref().is_none_or(|it| it.as_bytes() == text.trim_ascii_end())
            && self.unmarked.is_none_or(|it| it.as_bytes() != text)
    }

    /// Returns whether the mark is one of several values that its column can have.
    pub fn is_status(&self) -> bool {
        self.marked.as_deref().is_some_and(|value| !matches!(value, "t" | "f"))
    }

    /// Returns all columns that marking a row sets.
    pub fn columns(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.column).chain(&self.other_columns)
    }

    /// Resolves the setting `texts`. If it is empty, the mark is the column `published_at`, provided that it exists.
    pub fn find(relation: &Relation, texts: &[String]) -> Result<Option<PublishedMark>, String> {
        if texts.is_empty() {
            return Ok(find_column(relation, MARK).map(of_column).transpose().unwrap_or_default());
        }
        let mut entries = texts.iter().filter_map(|text| of_entry(relation, text));
        let Some(mut mark) = entries.next().transpose()? else {
            let texts = texts.join(", ");
            return Err(format!("{texts:?} is neither a column of the table nor a condition such as status = 'SENT'"));
        };
        for other in texts.iter().filter_map(|text| of_entry(relation, text.strip_prefix('+')?)) {
            let other = other?;
            if mark.columns().all(|column| *column != other.column) {
                mark.assignment += &format!(", {}", other.assignment);
                mark.other_columns.push(other.column);
            }
        }
        Ok(Some(mark))
    }
}

fn find_column<'a>(relation: &'a Relation, name: &str) -> Option<&'a Column> {
    let named = |name: &str| relation.columns.iter().find(|column| column.name == name);
    named(name).or_else(|| named(&name.to_lowercase()))
}

/// Resolves one entry of the setting. Returns `None` if the table lacks its column.
fn of_entry(relation: &Relation, text: &str) -> Option<Result<PublishedMark, String>> {
    if let Some(column) = find_column(relation, text.trim_matches('"')) {
        return Some(of_column(column));
    }
    let (name, value) = text.split_once('=')?;
    Some(of_condition(find_column(relation, name.trim().trim_matches('"'))?, value.trim()))
}

fn of_condition(column: &Column, value: &str) -> Result<PublishedMark, String> {
    let mut marked = value.trim_matches('\'').replace("''", "'");
    if column.type_oid == BOOL {
        marked = marked.to_lowercase().chars().take(1).collect();
    }
    let condition = format!("{} = {}", quote_ident(&column.name), literal(value)?);
    Ok(PublishedMark {
        column: column.name.clone(),
        other_columns: Vec::new(),
        value: format!("(CASE WHEN {condition} THEN true END)"),
        assignment: condition,
        marked: Some(marked),
        unmarked: None,
    })
}

fn of_column(column: &Column) -> Result<PublishedMark, String> {
    let name = quote_ident(&column.name);
    let (value, assignment) = match column.type_oid {
        BOOL => (format!("(CASE WHEN {name} THEN true END)"), format!("{name} = true")),
        oid if TIMES.contains(&oid) || oid == DATE => (name.clone(), format!("{name} = now()")),
        // An integer column is either a time in milliseconds, like `published_at`, or a flag, like `published`.
        oid if INTEGERS.contains(&oid) && column.name.to_lowercase().ends_with("at") => {
            (name.clone(), format!("{name} = (extract(epoch FROM now()) * 1000)::int8"))
        }
        oid if INTEGERS.contains(&oid) => (format!("nullif({name}, 0)"), format!("{name} = 1")),
        _ => {
            return Err(format!(
                "{name} is not a timestamp, a number or a boolean: specify the value that marks a row, as in {name} = \
                 'SENT'"
            ));
        }
    };
    let unmarked = (value != name).then_some(if column.type_oid == BOOL { "f" } else { "0" });
    Ok(PublishedMark {
        column: column.name.clone(),
        other_columns: Vec::new(),
        value,
        assignment,
        marked: None,
        unmarked,
    })
}

/// Accepts only a quoted string, an integer, true or false, so that no other SQL reaches a statement.
fn literal(value: &str) -> Result<String, String> {
    // A quote that is not doubled ends the string, as in `'a' OR status = 'b'`.
    let quoted = value.strip_prefix('\'').and_then(|text| text.strip_suffix('\''));
    if let Some(text) = quoted.filter(|text| !text.replace("''", "").contains('\'')) {
        return Ok(quote_literal(&text.replace("''", "'")));
    }
    let is_plain = value.parse::<i64>().is_ok() || matches!(value.to_lowercase().as_str(), "true" | "false");
    if is_plain {
        Ok(value.to_owned())
    } else {
        Err(format!("{value} must be one constant: a string in single quotes, an integer, true or false"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_a_column_or_a_condition() {
        let mut relation = crate::message::outbox::tests::relation(&["published_at", "sent", "status", "processed_at"]);
        for (column, type_oid) in relation.columns.iter_mut().zip([1184, 16, 25, 20]) {
            column.type_oid = type_oid;
        }
        let find = |text: &str| PublishedMark::find(&relation, &[text.to_owned()]);
        let default = PublishedMark::find(&relation, &[]).unwrap().unwrap();
        assert_eq!((&*default.value, &*default.assignment), ("published_at", "published_at = now()"));
        for (text, value, assignment) in [
            ("sent", "(CASE WHEN sent THEN true END)", "sent = true"),
            ("status = 'it''s'", "(CASE WHEN status = 'it''s' THEN true END)", "status = 'it''s'"),
            ("Status=2", "(CASE WHEN status = 2 THEN true END)", "status = 2"),
            ("processed_at", "processed_at", "processed_at = (extract(epoch FROM now()) * 1000)::int8"),
        ] {
            let mark = find(text).unwrap().unwrap();
            assert_eq!((&*mark.value, &*mark.assignment), (value, assignment), "{text}");
        }
        for (texts, assignment) in [
            (["status = 2", "+absent", "+published_at"], "status = 2, published_at = now()"),
            (["status = 2", "absent", "published_at"], "status = 2"),
            (["absent", "sent", "published_at"], "sent = true"),
        ] {
            let mark = PublishedMark::find(&relation, &texts.map(str::to_owned)).unwrap().unwrap();
            assert_eq!(mark.assignment, assignment);
        }
        for text in ["status", "absent", "status = now()", "status = 'a' OR true", "status = 'a' OR status = 'b'"] {
            assert!(find(text).is_err(), "{text}");
        }
        assert_eq!(PublishedMark::find(&crate::message::outbox::tests::relation(&["id"]), &[]), Ok(None));
    }
}
