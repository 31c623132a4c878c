//! Two relays on a real Patroni cluster under load. After every fault, publishing resumes quickly and without a
//! command, and each row that the database has kept arrives in order. `make patroni` runs these tests.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use kit::*;

/// A version of Postgres that cannot synchronize slots, and one that can.
const OLD: u32 = 15;
const NEW: u32 = 17;

/// The time from a commit on the new primary to its record. It is idle time, so it excludes the scan of a recovery.
const RESUMES_WITHIN: Duration = seconds(10);

const DUPLICATES_MAX: usize = 1_000;

const SLOT: &str = "pg_replication_slots where slot_name = 'walpost'";

/// A cluster, its relays, and an application that writes to the primary.
struct Deployment {
    load: RunningWorkload,
    workload: WorkloadSettings,
    relays: [Walpost; 2],
    run: WalpostCommand,
    /// The application's load balancer. The relays list both hosts instead.
    balancer: Proxy,
    cluster: Patroni,
    /// On a shared broker, the search for phantoms would count the records of a test whose epoch began in the
    /// same second.
    kafka: Kafka,
}

impl Deployment {
    fn start(major: u32, patroni: Value, variables: &[(&str, &str)]) -> Deployment {
        let (kafka, cluster) = (Kafka::start_own(), Patroni::start(major, patroni));
        let sql = Sql::connect(&cluster.primary.url());
        sql.execute("create role relay login replication");
        TablePreset::Walpost.create(&sql, "outbox_messages");
        let setup = walpost("setup --grants relay").env("WALPOST_DATABASE_URL", cluster.primary.url());
        setup.kafka(&kafka).succeeds(seconds(30));

        let url = |authority: String| format!("postgres://{authority}/postgres?target_session_attrs=read-write");
        let hosts = format!("relay@127.0.0.1:{},127.0.0.1:{}", cluster.primary.port, cluster.standby.port);
        let run = walpost("run").env("WALPOST_DATABASE_URL", url(hosts)).kafka(&kafka);
        let run = variables.iter().fold(run, |run, (name, value)| run.env(name, *value));
        let relays = [run.spawn(), run.spawn()];

        let balancer = Proxy::before(cluster.primary.port);
        let application = url(format!("postgres@127.0.0.1:{}", balancer.port));
        let workload = WorkloadSettings::new(&application, TablePreset::Walpost);
        let workload = workload.transactions_per_second(10).largest_transaction(4);
        let deployment = Deployment { load: workload.start(), workload, relays, run, balancer, cluster, kafka };
        deployment.wait_more_published();
        deployment
    }

    /// Starts a cluster whose standby has a synchronized copy of the slot.
    fn synchronized(mut patroni: Value, variables: &[(&str, &str)]) -> Deployment {
        patroni["postgresql"]["parameters"] = json!({"sync_replication_slots": "on", "hot_standby_feedback": "on"});
        let deployment = Deployment::start(NEW, patroni, variables);
        let (primary, standby) = (deployment.sql(), Sql::connect(&deployment.cluster.standby.url()));
        wait_for(seconds(90), "a synchronized slot", || {
            // The first statement lets the slot advance, and the second wakes the worker that copies it.
            primary.execute("select pg_log_standby_snapshot()");
            standby.execute("select pg_reload_conf()");
            standby.is_true(&format!("select synced and not temporary from {SLOT}"))
        });
        deployment
    }

    fn sql(&self) -> Sql {
        Sql::connect(&self.cluster.primary.url())
    }

    fn wait_more_published(&self) {
        let published = || self.relays.iter().map(Walpost::published).sum::<u64>();
        wait_count(seconds(40), "published messages", published() + 60, published);
    }

    /// Commits rows for a new topic, waits for their records, and returns the topic.
    #[track_caller]
    fn publish(&self, rows: u64) -> String {
        let topic = format!("patroni-{}", unique());
        self.kafka.create_topic(&topic, 1, &[]);
        self.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload) \
             select 'a', 'k', 'e', '{topic}', to_jsonb(n) from generate_series(1, {rows}) n"
        ));
        wait_count(RESUMES_WITHIN, "records", rows, || self.kafka.count(&[&topic]));
        topic
    }

    /// Leads the application to the current primary, and waits until its rows are published.
    #[track_caller]
    fn resumes(&self) {
        let began = Instant::now();
        self.balancer.lead_to(self.cluster.primary.port);
        self.publish(1);
        println!("publishing resumed after {:.1?}", began.elapsed());
        wait_for(seconds(40), "a relay that streams", || self.relays.iter().any(|relay| relay.state() == "streaming"));
        self.wait_more_published();
    }

    #[track_caller]
    fn switch_over(&mut self) {
        self.cluster.switch_over();
        self.resumes();
    }

    /// Disconnects the application from the failed primary, and waits until the standby has replaced it.
    #[track_caller]
    fn fail_over(&mut self) {
        self.balancer.lead_to(self.cluster.standby.port);
        self.balancer.cut();
        self.cluster.wait_promotion();
        self.resumes();
    }

    #[track_caller]
    fn crash_with_a_lagging_standby(&mut self) {
        self.cluster.wait_standby();
        self.cluster.cut_off_standby();
        self.wait_more_published();
        self.cluster.primary.signal(libc::SIGKILL);
        self.fail_over();
    }

    fn recoveries(&self, cause: &str) -> usize {
        total(&self.relays, "walpost_auto_recoveries_total", cause)
    }

    /// Compares the table with the topics. Returns the number of phantoms, which the relays must have reported.
    #[track_caller]
    fn verify(self) -> usize {
        let (kafka, sql) = (&self.kafka, self.sql());
        let mut expected = self.load.stop();
        let ids = sql.rows("select message_id from outbox_messages");
        let kept: HashSet<String> = ids.into_iter().flatten().flatten().collect();
        expected.retain(|row| kept.contains(&row.id));
        kafka.wait_arrived(&self.workload, &expected, seconds(40));

        let mut verifier = Verifier::new(&expected, |topic: &str| kafka.partition_count(topic)).ordered_recoveries();
        kafka.scan(&self.workload.topics().each_ref().map(String::as_str), |record| _ = verifier.see(&record));
        let mut report = verifier.finish();
        let phantoms = std::mem::take(&mut report.invented).len();
        report.assert_at_least_once();
        assert!(report.repeated.len() <= DUPLICATES_MAX, "{report}");
        println!("{} rows, {} duplicates, {phantoms} phantoms", report.expected, report.repeated.len());
        let reported = || total(&self.relays, "walpost_phantom_records_total", "");
        wait_count(seconds(40), "reported phantoms", phantoms as u64, || reported() as u64);
        assert_eq!(reported(), phantoms, "the reported phantoms, and those in the topics");
        phantoms
    }
}

