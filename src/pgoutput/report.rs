//! Parses the rows of `walpost.updated_rows`. The trigger of `sql/122_report_updates.sql` writes one whenever a
//! transaction updates an outbox row that it may have inserted.

use std::sync::Arc;

use super::{Relation, Row};

/// The schema and the name of the table that carries the reports.
const REPORTS: (&str, &str) = ("walpost", "updated_rows");

/// The values of a row or the elements of an array. `None` stands for NULL.
type Fields = Vec<Option<Vec<u8>>>;

/// The report of one update. It has the values of unpublished columns too, so it must never be logged.
#[derive(PartialEq, Eq)]
#[cfg_attr(test, derive(Debug))]
pub(super) struct Report {
    /// The OIDs of the row's table and of its partitioned ancestors.
    pub tables: Vec<u32>,
    columns: Vec<Vec<u8>>,
    /// The values before and after the update, unless the row was too large to be reported.
    values: Option<(Fields, Fields)>,
    /// The publications whose row filter rejects the updated row, apart from the term that selects a shard.
    omitted_by: Vec<Vec<u8>>,
    pub changes_shard: bool,
}

/// The reason why a report cannot be applied to the rows of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unusable {
    TooLarge,
    ChangedColumns,
}

pub(super) fn is_report(row: &Row) -> bool {
    (&*row.relation.schema, &*row.relation.name) == REPORTS
}

impl Report {
    /// Returns `None` if the row is malformed.
    pub(super) fn parse(row: &Row) -> Option<Report> {
        let text = |name: &str| row.text(row.relation.columns.iter().position(|column| column.name == name)?);
        let columns = elements(&text("columns")?)?;
        let record = |literal: &[u8]| fields(literal, b'(', b')').filter(|values| values.len() == columns.len());
        let values = match (text("old_row"), text("new_row")) {
            (Some(old), Some(new)) => Some((record(&old)?, record(&new)?)),
            (None, None) => None,
            _ => return None,
        };
        let oid = |text: &Vec<u8>| str::from_utf8(text).ok()?.parse().ok();
        let tables = elements(&text("table_oids")?)?.iter().map(oid).collect::<Option<_>>()?;
        let omitted_by = elements(&text("omitted_by")?)?;
        Some(Report { tables, columns, values, omitted_by, changes_shard: text("changes_shard")? == "t" })
    }

    pub(super) fn is_omitted_by(&self, publication: &str) -> bool {
        self.omitted_by.iter().any(|name| name == publication.as_bytes())
    }

    /// Returns the row before and after the update, as the stream would send it under this relation.
    pub(super) fn rows(&self, relation: &Arc<Relation>) -> Result<(Row, Row), Unusable> {
        let (old, new) = self.values.as_ref().ok_or(Unusable::TooLarge)?;
        let mut positions = Vec::new();
        for column in &relation.columns {
            let position = self.columns.iter().position(|name| name == column.name.as_bytes());
            positions.push(position.ok_or(Unusable::ChangedColumns)?);
        }
        let row = |values: &Fields| {
            Row::from_texts(relation.clone(), positions.iter().map(|position| values[*position].clone()).collect())
        };
        Ok((row(old), row(new)))
    }
}

/// Parses a one-dimensional array that has no NULL.
fn elements(literal: &[u8]) -> Option<Vec<Vec<u8>>> {
    Some(fields(literal, b'{', b'}')?.into_iter().flatten().collect())
}

