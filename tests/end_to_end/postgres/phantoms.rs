//! A standby that lacks the primary's last transactions is promoted. walpost counts and lists exactly their records.

use std::fs;

use serde_json::Value;

use kit::*;

const METRIC: &str = "walpost_phantom_records_total";

struct LaggingPair {
    old: Postgres,
    new: Postgres,
    fixture: OutboxFixture,
    settings: std::path::PathBuf,
}

impl LaggingPair {
    /// In `settings`, `NAME` stands for a prefix of topics that no other test uses.
    fn new(kafka: &Kafka, setup: &str, settings: &str) -> LaggingPair {
        let mut old = Postgres::start_major(17);
        let mut fixture = OutboxFixture::without_setup(&old, kafka, TablePreset::Walpost);
        TablePreset::Laravel.create(&fixture.sql(), "second");
        let new = old.copy(true, &[]);
        fixture.url = format!("postgres://127.0.0.1:{},127.0.0.1:{}/{}", old.port, new.port, fixture.name);
        fixture.url += "?user=postgres&target_session_attrs=read-write";
        let text = format!("route.topic = 'NAME.{{aggregate_type}}'\n{settings}").replace("NAME", &fixture.name);
        let pair = LaggingPair { old, new, fixture, settings: new_dir("phantoms").join("walpost.toml") };
        fs::write(&pair.settings, text).expect("a settings file");
        pair.walpost(setup).succeeds(seconds(30));
        // Other tests on the shared broker may begin an epoch in the same second. All shards get the same one.
        let epoch = 4_000_000_000 + u64::from(pair.old.port) * 100;
        pair.fixture.sql().execute(&format!("update walpost.checkpoint set epoch = {epoch}"));
        pair
    }

    fn walpost(&self, arguments: &str) -> WalpostCommand {
        self.fixture.walpost(arguments).env_path("WALPOST_CONFIG", &self.settings)
    }

    /// Inserts rows for two topics. Their keys contain control characters.
    fn insert(&self, table: &str, event_type: &str, rows: u64) {
        self.fixture.sql().execute(&format!(
            "insert into {table} (message_id, aggregate_type, aggregate_id, event_type, payload) \
             select gen_random_uuid(), 't' || n % 2, n || chr(27) || chr(155), '{event_type}', '{{}}' \
             from generate_series(1, {rows}) n"
        ));
    }

    /// The standby gets everything that is committed now, and nothing later.
    fn cut_off_standby(&mut self) {
        let end = self.fixture.sql().value("select pg_current_wal_flush_lsn()");
        let standby = self.new.sql("postgres");
        wait_for(seconds(30), "the standby", || {
            standby.is_true(&format!("select pg_last_wal_replay_lsn() >= '{end}'"))
        });
        self.new.kill9();
    }

    fn fail_over(&mut self) {
        self.old.kill9();
        self.new.start();
        assert!(self.new.sql("postgres").is_true("select pg_promote(true, 60)"));
    }

    #[track_caller]
    fn assert_listed(&self, arguments: &str, count: usize) {
        let output = self.walpost(arguments).arg("--json").succeeds(seconds(60));
        let failover = &output.json()["failovers"][0];
        let records = failover["records"].as_array().expect("records");
        assert_eq!((records.len(), &failover["count"]), (count, &count.into()));
        assert!(records.iter().all(|record| record["event_type"] == "Lost" && record["value"] == "{}"), "{failover}");
        let text = self.walpost(arguments).succeeds(seconds(60)).stdout;
        assert_eq!(text.lines().count(), count + 1, "{text}");
        assert!(!(text + &output.stdout).contains(|character: char| character.is_control() && character != '\n'));
    }
}

fn wait_phantoms(relay: &Walpost) -> Value {
    relay.wait_status(seconds(60), "the phantoms", |status| Some(status["phantoms"].clone()).filter(Value::is_object))
}

