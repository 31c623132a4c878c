//! The steps of a history in which an operator replays events.

use super::history::Transaction;
use super::run::Run;

impl Run<'_> {
    pub fn replay(&mut self, meanwhile: Transaction, table: usize, key: u64) {
        self.replayed_keys.insert(format!("{table}.{key}"));
        if self.relay.is_some() {
            return self.replay_beside_relay(meanwhile, table, key);
        }
        // Without a relay, a replay would skip an unsendable row that is not parked yet, and publish its successors.
        if self.too_large.is_none() {
            self.outbox.run(&format!("replay --key {table}.{key} --yes"));
        }
    }

    /// Replays the last three of six new rows, which the relay may not have passed yet. Further rows commit between the
    /// replay's two batches.
    fn replay_beside_relay(&mut self, meanwhile: Transaction, table: usize, key: u64) {
        self.settle();
        let replayed = self.count_replayed();
        self.write(Transaction::Plain, table, key);
        self.write(Transaction::Plain, table, key);
        let (schema, column) = (&self.schemas[table], if self.history.is_debezium { "id" } else { "message_id" });
        let id = self
            .outbox
            .sql
            .value(&format!("select {column} from {schema}.outbox where payload = '{}'", self.events - 2));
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
