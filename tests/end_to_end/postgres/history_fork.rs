//! The WAL history forks: a lagging standby is promoted, a backup is restored to an earlier point, or a disk snapshot
//! is restored. Rows that were published but did not survive stay in Kafka, and LSNs are assigned a second time. Every
//! row of the surviving history arrives in order.

use std::path::PathBuf;

use kit::*;

mod by_hand;
mod upgrade;

/// What the relay experiences while the WAL history forks: it stays connected, is disconnected, or is restarted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayDuringFork {
    /// The relay reaches the new server while its WAL is still shorter than the old one, and sees new rows as they
    /// commit.
    Watching,
    /// The relay reaches the new server only after its WAL has grown past every LSN that the relay knew.
    Late,
    /// The relay is replaced by a new process, which knows only what the server tells it.
    Restarted,
}

/// A fixture whose Postgres server is replaced behind one address by a server with older data, so that the WAL history
/// forks. Rows 1 to 10 survive the fork, rows 11 to 20 are lost, and the others are written afterwards.
struct ForkedHistory<'a> {
    outbox: NumberedOutbox<'a>,
    kafka: &'a Kafka,
    proxy: Proxy,
    how: RelayDuringFork,
    relay: Option<Walpost>,
    /// The end of the WAL on the lost branch of the history.
    old_end: String,
}

impl<'a> ForkedHistory<'a> {
    fn new(postgres: &Postgres, how: RelayDuringFork) -> ForkedHistory<'a> {
        let (kafka, proxy) = (Kafka::shared(), Proxy::before(postgres.port));
        let mut outbox = NumberedOutbox::new(postgres, kafka);
        outbox.sql.execute("create table busy (filler text)");
        outbox.fixture.url = postgres.url_by(&proxy, &outbox.fixture.name);
        ForkedHistory { outbox, kafka, proxy, how, relay: None, old_end: String::new() }
    }

    fn start(&mut self, postgres: &Postgres) {
        self.reconnect(postgres);
        self.relay = Some(self.outbox.fixture.walpost("run").spawn());
    }

    fn relay(&self) -> &Walpost {
        self.relay.as_ref().expect("a relay")
    }

    fn reconnect(&mut self, postgres: &Postgres) {
        self.outbox.sql = postgres.sql(&self.outbox.fixture.name);
    }

    /// Publishes and confirms rows 1 to 10.
    fn shared(&self) {
        self.outbox.insert(1..=10);
        self.outbox.wait_arrived(&Vec::from_iter(1..=10));
        self.wait_confirmed();
    }

    fn wait_confirmed(&self) {
        let end = self.outbox.end_of_wal();
        self.outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 2000)");
        wait_for(seconds(40), "all rows to be confirmed", || self.outbox.is_confirmed(&end));
    }

    /// Publishes and confirms rows 11 to 20. Then it kills or disconnects the relay, if the case requires that.
    fn lost(&mut self) {
        self.outbox.insert(11..=20);
        self.outbox.wait_arrived(&Vec::from_iter(1..=20));
        self.wait_confirmed();
        self.old_end = self.outbox.end_of_wal();
        match self.how {
            RelayDuringFork::Watching => {}
            RelayDuringFork::Late => self.proxy.lead_to(free_port()),
            RelayDuringFork::Restarted => self.relay.take().expect("a relay").kill9(),
        }
    }

    /// Commits rows on the new server until its WAL has passed the lost LSNs, and then a few more. Returns the last
    /// number.
    fn outgrow(&mut self, postgres: &Postgres, from: u64) -> u64 {
        self.reconnect(postgres);
        if self.how == RelayDuringFork::Watching {
            self.proxy.lead_to(postgres.port);
        }
        assert!(!self.has_outgrown(), "the log is no shorter than it was");
        let mut last = from - 1;
        while !self.has_outgrown() {
            last += 1;
            self.outbox.insert([last]);
            self.outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 100)");
        }
        self.outbox.insert(last + 1..=last + 5);
        if self.how != RelayDuringFork::Watching {
            self.proxy.lead_to(postgres.port);
        }
        if self.how == RelayDuringFork::Restarted {
            self.start(postgres);
        }
        last + 5
    }

    fn has_outgrown(&self) -> bool {
        self.outbox.sql.is_true(&format!("select pg_current_wal_insert_lsn() > '{}'", self.old_end))
    }

    /// Asserts that the rows from 21 on arrive exactly once and in order. Earlier rows may be duplicated.
    #[track_caller]
    fn assert_survived(&self, last: u64) {
        self.assert_survived_but_for(last, 0);
    }

    /// Like [`Self::assert_survived`], but the last `given_up` rows up to row 20 may be missing. They were written to
    /// the abandoned server while its relay was detecting the fork.
    #[track_caller]
    fn assert_survived_but_for(&self, last: u64, given_up: u64) {
        self.outbox.wait_contains(21..=last);
        let arrived = self.outbox.arrived();
        let new: Vec<u64> = arrived.iter().copied().filter(|number| *number > 20).collect();
        assert_eq!(new, Vec::from_iter(21..=last), "{:?}: {arrived:?}", self.how);
        let before: Vec<u64> = arrived.iter().copied().take_while(|number| *number <= 20).take(20).collect();
        let came = before.len() as u64;
        assert!(came >= 20 - given_up && before == Vec::from_iter(1..=came), "{:?}: {arrived:?}", self.how);
    }

    /// Asserts that a consumer which drops records whose token is not the largest so far drops no surviving row.
    #[track_caller]
    fn assert_tokens_ascend(&self) {
        let records = self.kafka.read(&[&self.outbox.topic]);
        let tokens: Vec<PositionToken> =
            records.iter().filter_map(|record| PositionToken::parse(&record.header("token")?)).collect();
        assert!(tokens.windows(2).all(|pair| pair[0] < pair[1]), "{:?}: {tokens:?}", self.how);
    }

    /// Recovers from the table, after which the running relay continues. Returns the last number.
    fn recover(&self, last: u64) -> u64 {
        self.outbox.fixture.walpost("recover --yes").succeeds(seconds(60));
        self.outbox.insert(last + 1..=last + 5);
        last + 5
    }
}

