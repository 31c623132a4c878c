//! Builds the PL/pgSQL that maintains daily partitions. The table's owner runs it directly, and a relay that owns nothing
//! calls it as `SECURITY DEFINER` functions. No function may accept a name or SQL, or call code outside `pg_catalog`.
//!
//! Every `table` in this module is a qualified and quoted name.

use crate::names::quote_literal;
use crate::sql::{block, dollar_quoted, fill, indented};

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

    fn signature(self, table: &str) -> String {
        let parameter = if self == DayFunction::Create { "" } else { "date" };
        format!("walpost.{}({parameter})", self.name(table))
    }

    fn definition(self, table: &str) -> String {
        let own_table = guard(statement!(day_routines, function_guard), table);
        let on_past_day = |action| {
            let words = [
                ("guard", &*own_table),
                ("table_text", &quote_literal(table)),
                ("action", &fill(&indented(action, 4), &[])),
            ];
            fill(statement!(day_routines, on_past_day), &words)
        };
        let (result, body) = match self {
            DayFunction::Create => ("void", creation_body(table, &own_table)),
            DayFunction::Lock => ("oid", on_past_day(statement!(day_routines, lock))),
            DayFunction::Drop => ("void", on_past_day(statement!(day_routines, drop))),
        };
        let words = [("signature", &*self.signature(table)), ("result", result), ("body", &dollar_quoted(&body))];
        fill(statement!(day_routines, definition), &words)
    }
}

/// Returns a block with which the owner creates the missing partitions. It computes the days when it runs.
pub(crate) fn creation(table: &str) -> String {
    let body = creation_body(table, &guard(statement!(day_routines, block_guard), table));
    format!("DO {};", dollar_quoted(&body))
}

/// Returns a block that lets the quoted `role` create partitions and, if it `prunes`, drop them. It does nothing unless
/// the table has daily partitions.
pub(super) fn grants(table: &str, role: &str, prunes: bool) -> String {
    let mut functions = vec![DayFunction::Create];
    if prunes {
        functions.extend([DayFunction::Lock, DayFunction::Drop]);
    }
    let signatures = Vec::from_iter(functions.iter().map(|function| quote_literal(&function.signature(table))));
    let definitions = Vec::from_iter(functions.iter().map(|function| function.definition(table)));
    let words = [
        ("table_text", &*quote_literal(table)),
        ("is_daily", &indented(statement!(days, is_daily), 8)),
        ("signature_texts", &signatures.join(", ")),
        ("definitions", &definitions.join("\n")),
        ("relay_sql", &quote_literal(role)),
    ];
    block(statement!(day_routines, install), &words)
}

fn creation_body(table: &str, guard: &str) -> String {
    let words = [
        ("outbox_messages", table),
        ("table_text", &quote_literal(table)),
        ("days_ahead", &DAYS_AHEAD.to_string()),
        ("guard", guard),
    ];
    fill(statement!(day_routines, create), &words)
}

fn guard(statement: &str, table: &str) -> String {
    fill(&indented(statement, 4), &[("table_text", &quote_literal(table))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_installed_functions_never_change() {
        assert_eq!(DayFunction::Create.name("public.outbox_messages"), "create_days_62f042091e27db41");
    }
}
