//! The parts of a history whose tables are rings of partitions. The kit's audit checks each row that is truncated.

use kit::*;

use super::run::Run;

/// Returns the statements that create a ring with these columns, which include a primary key.
pub fn creation(schema: &str, columns: &str) -> String {
    let columns = columns.replace("bigserial primary key", "bigserial, primary key (id)");
    let (before_key, after_key) = columns.split_once("primary key (").expect("a primary key");
    let after_key = after_key.replacen(')', ", ring_part)", 1);
    let mut statements = format!(
        "create sequence {schema}.ring minvalue 0;
         create table {schema}.outbox ({before_key} primary key ({after_key},
             ring_part smallint not null default coalesce(pg_sequence_last_value('{schema}.ring'), 0) & 7
         ) partition by range (ring_part);
         alter sequence {schema}.ring owned by {schema}.outbox.ring_part;"
    );
    for part in 0..8 {
        let bounds = format!("from ({part}) to ({})", part + 1);
        statements += &format!("create table {schema}.r{part} partition of {schema}.outbox for values {bounds};");
    }
    statements
}

impl Run<'_> {
    /// The next partition may still have rows, as it does after an application has chosen it.
    pub fn turn_rings(&self) {
        self.outbox.sql.execute(
            "select setval(oid, coalesce(pg_sequence_last_value(oid), 0) + 1) from pg_class where relname = 'ring'",
        );
        if self.history.cleanup.0 != "PRUNE_OLDER_THAN" {
            return;
        }
        for table in self.served_tables() {
            // The command fails if the history has no evidence at this point, or if the table has yet to join.
            let prune = format!("prune --older-than 0s --pause 0s --yes --in-table {table}");
            let output = self.outbox.walpost(&prune).output(seconds(60));
            println!("{table}: exit code {}, {}", output.code, output.stdout.lines().next().unwrap_or_default());
        }
    }
}
