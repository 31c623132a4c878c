//! A real Patroni cluster on loopback, which consists of etcd and two Postgres servers. `scripts/tools` fetches the
//! programs.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use super::clock::watch_shared_server;
use super::http;
use super::postgres::{as_server_user, children_of, give_to_server_user};
use super::programs::repository;
use super::run::{Process, free_port, new_dir, print_log_after_failure};
use super::sql::Sql;
use super::wait::{seconds, wait_for, wait_some};

const PATIENCE: Duration = seconds(90);

/// The seconds between two iterations of Patroni's loop.
const LOOP_WAIT: u64 = 2;

/// Two nodes, whose names here follow their roles.
pub struct Patroni {
    pub primary: PatroniNode,
    pub standby: PatroniNode,
    _etcd: Process,
}

/// One Patroni process and its Postgres server.
pub struct PatroniNode {
    pub name: &'static str,
    pub port: u16,
    pub patroni: Process,
    api: u16,
    home: PathBuf,
}

impl Patroni {
    /// Starts a cluster with this dynamic configuration, and waits until the standby replicates.
    pub fn start(major: u32, mut settings: Value) -> Patroni {
        // After a failover, a relay searches the topics of other tests for phantoms, too.
        super::kafka::leftovers::keep_all_topics();
        // Patroni accepts no shorter `ttl`.
        for (name, value) in [("ttl", 20), ("loop_wait", LOOP_WAIT), ("retry_timeout", 9)] {
            settings[name] = value.into();
        }
        settings["postgresql"]["use_pg_rewind"] = true.into();
        settings["postgresql"]["parameters"]["wal_level"] = "logical".into();
        let (programs, postgres) = (tools(&["patroni"]), tools(&["postgres", &major.to_string()]));
        let (etcd, etcd_port) = start_etcd(&programs);
        let config = json!({
            "scope": "walpost",
            "etcd3": {"host": format!("127.0.0.1:{etcd_port}")},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": settings, "initdb": ["no-sync", {"locale": "C"}, {"encoding": "UTF8"}]},
            "postgresql": {
                "bin_dir": postgres,
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "standby"}},
                "pg_hba": ["host all,replication all 127.0.0.1/32 trust"],
                "parameters": {"unix_socket_directories": "", "fsync": "off", "shared_buffers": "32MB"},
            },
        });
        let primary = PatroniNode::start("first", &programs, config.clone());
        primary.wait_writable();
        let cluster = Patroni { primary, standby: PatroniNode::start("second", &programs, config), _etcd: etcd };
        cluster.wait_standby();
        cluster
    }

    /// Waits until the standby replicates and Patroni has finished reacting to that. Until then, Patroni would drop a
    /// new slot.
    pub fn wait_standby(&self) {
        wait_for(PATIENCE, "the standby to replicate", || self.standby.status()["replication_state"] == "streaming");
        let last_iteration = || self.primary.status()["dcs_last_seen"].as_u64();
        let since = wait_some(PATIENCE, "Patroni's status", last_iteration);
        wait_for(PATIENCE, "two iterations of Patroni", || last_iteration() >= Some(since + 2 * LOOP_WAIT));
    }

    pub fn switch_over(&mut self) {
        self.wait_standby();
        let roles = json!({"leader": self.primary.name, "candidate": self.standby.name});
        self.primary.request("POST", "/switchover", &roles);
        self.wait_promotion();
    }

    pub fn wait_promotion(&mut self) {
        self.standby.wait_writable();
        std::mem::swap(&mut self.primary, &mut self.standby);
    }

    /// Freezes the standby's walsender, so that later commits do not reach the standby.
    pub fn cut_off_standby(&self) {
        let pid = format!("select pid from pg_stat_replication where application_name = '{}'", self.standby.name);
        kill(Sql::connect(&self.primary.url()).number(&pid) as i32, libc::SIGSTOP);
    }
}

