//! The server, the relays and the ledger of one trial, and the checks between its steps.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use super::ledger::{Duty, Ledger, Payloads};
use super::plan::{Cleanup, Features, Layout, Plan, Shell, Step};
use kit::*;

/// Trials that run at once keep each other's idle clock from advancing, so a wait also has a limit in real time.
const WAIT_MAX: Duration = seconds(150);
/// The exit codes with which a command refuses, or asks for a decision.
pub const REFUSALS: [i32; 2] = [78, 100];

/// The tables that one relay serves, and its settings.
pub struct Outbox {
    pub slot: String,
    pub tables: &'static [&'static str],
    pub cleanup: Cleanup,
    pub topic: String,
    /// The section `columns` of each table.
    pub columns: BTreeMap<&'static str, &'static str>,
    pub is_sharded: bool,
    pub relay: Option<Walpost>,
    /// Whether a relay has streamed with the current settings.
    pub has_run: bool,
    /// Whether the running relay may exit because the operator has removed its objects.
    pub may_exit: bool,
}

pub struct Trial {
    pub features: Features,
    pub outboxes: Vec<Outbox>,
    /// The index of the outbox to which the current step applies.
    pub chosen: usize,
    pub ledger: Ledger,
    /// Every topic that a relay was configured with.
    pub topics: Vec<String>,
    /// Whether a new row may have the id of an unsent one, so that cleanup may keep it.
    pub ids_collide: bool,
    pub steps_taken: usize,
    pub database: String,
    pub sql: Sql,
    pub postgres: Postgres,
    began: Instant,
    transcript: String,
}