/// Returns the first case, or all cases if `WALPOST_TEST_HISTORIES=all`, because each takes several seconds.
fn forms<T>(all: &[T]) -> &[T] {
    if std::env::var("WALPOST_TEST_HISTORIES").is_ok_and(|which| which == "all") { all } else { &all[..1] }
}

fn promote(postgres: &Postgres) {
    assert!(postgres.sql("postgres").is_true("select pg_promote(true, 30)"));
}

/// Sets up a primary and a standby that receives nothing after row 10. The primary dies after row 20.
fn failover<'a>(major: u32, how: RelayDuringFork, slot_too: bool) -> (ForkedHistory<'a>, Postgres) {
    let mut old = Postgres::start_major(major);
    let mut fork = ForkedHistory::new(&old, how);
    fork.outbox.sql.value("select pg_create_physical_replication_slot('standby', true)");
    let mut conf = vec!["primary_slot_name = 'standby'", "hot_standby_feedback = on"];
    if slot_too {
        conf.push("sync_replication_slots = on");
    }
    let mut new = old.copy(true, &conf);
    fork.start(&old);
    fork.shared();
    let slot = &fork.outbox.fixture.name;
    let synced = format!("select synced and not temporary from pg_replication_slots where slot_name = '{slot}'");
    wait_for(seconds(60), "the standby to catch up", || {
        fork.outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 500)");
        if !slot_too {
            return true;
        }
        // The copied slot becomes persistent only once the original has advanced past the WAL that the standby lacks.
        fork.outbox.sql.value("select pg_log_standby_snapshot()");
        new.sql("postgres").is_true(&synced)
    });
    let end = fork.outbox.end_of_wal();
    wait_for(seconds(30), "the standby to replay all WAL", || {
        new.sql("postgres").is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'"))
    });
    new.stop(ShutdownMode::Fast, seconds(20));
    fork.lost();
    old.kill9();
    new.start();
    promote(&new);
    (fork, new)
}

#[test]
fn a_promoted_standby_with_the_slot_continues_without_loss_slow() {
    for &(major, how) in
        forms(&[(17, RelayDuringFork::Late), (18, RelayDuringFork::Watching), (18, RelayDuringFork::Restarted)])
    {
        let (mut fork, new) = failover(major, how, true);
        let last = fork.outgrow(&new, 21);
        fork.assert_survived(last);
        fork.assert_tokens_ascend();
        fork.relay().stop();
    }
}

