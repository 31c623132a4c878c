//! Builds the SQL for the schema `walpost`. Each table is defined once, in `sql/002_schema.sql`. The upgrade of an earlier
//! format takes its tables and columns from that file, so that it cannot differ from a new schema.

use crate::database::catalog::exposure;
use crate::sql::{fill, without_comments};

const FILE: &str = include_str!("../../../../sql/002_schema.sql");
const FORMAT: &str = "7";
const LINE_WIDTH: usize = 120;

/// The columns that earlier formats lack, each with its table, in the order of the file.
type AddedColumns = &'static [(&'static str, &'static [&'static str])];

const COLUMNS_UP_TO_FORMAT_6: AddedColumns = &[
    ("schema_version", &["format"]),
    ("checkpoint", &["leader_status", "notes"]),
    ("parked_messages", &["row_identity"]),
    ("first_rows", &["id_column"]),
    ("unsent_messages", &["row_identity"]),
];
const COLUMNS_OF_FORMAT_7: AddedColumns = &[(
    "checkpoint",
    &[
        "server_started_at",
        "rewound_at",
        "rewound_timeline",
        "rewound_epoch",
        "rewound_to",
        "rewound_to_time",
        "confirmed_at",
    ],
)];
const TABLES_OF_FORMAT_7: &[&str] = &["topics", "columns", "updated_rows"];

/// Returns the statements that create the missing tables. They add no column to an existing table.
pub(crate) fn tables() -> String {
    condensed(FILE)
}

/// Like [`tables`], and revokes what default privileges grant on the tables that hold events.
pub(super) fn creation() -> String {
    format!("{}\n{}", tables(), exposure::close_new_schema())
}

/// Returns the statements that complete any earlier format, and give its roles the privileges on the new tables.
pub(super) fn upgrade() -> String {
    let statements = [
        add_columns(COLUMNS_UP_TO_FORMAT_6),
        add_columns(COLUMNS_OF_FORMAT_7),
        tables(),
        fill(statement!(schema, privileges_of_format_6), &[]),
        end_of_upgrade(),
        exposure::close_new_schema(),
    ];
    statements.join("\n")
}

/// Like [`upgrade`], but leaves the privileges on the existing tables as they are, and locks none of the parked messages
/// or receipts that a running relay writes.
pub(super) fn upgrade_from_format_6() -> String {
    let mut statements = vec![add_columns(COLUMNS_OF_FORMAT_7)];
    statements.extend(TABLES_OF_FORMAT_7.iter().map(|table| condensed(definition(table))));
    statements.push(end_of_upgrade());
    statements.join("\n")
}

/// Returns the statements that create or complete every table on a subscriber, which receives their rows from the publisher.
pub(super) fn for_subscriber() -> String {
    let (without_rows, _) = FILE.split_once("INSERT INTO").expect("the file ends with the version");
    let statements = [
        add_columns(COLUMNS_UP_TO_FORMAT_6),
        add_columns(COLUMNS_OF_FORMAT_7),
        condensed(without_rows),
        condensed(include_str!("../../../../sql/004_shards.sql")),
        exposure::close_new_schema(),
    ];
    statements.join("\n")
}

fn end_of_upgrade() -> String {
    let privileges = fill(statement!(schema, privileges_of_format_7), &[]);
    format!("{privileges}\n{}", fill(statement!(schema, set_format), &[("current_format", FORMAT)]))
}

fn add_columns(added: AddedColumns) -> String {
    let mut statements = Vec::new();
    for (table, columns) in added {
        let action = |column: &&str| format!("    ADD COLUMN IF NOT EXISTS {}", column_definition(table, column));
        let actions: Vec<String> = columns.iter().map(action).collect();
        statements.push(format!("ALTER TABLE IF EXISTS walpost.{table}\n{};", actions.join(",\n")));
    }
    statements.join("\n")
}

/// Returns the paragraph of the file that creates a table and its indexes.
fn definition(table: &str) -> &'static str {
    let start = format!("walpost.{table} (\n");
    FILE.split("\n\n").find(|paragraph| paragraph.contains(&start)).expect("the file defines each table")
}

fn column_definition(table: &str, column: &str) -> String {
    let start = format!("    {column} ");
    let line = definition(table).lines().find(|line| line.starts_with(&start)).expect("the file defines each column");
    code_of(line).trim_end_matches(',').to_owned()
}

/// Removes the comment and the alignment of a line.
fn code_of(line: &str) -> String {
    let code = line.split_once("--").map_or(line, |(code, _)| code);
    code.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns one of walpost's own scripts without its comments, and with the columns of each table as a wrapped list.
pub(crate) fn condensed(script: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    // While a table is being defined, this is the indentation of its columns.
    let mut column_indent: Option<String> = None;
    for line in without_comments(script).lines().filter(|line| !line.is_empty()) {
        let code = code_of(line);
        let indent = " ".repeat(line.len() - line.trim_start().len());
        let (Some(continuation), Some(last)) = (&column_indent, lines.last_mut()) else {
            if code.starts_with("CREATE TABLE") {
                column_indent = Some(format!("{indent}    "));
            }
            lines.push(indent + &code);
            continue;
        };
        if code.starts_with(')') {
            last.push_str(&code);
            column_indent = None;
        } else if last.len() + code.len() >= LINE_WIDTH {
            lines.push(format!("{continuation}{code}"));
        } else if last.ends_with('(') {
            last.push_str(&code);
        } else {
            last.push(' ');
            last.push_str(&code);
        }
    }
    lines.join("\n")
}
