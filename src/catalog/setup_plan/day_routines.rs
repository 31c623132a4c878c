//! Builds the PL/pgSQL that maintains daily partitions. The table's owner runs it directly, and a relay that owns nothing
//! calls it as `SECURITY DEFINER` functions. No function may accept a name or SQL, or call code outside `pg_catalog`.
//!
//! Every `table` in this module is a qualified and quoted name.

use crate::names::quote_literal;
use crate::sql::{block, dollar_quoted, fill_line};

/// The number of days after today for which partitions exist. It allows the relay to be down for a week.
pub(crate) const DAYS_AHEAD: i64 = 7;

/// A function in the schema `walpost` that is bound to one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DayFunction {
    /// Creates the partitions for today and the coming days.
    Create,
    /// Locks the partition of a past day against writes, and returns its OID.
    Lock,
    /// Drops the partition of a past day.
    Drop,
}

impl DayFunction {
    /// Returns the unqualified name. It has a digest of the table's name, which unlike an OID survives a dump.
    pub(crate) fn name(self, table: &str) -> String {
        let action = match self {
            DayFunction::Create => "create_days",
            DayFunction::Lock => "lock_day",
            DayFunction::Drop => "drop_day",
        };
        let [a, b, c, d, e, f, g, h, ..] = openssl::sha::sha256(table.as_bytes());
        format!("{action}_{:016x}", u64::from_be_bytes([a, b, c, d, e, f, g, h]))
    }

    /// Returns a block that defines the function and grants it to the quoted `role`, if the table has daily partitions.
    fn installation(self, table: &str, role: &str) -> String {
        let own_table = guard(statement!(day_routines, function_guard), table);
        let on_past_day = |action| {
            let words =
                [("guard", &*own_table), ("table_text", &quote_literal(table)), ("action", &fill_line(action, &[]))];
            fill_line(statement!(day_routines, on_past_day), &words)
        };
        let (parameter, result, body) = match self {
            DayFunction::Create => ("", "void", creation_body(table, &own_table)),
            DayFunction::Lock => ("date", "oid", on_past_day(statement!(day_routines, lock))),
            DayFunction::Drop => ("date", "void", on_past_day(statement!(day_routines, drop))),
        };
        let signature = format!("walpost.{}({parameter})", self.name(table));
        let words = [
            ("guard", &*guard(statement!(day_routines, block_guard), table)),
            ("signature", &signature),
            ("signature_text", &quote_literal(&signature)),
            ("result", result),
            ("body", &dollar_quoted(&body)),
            ("relay", role),
        ];
        block(statement!(day_routines, install), &words)
    }
}

/// Returns a block with which the owner creates the missing partitions. It computes the days when it runs.
pub(crate) fn creation(table: &str) -> String {
    let body = creation_body(table, &guard(statement!(day_routines, block_guard), table));
    format!("DO {};", dollar_quoted(&body))
}

/// Returns the statements that let the quoted `role` create partitions and, if it `prunes`, drop them.
pub(super) fn grants(table: &str, role: &str, prunes: bool) -> String {
    let mut functions = vec![DayFunction::Create];
    if prunes {
        functions.extend([DayFunction::Lock, DayFunction::Drop]);
    }
    let blocks: Vec<String> = functions.iter().map(|function| function.installation(table, role)).collect();
    blocks.join("\n")
}

fn creation_body(table: &str, guard: &str) -> String {
    let words = [
        ("outbox_messages", table),
        ("table_text", &quote_literal(table)),
        ("days_ahead", &DAYS_AHEAD.to_string()),
        ("guard", guard),
    ];
    fill_line(statement!(day_routines, create), &words)
}

fn guard(statement: &str, table: &str) -> String {
    let table_text = ("table_text", &*quote_literal(table));
    let find_parent = fill_line(statement!(day_routines, find_parent), &[table_text]);
    fill_line(statement, &[table_text, ("find_parent", &find_parent)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_installed_functions_never_change() {
        assert_eq!(DayFunction::Create.name("public.outbox_messages"), "create_days_62f042091e27db41");
    }
}
