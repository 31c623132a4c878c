//! Transactions that read, update and delete outbox rows during the steps of a history. None of them may fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kit::*;

use super::history::{Obstacle, OrderFact, Step};
use super::run::Run;

/// How long a transaction is open between two statements, as an ORM's is.
const THINKING: Duration = Duration::from_millis(15);
/// A writer fails if walpost keeps it waiting for this long.
const BEGIN: &str = "begin; set local lock_timeout = '20s'";

/// The payload that the row filter omits.
pub const WITHDRAWN: &str = "'0 withdrawn placeholder'";
/// Such rows stay in the table, so they have a key that no history replays.
const WITHDRAWN_KEY: u64 = 9;

/// Stops the writers, also when a step panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns whether only walpost locks tables during a step. The history's own migrations could abort a writer.
fn has_no_migration(step: Step) -> bool {
    matches!(
        step,
        Step::Write(..) | Step::TurnRings | Step::DiscardParked | Step::Stop | Step::Kill | Step::Start(Obstacle::None)
    )
}

impl Run<'_> {
    /// Runs `apply` beside two writers, if the step allows that.
    pub fn beside_writers(&mut self, step: Step, apply: impl FnOnce(&mut Self)) {
        if !has_no_migration(step) {
            return apply(self);
        }
        let writers = [self.erasing_transaction(), self.changing_transaction()];
        let (tables, is_over) = (&self.served_tables(), &AtomicBool::new(false));
        thread::scope(|scope| {
            for statements in writers {
                let sql = self.postgres.sql(&self.outbox.name);
                scope.spawn(move || repeat(&sql, tables, &statements, is_over));
            }
            let _stop = StopOnDrop(is_over);
            apply(self);
        });
    }

    /// Returns whether the next transaction inserts placeholders. An update would erase the order of commit timestamps.
    pub fn completes_events(&self) -> bool {
        self.events.is_multiple_of(2) && !matches!(self.history.order, OrderFact::CommitTimestamp)
    }

    /// Returns the statements that insert a placeholder, and complete it as an ORM does. Some transactions get so large
    /// that Postgres streams them. With a row filter, an update first takes another placeholder out of it.
    pub fn completion(&self, table: usize, key: u64, number: u64) -> String {
        let placeholder = format!("'{number} placeholder'");
        let update = |payload: &str| {
            format!("update {}.outbox set payload = {payload} where payload = {placeholder}", self.schemas[table])
        };
        let filler = if number.is_multiple_of(4) { 100_000 } else { 0 };
        let withdrawal = if self.history.has_row_filter {
            format!("{} {placeholder}; {};", self.insertion(table, WITHDRAWN_KEY), update(WITHDRAWN))
        } else {
            String::new()
        };
        format!(
            "{withdrawal} {} {placeholder}; do $$ begin
                 begin {}; raise division_by_zero; exception when division_by_zero then null; end;
                 perform pg_logical_emit_message(true, 'filler', repeat('x', {filler}));
                 begin {}; exception when division_by_zero then null; end;
             end $$",
            self.insertion(table, key),
            update("'0 undone placeholder'"),
            update(&format!("'{number}'"))
        )
    }

    /// Erases a customer who has no events, which locks every partition for reading and then for writing.
    fn erasing_transaction(&self) -> Vec<String> {
        let rows = format!("from # where {} = 'nobody'", self.key_column());
        vec![format!("select {rows}"), format!("delete {rows}"), "commit".to_owned()]
    }

    /// Changes the rows of two keys, which cleanup may be marking or deleting. It rolls back, because the history's
    /// records would otherwise depend on its timing.
    fn changing_transaction(&self) -> Vec<String> {
        let of_key = |key: u32| format!("where {} like '_.{key}'", self.key_column());
        let mut statements = vec![format!("select from # {}", of_key(1))];
        let recovers = self.loses_slot || self.history.steps.iter().any(|step| matches!(step, Step::Interrupt(..)));
        // Even a change that is rolled back erases the order within a transaction, as the manual says.
        let needs_unchanged_rows = recovers && matches!(self.history.order, OrderFact::CommitTimestamp);
        if needs_unchanged_rows {
            statements.extend([1, 0].map(|key| format!("select from # {} for update", of_key(key))));
        } else {
            statements.extend([1, 0].map(|key| format!("update # set payload = payload {}", of_key(key))));
        }
        // Postgres also counts the deletions that were rolled back, and a recovery may then ask for an operator.
        if !self.loses_slot && !needs_unchanged_rows {
            statements.push(format!("delete from # {}", of_key(1)));
        }
        statements.push("rollback".to_owned());
        statements
    }
}

/// Runs the transaction at least once on each table, for which `#` stands.
fn repeat(sql: &Sql, tables: &[String], statements: &[String], is_over: &AtomicBool) {
    loop {
        for table in tables {
            sql.execute(BEGIN);
            for statement in statements {
                sql.execute(&statement.replace('#', table));
                pace(Instant::now() + THINKING);
            }
        }
        if is_over.load(Ordering::Relaxed) {
            return;
        }
    }
}