impl PatroniNode {
    fn start(name: &'static str, programs: &Path, mut config: Value) -> PatroniNode {
        let (home, port, api) = (new_dir("patroni"), free_port(), free_port());
        config["name"] = name.into();
        config["postgresql"]["data_dir"] = json!(home.join("data"));
        for (section, port) in [("postgresql", port), ("restapi", api)] {
            for setting in ["listen", "connect_address"] {
                config[section][setting] = format!("127.0.0.1:{port}").into();
            }
        }
        let file = home.join("patroni.yml");
        fs::write(&file, config.to_string()).expect("a file for Patroni's configuration");
        let patroni = spawn("Patroni", &home, as_server_user(&programs.join("patroni")).arg(file));
        PatroniNode { name, port, patroni, api, home }
    }

    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    /// Waits until the query returns true. Patroni may restart the server meanwhile.
    #[track_caller]
    pub fn wait_true(&self, query: &str) {
        wait_for(PATIENCE, &format!("`{query}` on the node {}", self.name), || {
            assert!(self.patroni.is_running(), "Patroni has ended on the node {}", self.name);
            let rows = Sql::try_connect(&self.url()).and_then(|sql| sql.try_rows(query));
            rows.is_ok_and(|rows| rows == [[Some("t".to_owned())]])
        });
    }

    fn wait_writable(&self) {
        self.wait_true("select not pg_is_in_recovery()");
        self.wait_role("/primary");
        // The server is not a descendant of this process.
        watch_shared_server(self.postmaster().expect("a running server"));
    }

    /// Waits until one of Patroni's health checks succeeds.
    pub fn wait_role(&self, path: &str) {
        wait_for(PATIENCE, path, || http::get(self.api, path).is_ok_and(|(code, _)| code == 200));
    }

    fn status(&self) -> Value {
        let response = http::get(self.api, "/patroni").ok();
        response.and_then(|(_, body)| serde_json::from_str(&body).ok()).unwrap_or_default()
    }

    /// Starts an operation. It can outlast the request, so the caller must wait for its effect.
    #[track_caller]
    pub fn request(&self, method: &str, path: &str, body: &Value) {
        if let Ok((code, text)) = http::send(self.api, method, path, &body.to_string()) {
            assert_eq!(code, 200, "{method} {path}: {text}");
        }
    }

    /// Sends a signal to Patroni and to every process of its server.
    pub fn signal(&self, signal: i32) {
        self.patroni.signal_group(signal);
        if let Some(postmaster) = self.postmaster() {
            // A running postmaster would start new children.
            kill(postmaster, libc::SIGSTOP);
            children_of(postmaster).into_iter().chain([postmaster]).for_each(|pid| kill(pid, signal));
        }
    }

    fn postmaster(&self) -> Option<i32> {
        let data = self.home.join("data").canonicalize().ok()?;
        let pid = fs::read_to_string(data.join("postmaster.pid")).ok()?.lines().next()?.parse().ok()?;
        // The file outlives a killed server, whose pid may have been reused.
        (fs::read_link(format!("/proc/{pid}/cwd")).ok()? == data).then_some(pid)
    }
}

impl Drop for PatroniNode {
    fn drop(&mut self) {
        print_log_after_failure(&format!("Patroni on the node {}", self.name), &self.home.join("log"), 40);
        self.signal(libc::SIGKILL);
    }
}

fn start_etcd(programs: &Path) -> (Process, u16) {
    let (home, port) = (new_dir("etcd"), free_port());
    let [client, peer] = [port, free_port()].map(|port| format!("http://127.0.0.1:{port}"));
    let mut command = as_server_user(&programs.join("etcd"));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &format!("default={peer}"), "--unsafe-no-fsync"]);
    let etcd = spawn("etcd", &home, &mut command);
    wait_for(PATIENCE, "etcd", || http::get(port, "/health").is_ok_and(|(code, _)| code == 200));
    (etcd, port)
}

fn spawn(name: &str, home: &Path, command: &mut Command) -> Process {
    let log = File::create(home.join("log")).expect("a log");
    give_to_server_user(home);
    command.current_dir(home).env("HOME", home).stdin(Stdio::null());
    Process::spawn(name, command.stdout(log.try_clone().expect("a log")).stderr(log))
}

fn tools(arguments: &[&str]) -> PathBuf {
    let mut command = Command::new(repository().join("scripts/tools"));
    let output = command.args(arguments).stderr(Stdio::inherit()).output().expect("scripts/tools and bash");
    assert!(output.status.success(), "scripts/tools {arguments:?} failed; it says why above");
    String::from_utf8_lossy(&output.stdout).trim().into()
}

fn kill(pid: i32, signal: i32) {
    // SAFETY: a plain system call on a process that belonged to this test's server a moment ago.
    unsafe { libc::kill(pid, signal) };
}
