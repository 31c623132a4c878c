//! Starts the demo's servers on free loopback ports, with their data in a temporary directory. Dropping the values
//! stops the servers and deletes the data.

use std::fs;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use libc::{SIGKILL, SIGQUIT};

use crate::config::Secret;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::files::{PASSWD_BYTES_MAX, read_limited};
use crate::kafka::mock_broker::MockBroker;
use crate::kafka::reading::consumer;

use super::child::{self, Child, Signal};
use super::failed;
use super::programs::{KafkaPrograms, PostgresPrograms};
use super::screen::Screen;

/// These ports are below the kernel's ephemeral range, so an outgoing connection cannot take one of them.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
/// A cluster id consists of 16 bytes in base64. The demo's cluster is short-lived, so a constant is enough.
const KAFKA_CLUSTER_ID: &str = "walpostDemoClusterAAAA";

/// A temporary directory that is deleted when this value is dropped. Stop the processes that write to it first.
pub(crate) struct TempDir {
    path: PathBuf,
}

impl TempDir {
    pub(crate) fn create() -> Fallible<TempDir> {
        let path = std::env::temp_dir().join(format!("walpost-demo-{}-{:08x}", std::process::id(), random() as u32));
        // Postgres may run as another user, who must be able to enter the directory. Its data directory is private.
        fs::DirBuilder::new().mode(0o755).create(&path).map_err(failed(format!("cannot create {}", path.display())))?;
        Ok(TempDir { path })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// A running Postgres server.
pub(crate) struct Postgres {
    /// The connection string, without the password.
    pub url: String,
    pub password: Secret,
    _child: Child,
}

impl Postgres {
    /// Creates a database cluster, starts it, and waits until it accepts connections.
    pub(crate) async fn start(programs: &PostgresPrograms, folder: &TempDir, screen: &Screen) -> Fallible<Postgres> {
        let version = &programs.version;
        screen.step(&format!("Postgres {version}: creating a database cluster (initdb)"))?;
        let owner = SystemUser::of_servers();
        let home = folder.path().join("postgres");
        let data = home.join("data");
        let password_file = home.join("password");
        let password = create_home(&home, &password_file, owner.as_ref());
        let password = password.map_err(failed(format!("cannot create {}", password_file.display())))?;
        let mut initdb = program(&programs.bindir.join("initdb"), &home, owner.as_ref());
        initdb.arg("-D").arg(&data);
        initdb.arg("--pwfile").arg(&password_file);
        initdb.args(["-U", "postgres", "-A", "scram-sha-256", "-E", "UTF8", "--locale=C", "--no-sync"]);
        spawn(initdb, "initdb", folder, SIGKILL, owner.as_ref())?.wait_success().await?;

        let port = free_port()?;
        let mut postgres = program(&programs.bindir.join("postgres"), &home, owner.as_ref());
        postgres.arg("-D").arg(&data);
        for setting in ["listen_addresses=127.0.0.1", "unix_socket_directories=", "wal_level=logical"] {
            postgres.args(["-c", setting]);
        }
        postgres.args(["-c", &format!("port={port}")]);
        // SIGQUIT stops Postgres and its child processes immediately.
        let mut child = spawn(postgres, "postgres", folder, SIGQUIT, owner.as_ref())?;
        // Postgres writes its state to this file, which pg_ctl also reads.
        let state = data.join("postmaster.pid");
        let not_ready = async || {
            let state = fs::read_to_string(&state).unwrap_or_default();
            (state.lines().nth(7).map(str::trim) != Some("ready")).then(|| "still starting".to_owned())
        };
        child.wait_ready(screen, not_ready).await?;
        screen.step(&format!("Postgres {version} is running at 127.0.0.1:{port}, with wal_level = logical"))?;
        Ok(Postgres { url: format!("postgres://postgres@127.0.0.1:{port}/postgres"), password, _child: child })
    }
}

/// The broker that receives the demo's records.
pub(crate) enum Broker {
    Kafka {
        port: u16,
        _child: Child,
    },
    /// librdkafka's mock broker, which is used if Kafka is not installed.
    StandIn(MockBroker),
}

impl Broker {
    /// Starts Kafka. If Kafka is not installed, it starts the mock broker and prints a warning.
    pub(crate) async fn start(folder: &TempDir, screen: &Screen) -> Fallible<Broker> {
        match KafkaPrograms::find() {
            Ok(programs) => Broker::kafka(&programs, folder, screen).await,
            Err(why) => {
                let stand_in = MockBroker::start().map_err(failed("cannot start a broker"))?;
                screen.warning(&format!(
                    "This is NOT Apache Kafka: {why}. \
                     Records go to the mock broker of the Kafka client library instead. It shows what walpost does, \
                     but proves no guarantee. The mock broker ignores some requests, so the first message and the \
                     first message after a restart take 10 s longer."
                ))?;
                screen.step(&format!("the mock broker (not Kafka) is running at {}", stand_in.brokers()))?;
                Ok(Broker::StandIn(stand_in))
            }
        }
    }

    async fn kafka(programs: &KafkaPrograms, folder: &TempDir, screen: &Screen) -> Fallible<Broker> {
        let name = match &programs.version {
            Some(version) => format!("Apache Kafka {version}"),
            None => "Apache Kafka".to_owned(),
        };
        screen.step(&format!("{name}: formatting the storage and starting one broker, which takes a few seconds"))?;
        let port = free_port()?;
        let controller = free_port()?;
        let home = folder.path().join("kafka");
        let file = home.join("server.properties");
        let written = fs::create_dir(&home).and_then(|()| fs::write(&file, server_properties(&home, port, controller)));
        written.map_err(failed(format!("cannot create {}", file.display())))?;

        let java = || {
            let mut java = program(&programs.java, &home, None);
            // These options favor a fast start over throughput.
            java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xshare:auto", "-Xmx512m", "-cp"]);
            java.arg(&programs.classpath);
            java
        };
        let mut format = java();
        format.args(["kafka.tools.StorageTool", "format", "-t", KAFKA_CLUSTER_ID, "-c"]).arg(&file);
        spawn(format, "kafka-format", folder, SIGKILL, None)?.wait_success().await?;

        let mut kafka = java();
        kafka.arg("kafka.Kafka").arg(&file);
        // The data is deleted afterwards, so the broker does not need a graceful shutdown.
        let mut child = spawn(kafka, "kafka", folder, SIGKILL, None)?;
        let brokers = format!("127.0.0.1:{port}");
        let not_ready = async || {
            let brokers = brokers.clone();
            // A client that connects before the port is open would back off, so the port is probed first.
            let answers = tokio::net::TcpStream::connect(&brokers).await.is_ok()
                && tokio::task::spawn_blocking(move || consumer::answers(&brokers)).await.unwrap_or(false);
            (!answers).then(|| "still starting".to_owned())
        };
        child.wait_ready(screen, not_ready).await?;
        screen.step(&format!("{name} is running at {brokers}, and creates topics with 3 partitions"))?;
        Ok(Broker::Kafka { port, _child: child })
    }

    /// Returns the value for `--brokers`.
    pub(crate) fn brokers(&self) -> String {
        match self {
            Broker::Kafka { port, .. } => format!("127.0.0.1:{port}"),
            Broker::StandIn(stand_in) => stand_in.brokers(),
        }
    }

    pub(crate) fn is_kafka(&self) -> bool {
        matches!(self, Broker::Kafka { .. })
    }
}

fn server_properties(home: &Path, port: u16, controller: u16) -> String {
    format!(
        "process.roles=broker,controller\n\
         node.id=1\n\
         controller.quorum.voters=1@127.0.0.1:{controller}\n\
         controller.listener.names=CONTROLLER\n\
         listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{controller}\n\
         advertised.listeners=PLAINTEXT://127.0.0.1:{port}\n\
         listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT\n\
         log.dirs={}\n\
         num.partitions=3\n\
         offsets.topic.replication.factor=1\n\
         transaction.state.log.replication.factor=1\n\
         transaction.state.log.min.isr=1\n\
         share.coordinator.state.topic.replication.factor=1\n\
         share.coordinator.state.topic.min.isr=1\n",
        home.join("log").display()
    )
}

/// The user that runs Postgres if the demo runs as root, because Postgres refuses to run as root.
struct SystemUser {
    name: String,
    uid: u32,
    gid: u32,
}

impl SystemUser {
    fn of_servers() -> Option<SystemUser> {
        // SAFETY: geteuid has no arguments and cannot fail.
        let is_root = unsafe { libc::geteuid() } == 0;
        let users = read_limited("/etc/passwd".as_ref(), PASSWD_BYTES_MAX).unwrap_or_default();
        let users = String::from_utf8_lossy(&users);
        is_root.then(|| ["postgres", "nobody"].iter().find_map(|name| SystemUser::parse(&users, name)))?
    }

    /// Finds a user among lines of the form `name:x:uid:gid:...`.
    fn parse(users: &str, name: &str) -> Option<SystemUser> {
        let fields = users.lines().map(|line| line.split(':').collect::<Vec<_>>());
        let fields = fields.into_iter().find(|fields| fields.first() == Some(&name))?;
        let number = |at: usize| fields.get(at)?.parse().ok();
        Some(SystemUser { name: name.to_owned(), uid: number(2)?, gid: number(3)? })
    }
}

/// Returns a command that runs `path` in `folder` as `owner`, in the C locale and without the user's variables for
/// Postgres and Java.
fn program(path: &Path, folder: &Path, owner: Option<&SystemUser>) -> Command {
    let mut command = child::command(path, &["PG", "KAFKA_", "JAVA_TOOL_OPTIONS"]);
    command.current_dir(folder).env("LC_ALL", "C");
    if let Some(owner) = owner {
        command.uid(owner.uid).gid(owner.gid);
    }
    command
}

fn spawn(command: Command, name: &str, folder: &TempDir, stop: Signal, owner: Option<&SystemUser>) -> Fallible<Child> {
    Child::spawn(name, command, folder.path().join(format!("{name}.log")), stop).map_err(|error| match owner {
        Some(owner) if error.kind() == io::ErrorKind::PermissionDenied => {
            let what = format!(
                "cannot start {name} as the user {}, which the demo uses because Postgres refuses to run as root",
                owner.name
            );
            let remedy = "make the program's directory accessible to that user, run `make demo`, or run the demo as \
                another user";
            failed(what)(error).with_remedy(remedy)
        }
        _ => failed(format!("cannot start {name}"))(error),
    })
}

/// Creates the directory for Postgres and a random password. The password is needed because every local user can reach
/// the loopback interface, and a superuser can run programs.
fn create_home(home: &Path, password_file: &Path, owner: Option<&SystemUser>) -> io::Result<Secret> {
    let mut bytes = [0; 16];
    openssl::rand::rand_bytes(&mut bytes)?;
    let password = Secret::new(hex::encode(bytes));
    fs::create_dir(home)?;
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(password_file)?;
    file.write_all(password.expose().as_bytes())?;
    if let Some(owner) = owner {
        std::os::unix::fs::fchown(&file, Some(owner.uid), Some(owner.gid))?;
        std::os::unix::fs::chown(home, Some(owner.uid), Some(owner.gid))?;
    }
    Ok(password)
}

/// Returns a port that is currently free. Another process can take it before it is used, but the large range makes that
/// unlikely.
pub(crate) fn free_port() -> Fallible<u16> {
    let size = u64::from(PORTS.end - PORTS.start);
    let candidates = std::iter::repeat_with(|| PORTS.start + (random() % size) as u16).take(100);
    let mut free = candidates.filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
    free.next().ok_or(Failure::new(FailureKind::Unreachable, format!("no port in {PORTS:?} is free on 127.0.0.1"), ""))
}

/// Returns a number that differs between calls and between processes. It is not suitable for secrets.
fn random() -> u64 {
    use std::hash::{BuildHasher as _, RandomState};
    RandomState::new().hash_one(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_user_is_looked_up_in_the_user_list() {
        let users = "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65533:nobody:/:/bin/false\nbroken:x:one\n";
        let nobody = SystemUser::parse(users, "nobody").unwrap();
        assert_eq!((nobody.uid, nobody.gid), (65534, 65533));
        assert!(SystemUser::parse(users, "postgres").is_none());
        assert!(SystemUser::parse(users, "broken").is_none());
    }

    #[test]
    fn a_temporary_directory_is_deleted_with_its_contents() {
        let folder = TempDir::create().unwrap();
        let path = folder.path().to_owned();
        fs::create_dir(path.join("in")).unwrap();
        fs::write(path.join("in/it"), "x").unwrap();
        drop(folder);
        assert!(!path.exists());
    }

    #[test]
    fn a_free_port_can_be_bound() {
        let port = free_port().unwrap();
        assert!(PORTS.contains(&port));
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
    }
}
