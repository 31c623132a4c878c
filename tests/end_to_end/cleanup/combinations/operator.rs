//! The steps of the operator. A command may refuse, and the operator then does what the manual advises.

use std::time::Instant;

use super::ledger::Duty;
use super::plan::{Change, Cleanup, Moment, Shell};
use super::trial::{REFUSALS, Trial};
use kit::*;

const DONE_OR_REFUSED: [i32; 3] = [0, REFUSALS[0], REFUSALS[1]];
/// A command may also fail because a relay holds the slot, or has not yet drained one.
const DONE_OR_DECLINED: [i32; 4] = [0, 75, REFUSALS[0], REFUSALS[1]];

impl Trial {
    pub fn wait_streaming(&mut self) {
        self.wait("the relay to stream", |trial| {
            trial.start();
            trial.state() == "streaming"
        });
        self.outbox().has_run = true;
    }

    /// Brings the relay into the state that it has before a fault.
    fn prepare(&mut self, moment: Moment) {
        if moment == Moment::Running { self.wait_streaming() } else { self.catch_up() }
    }

    /// Starts the relay after a fault, unless it is to stay stopped, and waits until it has noticed the fault.
    fn notice(&mut self, moment: Moment) {
        if moment != Moment::Stopped {
            self.wait("the relay to notice the lost slot", |trial| {
                trial.start();
                trial.state() == "lost"
            });
            self.clean_up_for(1);
        }
    }

    /// Gives cleanup time for a pass, because a pass that rightly changes nothing cannot be observed.
    pub fn clean_up_for(&mut self, duration: u64) {
        let end = Instant::now() + seconds(duration);
        self.wait("a pass of cleanup", |trial| {
            if trial.outbox().cleanup != Cleanup::Prune {
                trial.clean_up();
            }
            Instant::now() > end
        });
    }

    pub fn lose_slots(&mut self) {
        let slots = format!("from pg_replication_slots where starts_with(slot_name, '{}')", self.outbox().slot);
        self.wait("the slots to be dropped", |trial| {
            let drop =
                format!("select pg_terminate_backend(active_pid, 5000), pg_drop_replication_slot(slot_name) {slots}");
            trial.sql.try_execute(&drop).is_ok() && trial.sql.number(&format!("select count(*) {slots}")) == 0
        });
    }

    /// Runs a command in `shell`, and again with the relay's settings if it refuses the others.
    fn insist(&mut self, shell: Shell, arguments: &str, codes: &[i32]) -> CommandOutput {
        if shell != Shell::OfRelay {
            let output = self.run(shell, arguments, &DONE_OR_REFUSED);
            if output.code == 0 {
                return output;
            }
        }
        self.run(Shell::OfRelay, arguments, codes)
    }

    pub fn accept_gap(&mut self, moment: Moment, shell: Shell) {
        self.prepare(moment);
        self.lose_slots();
        let (tables, cleanup) = (self.outbox().tables, self.outbox().cleanup);
        if moment == Moment::Running {
            self.ledger.give_up(tables);
        } else if cleanup == Cleanup::Prune {
            // The horizon of a plain table no longer covers the rows written so far. Their receipts stay valid.
            self.ledger.lose_evidence(tables);
        }
        self.insert("gap", Duty::Keep);
        self.notice(moment);
        self.insist(shell, "setup --accept-gap", &[0]);
        if moment != Moment::Stopped {
            self.settle();
            self.clean_up_for(3);
        }
    }

    pub fn recover(&mut self, shell: Shell) {
        let recover = if self.features.has_filter { "recover --yes --filtered-rows skip" } else { "recover --yes" };
        self.insist(shell, recover, &[0]);
        if shell == Shell::OtherTopic {
            let tables = self.outbox().tables;
            self.ledger.give_up(tables);
        }
    }

    pub fn lose_slots_and_recover(&mut self, moment: Moment, shell: Shell) {
        self.prepare(moment);
        self.lose_slots();
        self.insert("recovered", Duty::Publish);
        self.notice(moment);
        self.recover(shell);
    }

    pub fn backfill(&mut self) {
        if self.outbox().has_run || self.outbox().relay.is_some() {
            self.catch_up();
        }
        // A backfill is refused once it has been done, or if it comes too late.
        self.run(Shell::OfRelay, "backfill --where-unpublished --yes", &[0, 78]);
    }

    pub fn prune(&mut self, shell: Shell) {
        self.settle();
        self.prune_tables(shell, &[0, 2, 75, REFUSALS[0], REFUSALS[1]]);
    }