#[test]
fn phantoms_are_counted_once_although_the_relay_died_with_the_primary_slow() {
    let kafka = Kafka::shared();
    let mut pair = LaggingPair::new(kafka, "setup", "[tables.'public.second']\nroute.topic = 'second.NAME'");
    let name = pair.fixture.name.clone();
    let other = OutboxFixture::new(&pair.old, kafka, TablePreset::Walpost);
    let relay = pair.walpost("run").spawn();
    pair.insert("outbox_messages", "Kept", 20);
    relay.wait_published(20, seconds(60));
    assert_eq!(pair.walpost("phantoms --json").succeeds(seconds(30)).json()["failovers"], serde_json::json!([]));

    let to_topic = |topic: &str, event_type: &str, rows: u32| {
        format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload) \
             select 'a', 'k', '{event_type}', '{topic}', '{{}}' from generate_series(1, {rows})"
        )
    };
    let sql = pair.fixture.sql();
    sql.execute(&to_topic(&format!("chosen.{name}"), "Kept", 1));
    wait_for(seconds(60), "the note of that topic", || sql.is_true("select notes ? 'topics' from walpost.checkpoint"));
    // This commit flushes the note.
    sql.value("select pg_logical_emit_message(true, 'tests', '')");
    pair.cut_off_standby();
    pair.insert("outbox_messages", "Lost", 10);
    pair.insert("second", "Lost", 5);
    // These fill more than one chunk of their partition.
    pair.fixture.sql().execute(&to_topic(&format!("chosen.{name}"), "Lost", 2_100));
    relay.wait_published(2_136, seconds(60));
    // Another outbox writes to the same topic, with LSNs beyond the fork.
    other.sql().execute("update walpost.checkpoint set epoch = 3999999999");
    other.sql().execute(&to_topic(&format!("{name}.t0"), "Foreign", 50));
    other.catch_up(seconds(60));
    relay.kill9();
    pair.fail_over();
    pair.assert_listed("phantoms", 2_115);

    pair.insert("outbox_messages", "Kept", 20);
    pair.walpost("recover --yes").succeeds(seconds(60));
    pair.insert("outbox_messages", "Kept", 20);
    for counted in [2_115.0, 0.0] {
        let relay = pair.walpost("run").spawn();
        assert_eq!(wait_phantoms(&relay)["records"], 2_115);
        assert_eq!(relay.metric(METRIC, ""), Some(counted));
        relay.stop();
        assert_eq!(relay.log().contains("`walpost phantoms` lists them"), counted > 0.0);
    }
}

#[test]
fn the_phantoms_of_all_shards_are_counted_once_after_an_automatic_recovery_slow() {
    let mut pair = LaggingPair::new(Kafka::shared(), "setup --shards 2", "");
    let relay = pair.walpost("run").spawn();
    pair.insert("outbox_messages", "Kept", 40);
    relay.wait_published(40, seconds(60));
    pair.cut_off_standby();
    pair.insert("outbox_messages", "Lost", 30);
    relay.wait_published(70, seconds(60));
    pair.fail_over();
    assert_eq!(wait_phantoms(&relay)["records"], 30);
    relay.wait_streaming();
    pair.insert("outbox_messages", "Kept", 40);
    pair.assert_listed("phantoms", 30);
    assert_eq!(relay.metric(METRIC, ""), Some(30.0));
    assert_eq!(relay.status()["last_recovery"]["cause"], "failover");
}

#[test]
fn without_tokens_the_number_of_phantoms_is_reported_as_unknown_slow() {
    let mut pair = LaggingPair::new(Kafka::shared(), "setup", "headers.token = ''\nread_back = false");
    pair.walpost("run --until-caught-up").succeeds(seconds(60));
    pair.cut_off_standby();
    pair.fail_over();
    pair.walpost("setup --accept-gap").succeeds(seconds(30));
    let phantoms = wait_phantoms(&pair.walpost("run").spawn());
    assert!(phantoms["error"].as_str().is_some_and(|error| error.contains("headers.token")), "{phantoms}");
    assert_eq!(pair.walpost("phantoms").output(seconds(30)).code, 78);
}