fn total(relays: &[Walpost], metric: &str, label: &str) -> usize {
    relays.iter().filter_map(|relay| relay.metric(metric, label)).sum::<f64>() as usize
}

fn recovers_with_defaults(major: u32) {
    let mut deployment = Deployment::start(major, json!({}), &[]);
    deployment.switch_over();
    assert_eq!(deployment.recoveries("failover"), 1);
    deployment.crash_with_a_lagging_standby();
    assert!(deployment.verify() > 0, "the crash must undo published rows");
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn the_defaults_need_no_command_on_an_old_postgres() {
    recovers_with_defaults(OLD);
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn the_defaults_need_no_command_on_a_new_postgres() {
    recovers_with_defaults(NEW);
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn a_slot_that_patroni_drops_is_recovered_with_always() {
    let mut deployment = Deployment::start(OLD, json!({}), &[("WALPOST_AUTO_RECOVER", "always")]);
    deployment.relays.iter().for_each(Walpost::stop);
    // Patroni looks for unknown slots after a restart.
    let (primary, now) = (&deployment.cluster.primary, deployment.sql().value("select now()"));
    primary.request("POST", "/restart", &json!({}));
    primary.wait_true(&format!("select pg_postmaster_start_time() > '{now}' and count(*) = 0 from {SLOT}"));
    deployment.relays = [deployment.run.spawn(), deployment.run.spawn()];
    deployment.resumes();
    assert!(deployment.recoveries("dropped") > 0);
    assert_eq!(deployment.verify(), 0);
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn a_switch_back_to_a_stale_slot_resumes_from_the_checkpoint() {
    // Read-back would hide rows that are sent again.
    let mut deployment = Deployment::synchronized(json!({}), &[("WALPOST_READ_BACK", "false")]);
    deployment.switch_over();
    let topic = deployment.publish(500);
    let end = deployment.sql().value("select pg_current_wal_lsn()");
    deployment.cluster.primary.wait_true(&format!("select confirmed_flush_lsn >= '{end}' from {SLOT}"));
    deployment.cluster.standby.wait_true(&format!("select not synced from {SLOT}"));
    deployment.switch_over();
    assert_eq!(deployment.kafka.count(&[&topic]), 500, "the records from between the switchovers");
    assert_eq!(deployment.verify(), 0);
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn a_permanent_slot_on_a_lagging_standby_needs_no_command() {
    let mut deployment = Deployment::start(OLD, json!({}), &[]);
    let slot = json!({"type": "logical", "plugin": "pgoutput", "database": "postgres"});
    deployment.cluster.primary.request("PATCH", "/config", &json!({"slots": {"walpost": slot}}));
    deployment.cluster.standby.wait_true(&format!("select true from {SLOT}"));
    deployment.crash_with_a_lagging_standby();
    assert!(deployment.verify() > 0, "the crash must undo published rows");
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn synchronous_mode_has_no_phantoms() {
    let mut deployment = Deployment::synchronized(json!({"synchronous_mode": true}), &[]);
    deployment.cluster.standby.wait_role("/sync");
    deployment.cluster.cut_off_standby();
    let waiting = "select count(*) > 0 from pg_stat_activity where wait_event = 'SyncRep' and usename = 'postgres'";
    deployment.cluster.primary.wait_true(waiting);
    let sql = deployment.sql();
    hold(seconds(3), "commits wait for the standby", || sql.is_true(waiting));
    deployment.cluster.primary.signal(libc::SIGKILL);
    deployment.fail_over();
    assert_eq!(deployment.verify(), 0);
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn the_relay_leaves_a_frozen_primary() {
    let mut deployment = Deployment::synchronized(json!({}), &[]);
    deployment.cluster.primary.signal(libc::SIGSTOP);
    deployment.fail_over();
    deployment.verify();
}

#[test]
#[ignore = "needs Patroni: make patroni"]
fn the_relay_leaves_an_orphaned_primary_that_is_still_writable() {
    let mut deployment = Deployment::synchronized(json!({}), &[]);
    let orphan = deployment.sql();
    deployment.cluster.primary.patroni.signal(libc::SIGKILL);
    deployment.fail_over();
    assert!(orphan.is_true("select not pg_is_in_recovery()"));
    assert_eq!(deployment.verify(), 0);
}
