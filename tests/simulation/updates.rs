//! The updates that a transaction makes to its own rows, as the trigger reports them. Every form of a row but the last has
//! an id that must never reach Kafka.

use walpost::pgoutput::parser::encode::{self, Cell};
use walpost::pgoutput::{Column, Relation};

use crate::log::RowId;
use crate::streaming::ROLLED_BACK_ID;
use crate::walsender::{TABLE, cells, insert, table};
use crate::world::WorldState;

const REPORTS: u32 = 16_500;

/// Returns how many positions in its transaction the [`changes`] of a row take.
pub fn positions(row: RowId) -> u32 {
    match row % 11 {
        1 | 9 => 2,
        3 | 5 | 7 => 3,
        _ => 1,
    }
}

/// Returns the messages that leave a row in its committed form. They are the same for every connection.
pub fn changes(state: &WorldState, row: RowId, added_columns: usize) -> Vec<Vec<u8>> {
    let (committed, first, second) = (cells(state, row), draft(row, "first"), draft(row, "second"));
    let report = |old: &[Cell; 6], new: &[Cell; 6], omitted_by| report(old, new, added_columns, omitted_by);
    let (inserted, reports) = match row % 11 {
        1 => (first.clone(), vec![report(&first, &committed, "")]),
        // A trigger of the application has updated the row again.
        3 => (first.clone(), vec![report(&second, &committed, ""), report(&first, &second, "")]),
        // The row leaves the row filter and returns, and only another publication omits its final form.
        5 => (first.clone(), vec![report(&first, &second, "walpost"), report(&second, &committed, "other")]),
        // Another row is inserted, and leaves the row filter.
        7 => (committed, vec![insert(first.clone(), added_columns), report(&first, &second, "walpost")]),
        // Another shard has the updated row.
        9 => (committed, vec![report(&first, &second, "")]),
        _ => return vec![insert(committed, added_columns)],
    };
    // An insert that follows the definition of another table would stand for a row of that partition.
    let (inserts, reports) = reports.split_at(usize::from(row % 11 == 7));
    [&[insert(inserted, added_columns)], inserts, &[reports_table()], reports].concat()
}

/// Returns the messages of an update that a savepoint rolls back.
pub fn spoiling_update(state: &WorldState, row: RowId, added_columns: usize) -> [Vec<u8>; 2] {
    [reports_table(), report(&cells(state, row), &draft(row, "spoiled"), added_columns, "")]
}

fn draft(row: RowId, payload: &str) -> [Cell; 6] {
    [&row.to_string(), ROLLED_BACK_ID, "t0", "k0", "e", payload].map(Cell::from)
}

fn reports_table() -> Vec<u8> {
    let names = ["table_oids", "columns", "old_row", "new_row", "omitted_by", "changes_shard"];
    let columns = names.map(|name| Column { key: false, name: name.to_owned(), type_oid: 25 }).into();
    encode::relation(&Relation { oid: REPORTS, schema: "walpost".to_owned(), name: "updated_rows".to_owned(), columns })
}

fn report(old: &[Cell; 6], new: &[Cell; 6], added_columns: usize, omitted_by: &str) -> Vec<u8> {
    let record = |cells: &[Cell; 6]| {
        let texts = cells.iter().map(|cell| match cell {
            Cell::Text(text) => String::from_utf8_lossy(text).into_owned(),
            _ => String::new(),
        });
        format!("({}{})", Vec::from_iter(texts).join(","), ",".repeat(added_columns))
    };
    let columns = Vec::from_iter(table(added_columns).columns.into_iter().map(|column| column.name)).join(",");
    let values = [
        format!("{{{TABLE}}}"),
        format!("{{{columns}}}"),
        record(old),
        record(new),
        format!("{{{omitted_by}}}"),
        "f".to_owned(),
    ];
    encode::insert(REPORTS, &values.map(|text| Cell::Text(text.into_bytes())))
}