#[test]
fn a_promoted_standby_without_the_slot_is_recovered_slow() {
    for &(major, how) in forms(&[(14, RelayDuringFork::Watching), (16, RelayDuringFork::Restarted)]) {
        let (mut fork, new) = failover(major, how, false);
        let last = fork.outgrow(&new, 21);
        fork.relay().wait_log("has replaced slot", seconds(60));
        fork.outbox.insert(last + 1..=last + 5);
        fork.assert_survived(last + 5);
        fork.relay().stop();
    }
}

/// Recovers a server to a point before row 11, from the WAL archive and a backup taken before row 1.
fn point_in_time<'a>(major: u32, how: RelayDuringFork, slots_too: bool) -> (ForkedHistory<'a>, Postgres) {
    let mut builder = Postgres::builder(major);
    for line in ARCHIVING {
        builder = builder.conf(line);
    }
    let mut old = builder.start();
    let mut fork = ForkedHistory::new(&old, how);
    fork.start(&old);
    fork.relay().wait_streaming();
    let backup = old.base_backup();
    fork.shared();
    fork.outbox.sql.value("select pg_create_restore_point('before')");
    fork.lost();
    // The switch also causes the last WAL segment to be archived.
    fork.outbox.sql.value("select pg_switch_wal()");
    old.stop(ShutdownMode::Fast, seconds(30));
    let new = old.restore(&backup, "before", slots_too);
    (fork, new)
}

#[test]
fn a_point_in_time_restore_without_the_slot_is_recovered_slow() {
    for &(major, how) in forms(&[(15, RelayDuringFork::Restarted), (17, RelayDuringFork::Watching)]) {
        let (mut fork, new) = point_in_time(major, how, false);
        let last = fork.outgrow(&new, 21);
        fork.relay().wait_state("lost", seconds(60));
        let last = fork.recover(last);
        fork.assert_survived(last);
        fork.relay().stop();
    }
}

/// As with a volume snapshot, the slot is restored in the state that it had at the backup.
#[test]
fn a_point_in_time_restore_with_the_slot_continues_without_loss_slow() {
    for &(major, how) in
        forms(&[(14, RelayDuringFork::Late), (16, RelayDuringFork::Watching), (18, RelayDuringFork::Restarted)])
    {
        let (mut fork, new) = point_in_time(major, how, true);
        let last = fork.outgrow(&new, 21);
        fork.assert_survived(last);
        fork.assert_tokens_ascend();
        fork.relay().stop();
    }
}

/// Restores an older disk snapshot of the same server. The system identifier and the timeline are unchanged, and the
/// slot and the checkpoint are as old as the data.
fn assert_survives_restored_snapshot(major: u32, how: RelayDuringFork) {
    let mut postgres = Postgres::start_major(major);
    let mut fork = ForkedHistory::new(&postgres, how);
    fork.start(&postgres);
    fork.shared();
    let kept: PathBuf = postgres.keep_disk();
    postgres.start();
    fork.reconnect(&postgres);
    // This gives the lost rows larger LSNs than the first new rows.
    fork.wait_confirmed();
    fork.lost();
    postgres.stop(ShutdownMode::Fast, seconds(30));
    postgres.put_back(&kept);
    postgres.start();
    let last = fork.outgrow(&postgres, 21);
    fork.assert_survived(last);
    fork.assert_tokens_ascend();
    fork.relay().stop();
}

#[test]
fn a_running_relay_survives_a_restored_disk_snapshot_slow() {
    for &(major, how) in forms(&[(17, RelayDuringFork::Late), (15, RelayDuringFork::Watching)]) {
        assert_survives_restored_snapshot(major, how);
    }
}

/// The snapshot has the relay's latest checkpoint, and the WAL has grown again before the relay connects. Only the
/// transactions in the stream show that the history has forked.
#[test]
fn a_running_relay_survives_a_snapshot_that_is_newer_than_its_checkpoint_slow() {
    let mut postgres = Postgres::start_major(MAJOR);
    let mut fork = ForkedHistory::new(&postgres, RelayDuringFork::Late);
    fork.start(&postgres);
    fork.shared();
    let blocker = postgres.sql(&fork.outbox.fixture.name);
    blocker.execute("begin; select from walpost.checkpoint for update");
    let kept = postgres.snapshot_disk();
    // This gives the lost rows larger LSNs than the first new rows.
    fork.outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 500)");
    fork.outbox.insert(11..=20);
    fork.outbox.wait_arrived(&Vec::from_iter(1..=20));
    fork.old_end = fork.outbox.end_of_wal();
    fork.proxy.lead_to(free_port());
    postgres.kill9();
    postgres.put_back(&kept);
    postgres.start();
    let last = fork.outgrow(&postgres, 21);
    fork.assert_survived(last);
    fork.assert_tokens_ascend();
    fork.relay().stop();
}