impl Trial {
    pub fn new(plan: &Plan) -> Trial {
        let (features, database) = (plan.features, format!("trial{}", unique()));
        let postgres = Postgres::start_major(MAJOR);
        postgres.waive_audit("", "the ledger audits every row, and knows the discarded, restored and connectors' ones");
        let sql = postgres.create_database(&database);
        features.tables().iter().for_each(|table| sql.execute(&features.create(table, &database)));
        Kafka::shared().create_topic(&database, 1, &[]);
        let outbox = |tables: &'static [&'static str]| Outbox {
            slot: format!("of_{}", tables[0]),
            tables,
            cleanup: features.cleanup,
            topic: database.clone(),
            columns: features.has_key_setting.then_some(("aggregate_id", "customer")).into_iter().collect(),
            is_sharded: features.shards > 1,
            relay: None,
            has_run: false,
            may_exit: false,
        };
        let per_relay = if features.layout == Layout::TwoTablesOneRelay { 2 } else { 1 };
        let mut trial = Trial {
            features,
            outboxes: features.tables().chunks(per_relay).map(outbox).collect(),
            chosen: 0,
            ledger: Ledger::default(),
            topics: vec![database.clone()],
            ids_collide: false,
            steps_taken: 0,
            database,
            sql,
            postgres,
            began: Instant::now(),
            transcript: format!("seed {} with {features:?}", plan.seed),
        };
        if features.has_earlier_rows {
            trial.insert("earlier", Duty::Keep);
        }
        if features.has_unused_column && features.shards == 1 && per_relay == 1 {
            let filter = if features.has_filter { "where (status = 'READY')" } else { "" };
            for table in features.tables() {
                trial.sql.execute(&format!(
                    "create publication of_{table} for table {table} (payload) {filter}
                     with (publish = 'insert', publish_via_partition_root = true)"
                ));
            }
        }
        let setup =
            if features.shards == 1 { "setup".to_owned() } else { format!("setup --shards {}", features.shards) };
        trial.for_each_outbox(|trial| _ = trial.run(Shell::OfRelay, &setup, &[0]));
        if features.has_earlier_rows {
            trial.for_each_outbox(|trial| _ = trial.run(Shell::OfRelay, "setup --accept-gap", &[0]));
        }
        trial
    }

    pub fn take(&mut self, step: Step) {
        self.steps_taken += 1;
        self.chosen = self.steps_taken % self.outboxes.len();
        self.note(&format!("{step:?} on {}", self.outboxes[self.chosen].slot));
        match step {
            Step::Insert => self.insert("new", Duty::Publish),
            Step::CountAttempts => self.count_attempts(),
            Step::ReleaseDrafts => self.release_drafts(),
            Step::ReuseIds => self.reuse_ids(),
            Step::AddRelative => self.add_relative(),
            Step::Poison => self.poison(),
            Step::ParkAndDiscard => self.park_and_discard(),
            Step::StopWithinTransaction => self.stop_within_transaction(),
            Step::Kill => self.kill(),
            Step::Settle => self.settle(),
            Step::Backfill => self.backfill(),
            Step::AcceptGap(moment, shell) => self.accept_gap(moment, shell),
            Step::Recover(moment, shell) => self.lose_slots_and_recover(moment, shell),
            Step::Prune(shell) => self.prune(shell),
            Step::Replay(shell) => self.replay(shell),
            Step::Teardown(moment) => self.tear_down_and_set_up(moment),
            Step::TakeOver(moment, connectors) => self.take_over(moment, connectors),
            Step::Reshard(moment, shards) => self.reshard(moment, shards),
            Step::Restore { moment, is_backup } => self.restore(moment, is_backup),
            Step::Change(change) => self.change(change),
        }
        self.check();
    }

    pub fn outbox(&mut self) -> &mut Outbox {
        &mut self.outboxes[self.chosen]
    }

    pub fn for_each_outbox(&mut self, mut act: impl FnMut(&mut Trial)) {
        let chosen = self.chosen;
        for index in 0..self.outboxes.len() {
            self.chosen = index;
            act(self);
        }
        self.chosen = chosen;
    }

    pub fn note(&mut self, text: &str) {
        write!(self.transcript, "\n  {:5.1} s  {text}", self.began.elapsed().as_secs_f64()).expect("a string");
    }

    #[track_caller]
    pub fn fail(&self, problem: &str) -> ! {
        panic!("{problem}\n{}", self.transcript)
    }

    #[track_caller]
    pub fn wait(&mut self, what: &str, mut condition: impl FnMut(&mut Trial) -> bool) {
        let deadline = Instant::now() + WAIT_MAX;
        wait_for(WAIT_MAX, what, || {
            let is_late = Instant::now() > deadline;
            let holds = condition(self);
            if is_late && !holds {
                let relays = self.outboxes.iter().filter_map(|outbox| outbox.relay.as_ref());
                let states: Vec<String> = relays.map(Walpost::state).collect();
                self.fail(&format!("waited in vain for {what}; the relays are {states:?}"));
            }
            holds
        });
    }

    /// Builds a command for the chosen outbox.
    pub fn walpost(&self, shell: Shell, arguments: &str) -> WalpostCommand {
        let outbox = &self.outboxes[self.chosen];
        let command = walpost(arguments).postgres(&self.postgres, &self.database).kafka(Kafka::shared());
        let command = std::env::var_os("WALPOST_TEST_BINARY").into_iter().fold(command, WalpostCommand::installed_at);
        let command = command.slot(&outbox.slot).env("WALPOST_PUBLICATION", &outbox.slot);
        let command = command.env("WALPOST_TABLE", outbox.tables[0]);
        let topic = match shell {
            Shell::Bare => return command,
            Shell::OfRelay => outbox.topic.clone(),
            Shell::OtherTopic => format!("{}.elsewhere", self.database),
        };
        let after_publish = match outbox.cleanup {
            Cleanup::Mark => "mark",
            Cleanup::Delete => "delete",
            Cleanup::Prune => "keep",
        };
        let mut of_table = format!("after_publish = {after_publish:?}\nroute.topic = {topic:?}\n");
        if self.features.has_filter {
            of_table += "route.row_filter = \"status = 'READY'\"\n";
        }
        of_table.extend(outbox.columns.iter().map(|(field, column)| format!("columns.{field} = {column:?}\n")));
        let mut toml =
            format!("on_poison = {:?}\n{of_table}", if self.features.skips_poison { "skip" } else { "park" });
        toml.extend(outbox.tables[1..].iter().map(|table| format!("[tables.\"public.{table}\"]\n{of_table}")));
        let path = new_dir("settings").join("walpost.toml");
        std::fs::write(&path, toml).expect("a settings file");
        command.env_path("WALPOST_CONFIG", &path)
    }

    /// Runs a command that must end with one of `codes`.
    #[track_caller]
    pub fn run(&mut self, shell: Shell, arguments: &str, codes: &[i32]) -> CommandOutput {
        let process = self.walpost(shell, arguments).spawn();
        self.end(&process, &format!("{arguments} ({shell:?})"), codes)
    }

    #[track_caller]
    pub fn end(&mut self, process: &Walpost, name: &str, codes: &[i32]) -> CommandOutput {
        self.wait(&format!("the end of {name}"), |_| !process.is_running());
        let code = process.exit_code().expect("it has ended");
        let output = CommandOutput { code, stdout: process.stdout(), stderr: process.log() };
        let reason =
            if code == 0 { "" } else { output.stderr.lines().rfind(|it| it.starts_with("walpost:")).unwrap_or("") };
        self.note(&format!("    {name}: {code} {reason:.400}"));
        if !codes.contains(&code) {
            self.fail(&format!("{name} ended with {code}: {}{}", output.stdout, process.log_tail()));
        }
        output
    }

    pub fn start(&mut self) {
        self.check_relays();
        if self.outbox().relay.is_none() {
            let relay = self.walpost(Shell::OfRelay, "run").spawn();
            (self.outbox().relay, self.outbox().may_exit) = (Some(relay), false);
            self.note("    run");
        }
    }

    /// Returns the state of the relay, or an empty string if none answers.
    pub fn state(&mut self) -> String {
        self.check_relays();
        self.outbox().relay.as_ref().map(Walpost::state).unwrap_or_default()
    }

    pub fn stop(&mut self) {
        self.wait("the relay to handle signals", |trial| !trial.state().is_empty() || trial.outbox().relay.is_none());
        if let Some(relay) = self.outbox().relay.take() {
            relay.sigterm();
            let codes: &[i32] = if self.outbox().may_exit { &[0, 78] } else { &[0] };
            self.end(&relay, "the relay after SIGTERM", codes);
        }
    }

    /// Stops the relay, and publishes and confirms everything committed so far.
    pub fn catch_up(&mut self) {
        self.stop();
        self.run(Shell::OfRelay, "run --until-caught-up", &[0]);
        self.outbox().has_run = true;
    }

    fn check_relays(&mut self) {
        for index in 0..self.outboxes.len() {
            let outbox = &mut self.outboxes[index];
            let Some(relay) = outbox.relay.take_if(|relay| !relay.is_running()) else { continue };
            let codes: &[i32] = if outbox.may_exit { &[78] } else { &[] };
            self.end(&relay, "the relay", codes);
        }
    }

    /// Runs the relay until cleanup has handled a newer row.
    pub fn settle(&mut self) {
        self.settle_unless("");
    }

    /// Like [`Self::settle`], but also ends when the relay is in this state.
    pub fn settle_unless(&mut self, state: &str) {
        let probes = self.insert_probes();
        self.wait(&format!("cleanup to reach {probes:?}"), |trial| {
            trial.start();
            trial.clean_up();
            trial.untouched().is_disjoint(&probes) || !state.is_empty() && trial.state() == state
        });
        self.outbox().has_run = true;
    }

    /// Lets the horizon advance, and plays the job that prunes.
    pub fn clean_up(&mut self) {
        pace(Instant::now() + Duration::from_millis(400));
        self.sql.execute("select pg_logical_emit_message(true, 'tests', repeat('x', 262144))");
        if self.outbox().cleanup == Cleanup::Prune {
            pace(Instant::now() + Duration::from_millis(400));
            let length = self.transcript.len();
            self.prune_tables(Shell::OfRelay, &[0, 75]);
            self.transcript.truncate(length);
        }
    }

    pub fn prune_tables(&mut self, shell: Shell, codes: &[i32]) {
        for (index, table) in self.outbox().tables.iter().enumerate() {
            let other = if index == 0 { String::new() } else { format!(" --in-table public.{table}") };
            self.run(shell, &format!("prune --older-than 1d --yes --pause 0s{other}"), codes);
        }
    }

    fn untouched(&self) -> Payloads {
        let select = |table| format!("select payload from {table} where published_at is null");
        let selects: Vec<String> = self.features.tables().iter().map(select).collect();
        self.sql.rows(&selects.join(" union all ")).into_iter().flatten().flatten().collect()
    }

    pub fn published(&self) -> Payloads {
        let records = Kafka::shared().read(&self.topics.iter().map(String::as_str).collect::<Vec<_>>());
        let text = |bytes: Option<Vec<u8>>| String::from_utf8(bytes.unwrap_or_default()).expect("UTF-8");
        let prefix = if self.features.has_key_setting { "customer" } else { "aggregate" };
        let payload = |record: ConsumedRecord| {
            let (key, payload) = (text(record.key), text(record.value));
            if !key.starts_with(prefix) {
                self.fail(&format!("{payload} was published with the key {key:?}"));
            }
            payload
        };
        records.into_iter().map(payload).collect()
    }

    #[track_caller]
    pub fn check(&mut self) {
        self.check_relays();
        // The tables are read first, so that a row which is cleaned up in between is already in Kafka.
        let cleaned = &self.ledger.select(|entry| entry.duty != Duty::None) - &self.untouched();
        let lost = if cleaned.is_empty() { cleaned } else { &cleaned - &self.published() };
        if !lost.is_empty() {
            self.fail(&format!("marked or deleted, but not in Kafka: {lost:?}"));
        }
    }

    pub fn finish(mut self) -> String {
        self.note("the end");
        self.for_each_outbox(Trial::start);
        self.for_each_outbox(Trial::settle);
        self.check();
        // Another shard than that of the last row may be behind.
        let owed = self.ledger.select(|entry| entry.duty == Duty::Publish);
        if !owed.is_subset(&self.published()) {
            self.for_each_outbox(Trial::catch_up);
        }
        let published = self.published();
        if !owed.is_subset(&published) {
            self.fail(&format!("never published: {:?}", &owed - &published));
        }
        let sent = &published & &self.ledger.select(|entry| !entry.may_stay);
        let left = &sent & &self.untouched();
        self.wait(&format!("cleanup to reach {left:?}"), |trial| {
            trial.untouched().is_disjoint(&left) || {
                trial.for_each_outbox(Trial::start);
                trial.for_each_outbox(Trial::clean_up);
                false
            }
        });
        self.for_each_outbox(Trial::stop);
        self.check();
        self.transcript
    }
}
