//! The steps of a history in which an operator replays events. A replay either refuses before it sends anything, or
//! leaves its key with the newest event.

use kit::*;

use super::history::{OrderFact, Transaction};
use super::run::Run;

impl Run<'_> {
    pub fn replay(&mut self, meanwhile: Transaction, table: usize, key: u64) {
        self.replayed_keys.insert(format!("{table}.{key}"));
        if self.relay.is_none() {
            // Without a relay, a replay would skip an unsendable row that is not parked yet, and publish its successors.
            if self.too_large.is_none() {
                let prunes = self.history.cleanup.0 == "PRUNE_OLDER_THAN";
                let code = self.replay_key(table, key);
                assert!(code != 100 || prunes || !self.can_vouch(), "the replay of a complete key was refused");
            }
        } else if self.can_vouch() {
            self.replay_beside_relay(meanwhile, table, key);
        } else {
            self.settle();
            self.write(meanwhile, table, key);
            assert_ne!(self.replay_key(table, key), 0, "the table cannot vouch for the key");
        }
    }

    /// Prunes the newest row of a key while its older rows stay, and replays the key before and after its next event.
    pub fn prune_newest(&mut self, key: u64) {
        // No history suspends the first table.
        let table = 0;
        self.replayed_keys.insert(format!("{table}.{key}"));
        self.write(Transaction::Plain, table, key);
        self.settle();
        let name = format!("{}.outbox", self.schemas[table]);
        if let Some(id) = self.message_id(table, self.events) {
            // The command keeps a row without evidence, such as a parked one.
            let prune = format!("prune --message-id {id} --in-table {name} --older-than 0s --yes");
            println!("{:?}", self.outbox.walpost(&prune).output(seconds(60)));
        }
        let is_pruned = self.message_id(table, self.events).is_none();
        let code = self.replay_key(table, key);
        println!("the newest row of {table}.{key} is pruned: {is_pruned}, and its replay exits with {code}");
        assert!(code != 0 || !is_pruned, "the replay has ended with an old event");
        self.replay(Transaction::Plain, table, key);
    }

    /// Returns the start of an INSERT for a key, up to the payload. The new rows of a replayed key are too recent to be
    /// pruned.
    pub fn insertion(&self, table: usize, key: u64) -> String {
        let key = format!("{table}.{key}");
        let (column, time) = if self.replayed_keys.contains(&key) { ("created_at, ", "now(), ") } else { ("", "") };
        format!(
            "insert into {}.outbox ({column}{}, payload) select {time}'{key}',",
            self.schemas[table],
            self.key_column()
        )
    }

    /// Returns whether the table keeps recent rows, and has a column with their order.
    fn can_vouch(&self) -> bool {
        self.history.cleanup.1 != "delete" && !matches!(self.history.order, OrderFact::CommitTimestamp)
    }

    /// Returns the exit code, which is 1 if the key has no rows.
    fn replay_key(&self, table: usize, key: u64) -> i32 {
        let replayed = self.count_replayed();
        let output = self.outbox.walpost(&format!("replay --key {table}.{key} --yes")).output(seconds(120));
        assert!([0, 1, 100].contains(&output.code), "{output:?}");
        assert!(output.code == 0 || self.count_replayed() == replayed, "a refusal came too late: {output:?}");
        output.code
    }

    fn message_id(&self, table: usize, event: u64) -> Option<String> {
        let (schema, column) = (&self.schemas[table], if self.history.is_debezium { "id" } else { "message_id" });
        self.outbox.sql.optional(&format!("select min({column}::text) from {schema}.outbox where payload = '{event}'"))
    }

    /// Replays the last three of six new rows, which the relay may not have passed yet. Further rows commit between the
    /// replay's two batches.
    fn replay_beside_relay(&mut self, meanwhile: Transaction, table: usize, key: u64) {
        self.settle();
        let replayed = self.count_replayed();
        self.write(Transaction::Plain, table, key);
        self.write(Transaction::Plain, table, key);
        let id = self.message_id(table, self.events - 2).expect("a recent row");
        let replay = self.outbox.walpost(&format!("replay --message-id {id} --rate 2 --yes")).spawn();
        self.wait("a replayed record", || {
            self.outbox.sql.grow_wal();
            replay.exit_code().is_some() || self.count_replayed() > replayed
        });
        self.write(meanwhile, table, key);
        self.wait("the end of the replay", || {
            self.outbox.sql.grow_wal();
            replay.exit_code().is_some()
        });
        let has_queue = format!("select count(*) > 0 from walpost.parked_messages where key = '{table}.{key}'");
        if self.outbox.sql.is_true(&has_queue) {
            assert_eq!((replay.exit_code(), self.count_replayed()), (Some(100), replayed), "{}", replay.log());
        } else {
            assert_eq!(replay.exit_code(), Some(0), "{}", replay.log());
            assert!(self.count_replayed() >= replayed + 3, "{}", replay.log());
        }
    }

    fn count_replayed(&self) -> usize {
        self.outbox.records().iter().filter(|record| record.header("origin").as_deref() == Some("replay")).count()
    }
}