    pub fn replay(&mut self, shell: Shell) {
        self.wait_streaming();
        // Cleanup may delete rows beside the replay, which then fails.
        if self.run(shell, "replay --all --allow-stale-keys --yes", &DONE_OR_DECLINED).code == 75 {
            self.catch_up();
            self.run(shell, "replay --all --allow-stale-keys --yes", &DONE_OR_DECLINED);
        }
        // A replay publishes rows without issuing receipts.
        let tables = self.outbox().tables;
        self.ledger.of_tables(tables).filter(|entry| entry.duty != Duty::Publish).for_each(|it| it.may_stay = true);
    }

    /// Leaves the database without walpost's objects. Unless `moment` is `Stopped`, the relay may still be running.
    pub fn tear_down(&mut self, moment: Moment) {
        self.prepare(moment);
        if moment == Moment::Starting {
            self.lose_slots();
            self.notice(moment);
        }
        let tables = self.outbox().tables;
        self.ledger.give_up(tables);
        self.outbox().may_exit = true;
        if self.run(Shell::OfRelay, "teardown --yes", &DONE_OR_DECLINED).code != 0 {
            self.stop();
            self.wait("the teardown", |trial| trial.run(Shell::OfRelay, "teardown --yes", &[0, 75]).code == 0);
        }
        // A relay does not notice that its shards are gone for good.
        if self.outbox().is_sharded {
            self.stop();
        }
        (self.outbox().has_run, self.outbox().is_sharded) = (false, false);
    }

    pub fn tear_down_and_set_up(&mut self, moment: Moment) {
        self.tear_down(moment);
        self.insert("unowned", Duty::Keep);
        self.run(Shell::OfRelay, "setup --accept-gap", &[0]);
        let tables = self.outbox().tables;
        self.ledger.lose_evidence(tables);
        if self.outbox().relay.is_some() {
            self.settle();
            self.clean_up_for(3);
        }
    }

    pub fn reshard(&mut self, moment: Moment, shards: u64) {
        self.prepare(moment);
        self.insert("before-resharding", Duty::Publish);
        let command = self.walpost(Shell::OfRelay, &format!("setup --shards {shards}")).spawn();
        if moment == Moment::Starting {
            self.start();
        }
        self.insert("while-resharding", Duty::Publish);
        if self.end(&command, &format!("setup --shards {shards}"), &DONE_OR_DECLINED).code == 0 {
            self.outbox().is_sharded |= shards > 1;
        }
        self.insert("after-resharding", Duty::Publish);
    }

    pub fn restore(&mut self, moment: Moment, is_backup: bool) {
        self.for_each_outbox(|trial| trial.prepare(moment));
        let before = self.ledger.select(|_| true);
        let snapshot = self.postgres.keep_disk();
        self.start_postgres();
        self.insert("undone", Duty::Publish);
        self.for_each_outbox(|trial| if moment == Moment::Running { trial.settle() } else { trial.catch_up() });
        self.check();
        self.postgres.stop(ShutdownMode::Fast, seconds(60));
        self.postgres.put_back(&snapshot);
        if is_backup {
            self.postgres.drop_slots();
        }
        self.start_postgres();
        self.ledger.set_duty(Duty::None, |payload, _| !before.contains(payload));
        self.insert("restored", Duty::Publish);
        if is_backup {
            self.for_each_outbox(|trial| {
                trial.notice(moment);
                trial.recover(Shell::OfRelay);
            });
        }
    }

    fn start_postgres(&mut self) {
        self.postgres.start();
        self.sql = self.postgres.sql(&self.database);
    }

    /// Restarts the relay with another setting, unless `setup` refuses it.
    pub fn change(&mut self, change: Change) {
        // The manual requires that the rows with the previous columns are published first.
        if matches!(change, Change::Cleanup(_) | Change::Topic) {
            self.stop()
        } else {
            self.catch_up()
        }
        let outbox = &mut self.outboxes[self.chosen];
        let before = (outbox.cleanup, outbox.columns.clone(), outbox.topic.clone());
        match change {
            Change::Cleanup(cleanup) => outbox.cleanup = cleanup,
            Change::MessageIdColumn => _ = outbox.columns.insert("message_id", "voucher"),
            Change::IdColumn => _ = outbox.columns.insert("id", "ticket"),
            Change::Topic => {
                outbox.topic = format!("{}.{}", self.database, self.steps_taken);
                Kafka::shared().create_topic(&outbox.topic, 1, &[]);
                self.topics.push(outbox.topic.clone());
            }
        }
        outbox.has_run = false;
        self.ledger.lose_evidence(outbox.tables);
        if self.run(Shell::OfRelay, "setup", &DONE_OR_REFUSED).code != 0 {
            let outbox = self.outbox();
            (outbox.cleanup, outbox.columns, outbox.topic) = before;
        }
        self.insert("changed", Duty::Publish);
        self.start();
    }
}
