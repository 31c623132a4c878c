//! The steps of a history in which a long transaction writes events and holds the horizon back.

use super::history::Transaction;
use super::run::Run;

impl Run<'_> {
    /// Dead rows make the table large, and leave nothing to publish or to prune.
    pub fn enlarge_table(&self) {
        let sql = &self.outbox.sql;
        sql.execute("alter table tenant_0.outbox set (vacuum_truncate = off, fillfactor = 10)");
        sql.execute("create index on tenant_0.outbox (inserted_by)");
        sql.execute("begin; insert into tenant_0.outbox (payload) select repeat('h', 900) from generate_series(1, 2200); rollback");
    }

    pub fn begin_job(&mut self, in_savepoint: bool) {
        self.settle();
        let job = self.postgres.sql(&self.outbox.name);
        job.execute(if in_savepoint { "begin; savepoint s" } else { "begin" });
        job.execute(&self.event_of_job());
        job.execute(&format!("savepoint inner_one; {}; release inner_one", self.event_of_job()));
        self.job = Some(job);
        for (transaction, key) in [(Transaction::Savepoint, 0), (Transaction::Plain, 0), (Transaction::Crossed, 1)] {
            self.write(transaction, 0, key);
        }
        self.outbox.sql.wait_settled_snapshot();
    }

    pub fn commit_job(&mut self) {
        let job = self.job.take().expect("a job");
        job.execute(&format!("{}; commit", self.event_of_job()));
    }

    fn event_of_job(&mut self) -> String {
        self.events += 1;
        self.owed.insert(self.events);
        format!("insert into tenant_0.outbox ({}, payload) values ('job', {})", self.key_column(), self.events)
    }
}
