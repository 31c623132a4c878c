//! Starts, stops, kills and freezes one Apache Kafka process, which is both a broker and a controller. [`super::Kafka`]
//! manages the topics.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;

use super::clock::watch_shared_server;
use super::jvm::{JvmProfile, java_as};
use super::proxy::Proxy;
use super::run::{self, Process, free_port};
use super::wait::{seconds, wait_for};

/// The file in which a shared broker has its pid and its ports.
const ADDRESS: &str = "address";

/// One Kafka broker process with its ports and its data directory.
pub struct Broker {
    /// The broker's `node.id`, starting at 1.
    pub id: usize,
    /// The plaintext port, which the tests' clients and the other brokers use.
    pub port: u16,
    pub secure_port: u16,
    pub controller_port: u16,
    /// A proxy in front of a separate listener. The listener advertises the proxy's address, so clients that bootstrap
    /// through the proxy keep using it.
    pub proxy: Option<Proxy>,
    pub classpath: String,
    home: PathBuf,
    heap: String,
    jvm: JvmProfile,
    /// A JVM option that reads or writes a class data archive for the broker.
    pub(super) class_archive: Option<String>,
    /// The number of starts that the broker's log showed before the latest start.
    starts: usize,
    process: Option<Process>,
    /// The pid of a broker that belongs to the whole run, and that this test must neither stop nor remove.
    shared_pid: Option<i32>,
}

impl Broker {
    /// Creates an unconfigured broker with its own ports in the directory `home`.
    pub fn new(id: usize, home: PathBuf, heap: &str, jvm: JvmProfile, proxied: bool, classpath: &str) -> Broker {
        Broker {
            id,
            port: free_port(),
            secure_port: free_port(),
            controller_port: free_port(),
            proxy: proxied.then(|| Proxy::before(free_port())),
            classpath: classpath.to_owned(),
            home,
            heap: heap.to_owned(),
            jvm,
            class_archive: None,
            starts: 0,
            process: None,
            shared_pid: None,
        }
    }

    pub fn write(&self, file: &str, text: &str) -> PathBuf {
        let path = self.home.join(file);
        fs::write(&path, text).expect("a file in the broker's folder");
        path
    }

    pub fn properties_path(&self) -> PathBuf {
        self.home.join("server.properties")
    }

    pub fn data_path(&self) -> PathBuf {
        self.home.join("log")
    }

    pub fn log_path(&self) -> PathBuf {
        self.home.join("server.log")
    }

    /// Starts or restarts the broker, and waits until it is ready.
    pub fn start(&mut self) {
        self.start_without_waiting();
        self.wait_ready();
    }

    pub fn start_without_waiting(&mut self) {
        assert!(!self.is_running(), "it is running");
        self.starts = self.starts_in_log();
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log_path()).expect("a server log");
        let mut command = java_as(self.jvm, &self.heap, &self.classpath);
        command.args(&self.class_archive).arg("kafka.Kafka").arg(self.properties_path());
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a log")).stderr(log);
        // The kernel sends SIGHUP to a frozen broker when the test that started it ends, and a shared one must survive that.
        // SAFETY: signal is async-signal-safe.
        unsafe {
            command.pre_exec(|| {
                libc::signal(libc::SIGHUP, libc::SIG_IGN);
                Ok(())
            });
        }
        self.process = Some(Process::spawn("Kafka", &mut command));
    }

    pub fn wait_ready(&self) {
        wait_for(seconds(90), "Kafka to be ready", || {
            let tail = || run::log_tail("Kafka", &self.log_path(), 30);
            assert!(self.is_running(), "Kafka ended while it started\n{}", tail());
            self.is_ready()
        });
    }

    /// Returns whether the broker became ready after its latest start, even if it has since been killed.
    pub fn is_ready(&self) -> bool {
        self.starts_in_log() > self.starts
    }

    fn starts_in_log(&self) -> usize {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        // A broker with ZooKeeper writes the second form.
        log.matches("Kafka Server started").count() + log.matches("] started").count()
    }

    pub fn is_running(&self) -> bool {
        self.process.as_ref().is_some_and(Process::is_running)
    }

    pub fn pid(&self) -> i32 {
        self.shared_pid.or(self.process.as_ref().map(Process::pid)).expect("a running Kafka")
    }

    /// Keeps the broker running until the end of the test run, so that other tests can use it.
    pub(super) fn share(mut self) {
        let mut address = format!("{} {} {}", self.pid(), self.port, self.secure_port);
        if let Some(proxy) = self.proxy.take() {
            address += &format!(" {} {}", proxy.port, proxy.upstream);
        }
        self.write(ADDRESS, &address);
        self.process.take().expect("a running Kafka").share();
        // Dropping the broker would remove its directory.
        std::mem::forget(self);
    }

    /// Returns the broker that was [shared](Broker::share) in this directory. If it had a proxy, this process starts one
    /// on the port that the broker advertises.
    pub(super) fn shared_in(id: usize, home: PathBuf, classpath: &str) -> Broker {
        let address = fs::read_to_string(home.join(ADDRESS)).expect("the shared broker's address");
        let (pid, ports) = address.split_once(' ').expect("a pid and ports");
        let pid = pid.parse().expect("a pid");
        let ports = Vec::from_iter(ports.split(' ').map(|port| port.parse().expect("a port")));
        watch_shared_server(pid);
        let mut broker = Broker::new(id, home, "", JvmProfile::Quick, false, classpath);
        (broker.shared_pid, broker.port, broker.secure_port) = (Some(pid), ports[0], ports[1]);
        if let [port, upstream] = ports[2..] {
            broker.proxy = Some(Proxy::on_port(port, upstream));
        }
        broker
    }

    /// Requests a graceful shutdown, and returns without waiting for it.
    pub fn ask_to_stop(&self) {
        self.process.as_ref().expect("a running Kafka of this test").signal(libc::SIGTERM);
    }

    pub fn stop(&mut self) {
        self.ask_to_stop();
        self.process.take().expect("a running Kafka").wait_exit(seconds(60));
    }

    pub fn kill9(&mut self) {
        self.process = None;
    }

    /// Freezes the broker with SIGSTOP. Its sockets stay open, but it does not respond.
    pub fn pause(&self) {
        self.signal(libc::SIGSTOP);
    }

    pub fn resume(&self) {
        self.signal(libc::SIGCONT);
    }

    fn signal(&self, signal: i32) {
        match self.shared_pid {
            // SAFETY: a plain system call, for a process that runs until the end of the test run.
            Some(pid) => assert_eq!(unsafe { libc::kill(pid, signal) }, 0, "the shared Kafka has ended"),
            None => self.process.as_ref().expect("a running Kafka").signal(signal),
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        run::print_log_after_failure(&format!("Kafka {}", self.id), &self.log_path(), 25);
        self.process = None;
        if self.shared_pid.is_none() {
            let _ = fs::remove_dir_all(&self.home);
        }
    }
}
