//! What happens in each incident.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use rdkafka::consumer::{BaseConsumer, Consumer};

use super::ledger::{EVENTS_PER_SECOND, insert};
use super::stage::Stage;
use kit::{Sql, pace, seconds, wait_for};

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Incident {
    ImportOn16,
    ImportOn17,
    Midnight,
    Analyze,
    MissingTopic,
    MistypedEvent,
    Replay,
    RollingDeploy,
    Failover,
    FrozenBroker,
    Surge,
    SurgeAfterRestart,
}

/// A step within an incident whose duration is reported.
pub struct Step {
    pub name: &'static str,
    pub seconds: f64,
}

impl Incident {
    pub fn title(self) -> &'static str {
        match self {
            Incident::ImportOn16 => "An import that skips known rows, Postgres 16",
            Incident::ImportOn17 => "An import that skips known rows, Postgres 17",
            Incident::Midnight => "A large job at midnight",
            Incident::Analyze => "`ANALYZE` beside 40 writers",
            Incident::MissingTopic => "Another topic is missing for two minutes",
            Incident::MistypedEvent => "One mistyped event and a deploy, at five events per second",
            Incident::Replay => "A replay of one key",
            Incident::RollingDeploy => "A rolling deploy of two relays",
            Incident::Failover => "A failover beside a job of one minute",
            Incident::FrozenBroker => "A broker freezes",
            Incident::Surge => "A surge to 5,000 events per second on 240 more partitions",
            Incident::SurgeAfterRestart => "The same surge after a restart",
        }
    }

    pub fn is_surge(self) -> bool {
        matches!(self, Incident::Surge | Incident::SurgeAfterRestart)
    }

    pub fn events_per_second(self) -> u64 {
        if self == Incident::MistypedEvent { 5 } else { EVENTS_PER_SECOND }
    }

    pub fn play(self, stage: &mut Stage<'_>) -> Option<Step> {
        match self {
            Incident::ImportOn16 | Incident::ImportOn17 => import(&stage.sql()),
            Incident::Midnight => midnight(stage),
            Incident::Analyze => analyze(stage),
            Incident::MissingTopic => missing_topic(stage),
            Incident::MistypedEvent => mistyped_event(stage),
            Incident::Replay => replay(stage),
            Incident::RollingDeploy => rolling_deploy(stage),
            Incident::Failover => failover(stage),
            Incident::FrozenBroker => return Some(Step { name: "election", seconds: freeze_broker(stage) }),
            Incident::Surge => return surge(stage),
            Incident::SurgeAfterRestart => {
                stage.restart();
                return surge(stage);
            }
        }
        None
    }
}

fn pass(duration: Duration) {
    pace(Instant::now() + duration);
}

/// The known rows lie where the first streamed block ends, so that Postgres streams a savepoint that is rolled back.
fn import(sql: &Sql) {
    sql.execute("create table products (id int primary key, description text)");
    sql.execute("insert into products select generate_series(50001, 80000, 2)");
    sql.execute(
        "do $$ begin for id in 1..150000 loop
             begin insert into products values (id, repeat('x', 1000)); exception when unique_violation then null; end;
         end loop; end $$",
    );
}

fn midnight(stage: &Stage<'_>) {
    let job = stage.sql();
    job.execute("create table report (n int, line text)");
    job.execute("begin; insert into report values (0)");
    job.execute("insert into report select n, repeat('x', 60) from generate_series(1, 1200000) n; commit");
}

fn analyze(stage: &Stage<'_>) {
    let writers: Vec<Sql> = (0..40).map(|_| stage.sql()).collect();
    writers[0].execute("create table orders (n int)");
    for writer in &writers {
        writer.execute("begin; insert into orders values (1)");
    }
    stage.sql().execute("analyze outbox_messages");
    for (writer, number) in writers.iter().zip(0..) {
        writer.execute(&format!("{}; commit", insert(&stage.aggregate_type, "'other'", number, 1)));
    }
}

fn missing_topic(stage: &mut Stage<'_>) {
    let (sql, refund) = (stage.sql(), format!("{}-refund", stage.aggregate_type));
    for second in 0..120 {
        sql.execute(&insert(&refund, "n % 50", second * 10, 10));
        pass(seconds(1));
    }
    stage.create_topic(&refund);
    pass(seconds(10));
}