#[test]
#[ignore = "slow: it starts a broker with ACLs, and waits until the count is final"]
fn a_missing_acl_is_reported_and_a_final_count_is_listed() {
    let authority = CertificateAuthority::new("walpost tests");
    let kafka = Kafka::builder().secure(authority.issue(&["localhost"]), &authority).property(AUTHORIZER).start();
    let mut pair = LaggingPair::new(&kafka, "setup", "");
    let topic = format!("{}.t1", pair.fixture.name);
    kafka.create_topic(&topic, 2, &[]);
    kafka.allow("Write", &topic);
    let relay = pair.walpost("run").scram_user(&kafka, &authority).spawn();
    pair.insert("outbox_messages", "Kept", 1);
    relay.wait_published(1, seconds(60));
    pair.cut_off_standby();
    pair.insert("outbox_messages", "Lost", 1);
    relay.wait_published(2, seconds(60));
    pair.fail_over();
    let phantoms = wait_phantoms(&relay);
    assert!(phantoms["error"].as_str().is_some_and(|error| error.contains("grant READ")), "{phantoms}");
    relay.stop();
    assert_eq!(pair.walpost("phantoms").scram_user(&kafka, &authority).output(seconds(60)).code, 77);

    let relay = pair.walpost("run").spawn();
    let sql = pair.fixture.sql();
    let is_final = "select notes #>> '{phantoms,0,is_final}' = 'true' from walpost.checkpoint";
    wait_for(seconds(90), "the final count", || sql.is_true(is_final) && relay.metric(METRIC, "") == Some(1.0));
    pair.assert_listed("phantoms", 1);
    pair.assert_listed("phantoms --search", 1);
}

#[test]
fn records_of_another_outbox_with_the_same_epoch_are_not_counted_slow() {
    let mut pair = LaggingPair::new(Kafka::shared(), "setup", "");
    pair.walpost("run --until-caught-up").succeeds(seconds(60));
    pair.cut_off_standby();
    let other = ShortPayloadOutbox::new(&pair.old, "");
    other.run("setup");
    let epoch = pair.fixture.sql().value("select epoch from walpost.checkpoint");
    other.sql.execute(&format!("update walpost.checkpoint set epoch = {epoch}"));
    other.add("foreign");
    other.catch_up();
    // A third outbox has a new epoch, and a recovered record.
    let third = ShortPayloadOutbox::new(&pair.old, "");
    third.run("setup");
    third.add("recovered");
    third.lose_slots();
    third.run("recover --yes");
    third.add("streamed");
    third.catch_up();
    pair.fail_over();
    let output = pair.walpost("phantoms --json").output(seconds(60));
    assert!(output.code == 1 && output.stderr.contains(&other.name), "{output:?}");
    assert_eq!(output.json()["failovers"][0]["count"], 0);
    assert_eq!(pair.walpost("phantoms --search --json").succeeds(seconds(60)).json()["failovers"][0]["count"], 1);
}

#[test]
fn rows_are_no_phantoms_if_only_the_joining_of_their_table_is_lost_slow() {
    let mut pair = LaggingPair::new(Kafka::shared(), "setup", "[tables.'public.late_*']");
    pair.walpost("run --until-caught-up").succeeds(seconds(60));
    TablePreset::Laravel.create(&pair.fixture.sql(), "late_outbox");
    pair.insert("late_outbox", "Kept", 3);
    pair.cut_off_standby();
    pair.insert("late_outbox", "Lost", 2);
    pair.walpost("run --until-caught-up").succeeds(seconds(60));
    pair.fail_over();
    pair.walpost("run --until-caught-up").succeeds(seconds(60));
    pair.assert_listed("phantoms", 2);
}

#[test]
fn a_restore_that_keeps_the_timeline_is_reported_with_the_records_since_its_checkpoint() {
    let mut postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "message_id uuid not null default gen_random_uuid()");
    outbox.set("AUTO_RECOVER", "always").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("kept");
    outbox.wait_horizon();
    let kept = postgres.keep_disk();
    postgres.start();
    outbox.sql = postgres.sql(&outbox.name);
    outbox.add("undone");
    outbox.wait_horizon();
    assert!(outbox.run("phantoms").stdout.contains("no phantoms"), "a restart is no restore");

    postgres.stop(ShutdownMode::Fast, seconds(30));
    postgres.put_back(&kept);
    postgres.drop_slots();
    postgres.start();
    outbox.sql = postgres.sql(&outbox.name);
    outbox.add("later");
    outbox.wait_first_arrivals("kept undone later");
    let listed = outbox.walpost("phantoms --json").output(seconds(60));
    assert!(listed.code == 1 && listed.stderr.contains("without a new timeline"), "{listed:?}");
    let records = listed.json()["failovers"][0]["records"].clone();
    assert_eq!(Vec::from_iter(records.as_array().expect("records").iter().map(|it| &it["value"])), ["undone"]);
    relay.stop();
}
