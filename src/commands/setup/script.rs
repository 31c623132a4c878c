//! Lays out the steps of a printed script for its reviewer. Every change to the application's tables and roles is at the
//! top, either as its statement or, if that must run later, in a list.

use std::io::Write;

use super::SetupArgs;
use super::print::comment;
use crate::database::catalog::setup_plan::{ScriptPart, SetupObjectKind, SetupStep};
use crate::failure::Fallible;
use crate::names::quote_literal;
use crate::sql;

const BEFORE_SLOT: [&str; 3] = [
    "Run this after the statements above have committed, because a transaction that has written cannot create a slot.",
    "Then run `walpost setup` as the relay's role. It only writes the slot's checkpoint, which",
    "`walpost backfill` needs. If you do not backfill, the first `walpost run` also writes it.",
];

impl SetupArgs {
    /// Writes the steps by their parts, and within a part in the given order.
    pub(super) fn write_script(&self, steps: &[SetupStep], out: &mut dyn Write) -> Fallible {
        let mut pieces: Vec<&SetupStep> = Vec::new();
        for piece in steps.iter().flat_map(SetupStep::pieces) {
            if !pieces.contains(&piece) {
                pieces.push(piece);
            }
        }
        self.write_part(&pieces, ScriptPart::Application, out)?;
        let effects: Vec<&String> = pieces.iter().flat_map(|piece| &piece.effects).collect();
        if !effects.is_empty() {
            writeln!(out)?;
            comment(out, "The rest of this script changes nothing else of yours, except for the following:")?;
        }
        for effect in effects {
            comment(out, &format!("  {effect}"))?;
        }
        for part in [ScriptPart::Walpost, ScriptPart::Announced, ScriptPart::Slot] {
            self.write_part(&pieces, part, out)?;
        }
        Ok(())
    }

    fn write_part(&self, pieces: &[&SetupStep], part: ScriptPart, out: &mut dyn Write) -> Fallible {
        let steps: Vec<&SetupStep> = pieces.iter().copied().filter(|step| step.part == part).collect();
        if !steps.is_empty() {
            writeln!(out)?;
            comment(out, &format!("==== {}", heading(part)))?;
        }
        let is_grant = |step: &SetupStep| step.kind == SetupObjectKind::Grants;
        for group in steps.chunk_by(|first, second| is_grant(first) && is_grant(second)) {
            let step = group[0];
            writeln!(out)?;
            if step.done {
                comment(out, &format!("{}: exists", step.title))?;
                continue;
            }
            comment(out, &step.title)?;
            if step.kind == SetupObjectKind::Slot {
                BEFORE_SLOT.iter().try_for_each(|line| comment(out, line))?;
            }
            let statements = match &self.grants {
                Some(role) if is_grant(step) => if_role_exists(role, group),
                // The framework's transaction must not be committed.
                _ if self.without_slot => step.sql.trim_end().to_owned(),
                _ => step.script(),
            };
            writeln!(out, "{statements}")?;
        }
        Ok(())
    }
}

fn heading(part: ScriptPart) -> &'static str {
    match part {
        ScriptPart::Application => "Your tables and roles",
        ScriptPart::Walpost => "The objects of walpost",
        ScriptPart::Announced => {
            "The changes that are listed at the top. They need those objects, or block writers until the commit."
        }
        ScriptPart::Slot => "The replication slot",
    }
}

/// Returns the grants in a form that also runs on a server without their role.
fn if_role_exists(role: &str, grants: &[&SetupStep]) -> String {
    let statements: Vec<&str> = grants.iter().map(|step| step.sql.as_str()).collect();
    let words = [("role_text", &*quote_literal(role)), ("granting", &statements.join("\n"))];
    sql::block(statement!(setup, grants_if_role_exists), &words)
}