/// Parses the text form of a composite value or of an array. It need not be valid UTF-8.
fn fields(literal: &[u8], open: u8, close: u8) -> Option<Fields> {
    let mut bytes = literal.strip_prefix(&[open])?.strip_suffix(&[close])?.iter().copied().peekable();
    let mut fields = Fields::new();
    let mut field: Option<Vec<u8>> = None;
    let mut is_quoted = false;
    while let Some(byte) = bytes.next() {
        if byte == b',' && !is_quoted {
            fields.push(field.take());
            continue;
        }
        let text = field.get_or_insert_default();
        match byte {
            b'\\' => text.push(bytes.next()?),
            b'"' if is_quoted && bytes.next_if_eq(&b'"').is_some() => text.push(b'"'),
            b'"' => is_quoted = !is_quoted,
            _ => text.push(byte),
        }
    }
    fields.push(field);
    if is_quoted { None } else { Some(fields) }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;
    use crate::pgoutput::Column;

    const COLUMNS: [&str; 6] = ["table_oids", "columns", "old_row", "new_row", "omitted_by", "changes_shard"];

    pub(in crate::pgoutput) fn relation(oid: u32, (schema, name): (&str, &str), columns: &[&str]) -> Arc<Relation> {
        let columns =
            columns.iter().map(|name| Column { name: (*name).to_owned(), type_oid: 25, key: false }).collect();
        Arc::new(Relation { oid, schema: schema.to_owned(), name: name.to_owned(), columns })
    }

    /// Returns a row of `walpost.updated_rows` with the values of [`COLUMNS`].
    pub(in crate::pgoutput) fn report_row(values: Fields) -> Row {
        Row::from_texts(relation(1, REPORTS, &COLUMNS), values)
    }

    /// Prints values as the function `record_out` does.
    fn record(values: &Fields) -> Vec<u8> {
        let print = |value: &Option<Vec<u8>>| {
            let Some(text) = value else { return Vec::new() };
            if !text.is_empty() && !text.iter().any(|byte| b"\"\\(), ".contains(byte)) {
                return text.clone();
            }
            let doubled = text.iter().flat_map(|byte| vec![*byte; if b"\"\\".contains(byte) { 2 } else { 1 }]);
            [b"\"".to_vec(), doubled.collect(), b"\"".to_vec()].concat()
        };
        [b"(".to_vec(), Vec::from_iter(values.iter().map(print)).join(&b','), b")".to_vec()].concat()
    }

    fn texts(row: &Row) -> Fields {
        (0..row.values.len()).map(|index| row.text(index).map(Vec::from)).collect()
    }

    fn awkward_text() -> impl Strategy<Value = Vec<u8>> {
        vec(proptest::sample::select(b"\"\\(){}, a1t\xff".as_slice()), 0..8)
    }

    proptest! {
        #[test]
        fn any_row_survives_its_report(old in vec(option::of(awkward_text()), 3), new in vec(option::of(awkward_text()), 3)) {
            let (tables, columns) = (b"{7,8}".to_vec(), br#"{a,"b \"c\"","null"}"#.to_vec());
            let row = report_row([tables, columns, record(&old), record(&new), b"{}".to_vec(), b"f".to_vec()].map(Some).into());
            let report = Report::parse(&row).unwrap();
            let (before, after) = report.rows(&relation(7, ("s", "t"), &["null", "b \"c\""])).unwrap();
            prop_assert_eq!(&report.tables, &[7, 8]);
            prop_assert_eq!(texts(&before), [old[2].clone(), old[1].clone()]);
            prop_assert_eq!(texts(&after), [new[2].clone(), new[1].clone()]);
        }

        #[test]
        fn no_bytes_in_a_report_cause_a_panic(inside in vec(option::weighted(0.9, awkward_text()), 4)) {
            let brackets = [b"{}", b"()", b"()", b"{}"].iter().zip(inside);
            let literals = brackets.map(|([open, close], text)| Some([vec![*open], text?, vec![*close]].concat()));
            let row = report_row([Some(b"{7}".to_vec())].into_iter().chain(literals).chain([Some(b"t".to_vec())]).collect());
            if let Some(report) = Report::parse(&row)
                && let Ok((old, new)) = report.rows(&relation(7, ("s", "t"), &["a"]))
            {
                prop_assert_eq!((old.values.len(), new.values.len()), (1, 1));
            }
        }
    }

    #[test]
    fn a_report_with_a_missing_or_surplus_value_is_malformed() {
        let parse = |values: [&str; 6]| {
            Report::parse(&report_row(values.map(|text| (!text.is_empty()).then(|| text.into())).into()))
        };
        assert!(parse(["{7}", "{a,b}", "(1,)", "(,2)", "{}", "f"]).is_some());
        assert!(parse(["{7}", "{a,b}", "", "", "{}", "f"]).is_some());
        for malformed in [
            ["{7}", "{a,b}", "(1)", "(,2)", "{}", "f"],
            ["{7}", "{a,b}", "(1,)", "(,2,)", "{}", "f"],
            ["{7}", "{a,b}", "(1,)", "", "{}", "f"],
            ["{7}", "{a,b}", "(1,\")", "(,2)", "{}", "f"],
            ["{x}", "{a,b}", "(1,)", "(,2)", "{}", "f"],
            ["{7}", "a,b", "(1,)", "(,2)", "{}", "f"],
        ] {
            assert_eq!(parse(malformed), None, "{malformed:?}");
        }
    }
}