/// The first relay stops before it would defer the event by itself. The topic is created in the end, so that the event can
/// be accounted for.
fn mistyped_event(stage: &mut Stage<'_>) {
    let mistyped = format!("{}-typo", stage.aggregate_type);
    stage.sql().execute(&insert(&mistyped, "'mistyped'", 0, 1));
    rolling_deploy(stage);
    stage.create_topic(&mistyped);
}

fn replay(stage: &mut Stage<'_>) {
    let key = "7";
    if stage.peer.polls() {
        stage.sql().execute(&format!("update outbox_messages set published_at = null where aggregate_id = '{key}'"));
    } else {
        stage.walpost(&format!("replay --key {key} --yes")).succeeds(seconds(120));
    }
    stage.replayed_key = Some(key);
}

fn rolling_deploy(stage: &mut Stage<'_>) {
    stage.add_replica();
    for _ in 0..2 {
        pass(seconds(3));
        stage.replicas.remove(0).stop();
        pass(seconds(3));
        stage.add_replica();
    }
}

/// The standby has no copy of the slot, so walpost must recover from the table.
fn failover(stage: &mut Stage<'_>) {
    let job = stage.sql();
    job.execute("begin; create table report (n int)");
    for _ in 0..60 {
        job.execute("insert into report select generate_series(1, 100)");
        pass(seconds(1));
    }
    stage.primary.kill9();
    let standby = stage.standby.as_ref().expect("a standby");
    assert!(standby.sql("postgres").is_true("select pg_promote(true, 60)"));
    pass(seconds(10));
}

/// Adds 4,000 events per second for 20 seconds, and returns the time until walpost has switched its producer.
fn surge(stage: &mut Stage<'_>) -> Option<Step> {
    const COMMITS_PER_SECOND: u64 = 200;
    const EVENTS_PER_COMMIT: u64 = 20;
    let types: Vec<String> = (0..20).map(|number| format!("{}-{number}", stage.aggregate_type)).collect();
    for aggregate_type in &types {
        stage.create_topic(aggregate_type);
    }
    stage.timed_topics = stage.topics.len();
    stage.measure_after_pause();
    let (sql, began) = (stage.sql(), Instant::now());
    let mut switch = None;
    for (commit, aggregate_type) in (0..20 * COMMITS_PER_SECOND).zip(types.iter().cycle()) {
        pace(began + Duration::from_millis(commit * 1_000 / COMMITS_PER_SECOND));
        sql.execute(&insert(aggregate_type, "n % 997", commit * EVENTS_PER_COMMIT, EVENTS_PER_COMMIT));
        let is_time_to_look = switch.is_none() && commit % 20 == 0;
        if is_time_to_look && stage.has_direct_producer() {
            switch = Some(Step { name: "switch", seconds: began.elapsed().as_secs_f64() });
        }
    }
    switch
}

fn freeze_broker(stage: &Stage<'_>) -> f64 {
    let [healthy, _, frozen] = stage.kafka.brokers() else { panic!("the cluster has three brokers") };
    let mut config = stage.kafka.client_config();
    config.set("bootstrap.servers", format!("127.0.0.1:{}", healthy.port));
    let has_new_leaders = || {
        // A new client asks its bootstrap broker, whereas an older one might ask the frozen broker.
        let client: BaseConsumer = config.create().expect("a client");
        let Ok(metadata) = client.fetch_metadata(Some(&stage.topics[0]), seconds(1)) else { return false };
        metadata.topics()[0].partitions().iter().all(|partition| partition.leader() != frozen.id as i32)
    };
    assert!(!has_new_leaders(), "the broker leads no partition");
    let began = Instant::now();
    frozen.pause();
    wait_for(seconds(120), "new leaders", || {
        pass(Duration::from_millis(200));
        has_new_leaders()
    });
    let election_s = began.elapsed().as_secs_f64();
    pass(seconds(25));
    frozen.resume();
    wait_for(seconds(120), "the replicas to catch up", || stage.kafka.is_in_sync());
    election_s
}