/// No new row shows that the history has forked.
#[test]
fn a_message_that_was_parked_after_a_snapshot_is_parked_again_slow() {
    assert_survives_parking_after_a_snapshot(false);
}

/// The relay forgets the delivered rows because of the parked message, but it must still notice the fork.
#[test]
fn tokens_ascend_if_a_message_was_parked_after_a_snapshot_slow() {
    assert_survives_parking_after_a_snapshot(true);
}

/// Restores a snapshot that has a row and the latest checkpoint, but not the row's parked copy.
fn assert_survives_parking_after_a_snapshot(has_new_rows: bool) {
    let mut postgres = Postgres::start_major(MAJOR);
    let mut fork = ForkedHistory::new(&postgres, RelayDuringFork::Late);
    fork.start(&postgres);
    fork.shared();
    let wait_parked = |sql: &Sql| {
        wait_for(seconds(40), "the parked message", || sql.number("select count(*) from walpost.parked_messages") == 1)
    };
    fork.outbox.sql.execute(
        "create function delay() returns trigger language plpgsql as 'begin perform pg_sleep(5); return new; end';
         create trigger delay before update on walpost.checkpoint for each row execute function delay()",
    );
    fork.relay().pause();
    // This row has no key, so it is parked.
    fork.outbox.sql.execute(&fork.outbox.row("", [0]));
    let kept = postgres.snapshot_disk();
    fork.relay().resume();
    wait_parked(&fork.outbox.sql);
    fork.relay()
        .wait_status(seconds(40), "the parked message", |status| (status["parked"]["messages"] == 1).then_some(()));
    fork.outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 500)");
    fork.outbox.insert(11..=20);
    fork.outbox.wait_arrived(&Vec::from_iter(1..=20));
    fork.old_end = fork.outbox.end_of_wal();
    fork.proxy.lead_to(free_port());
    postgres.kill9();
    postgres.put_back(&kept);
    postgres.start();
    fork.reconnect(&postgres);
    fork.outbox.sql.execute("drop trigger delay on walpost.checkpoint");
    if has_new_rows {
        let last = fork.outgrow(&postgres, 21);
        fork.assert_survived(last);
        fork.assert_tokens_ascend();
    } else {
        fork.outbox.sql.execute("insert into busy select repeat('x', 1000) from generate_series(1, 2000)");
        assert!(fork.has_outgrown());
        fork.proxy.lead_to(postgres.port);
    }
    wait_parked(&fork.outbox.sql);
    fork.relay().stop();
}

#[test]
fn a_new_relay_continues_on_a_restored_disk_snapshot_slow() {
    for &major in forms(&[18, 14]) {
        assert_survives_restored_snapshot(major, RelayDuringFork::Restarted);
    }
}

/// The relay cannot distinguish a restart of Postgres from a restore. A restart causes no duplicates, even without
/// read-back.
#[test]
fn the_epoch_advances_once_after_a_restart_of_postgres() {
    let (kafka, mut postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut outbox = NumberedOutbox::new(&postgres, kafka);
    let run = outbox.fixture.walpost("run --until-caught-up").env("WALPOST_READ_BACK", "false");
    // This row has no key, so it is parked.
    outbox.sql.execute(&outbox.row("", [0]));
    for number in 1..=3 {
        if number == 2 {
            let later = "select extract(epoch from now()) > epoch + 1 from walpost.checkpoint";
            wait_for(seconds(10), "the next second", || outbox.sql.is_true(later));
            postgres.stop(ShutdownMode::Fast, seconds(30));
            postgres.start();
            outbox.reconnect();
        }
        outbox.insert([number]);
        run.succeeds(seconds(60));
    }
    assert_eq!(outbox.arrived(), [1, 2, 3]);
    let epoch = |record: &ConsumedRecord| Some(PositionToken::parse(&record.header("token")?)?.epoch);
    let epochs: Vec<u64> = kafka.read(&[&outbox.topic]).iter().filter_map(epoch).collect();
    assert!(epochs[0] < epochs[1] && epochs[1] == epochs[2], "{epochs:?}");
    assert_eq!(outbox.sql.value("select epoch from walpost.parked_messages"), epochs[2].to_string());
}
