//! Starts the demo's relay as a child process, `walpost run`, so that the demo shows what a user would run.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::child::{self, Child};
use super::failed;
use super::servers::Postgres;
use crate::config::Http;
use crate::failure::Fallible;
use crate::status::client::{TIMEOUT, request_status};

/// The arguments with which the demo starts and restarts the relay.
pub(crate) struct RelayLauncher<'a> {
    pub postgres: &'a Postgres,
    pub brokers: String,
    pub http: SocketAddr,
    pub log: PathBuf,
}

impl RelayLauncher<'_> {
    fn arguments(&self) -> [String; 3] {
        let RelayLauncher { postgres, brokers, http, .. } = self;
        [
            "run --setup".to_owned(),
            format!("--database-url {}", postgres.url),
            format!("--brokers {brokers} --http {http}"),
        ]
    }

    /// Returns the command line as a user would type it.
    pub(crate) fn command_line(&self) -> String {
        let arguments = self.arguments().join(" \\\n      ");
        format!("$ walpost {arguments}\n# the password is in the environment, as WALPOST_POSTGRES_PASSWORD")
    }

    pub(crate) fn start(&self) -> Fallible<Child> {
        let walpost = std::env::current_exe().map_err(failed("cannot find walpost's own binary"))?;
        let mut command = child::command(&walpost, &["WALPOST_", "PG", "KAFKA_", "DATABASE_URL", "RUST_LOG"]);
        command.args(self.arguments().join(" ").split(' '));
        command.env("WALPOST_POSTGRES_PASSWORD", self.postgres.password.expose()).env("WALPOST_LOG_FORMAT", "pretty");
        Child::spawn("the relay", command, self.log.clone(), libc::SIGKILL).map_err(failed("cannot start the relay"))
    }

    /// Returns the reason why the relay is not ready, or `None` if it is ready.
    pub(crate) async fn not_ready(&self) -> Option<String> {
        match request_status(&Http { listen: Some(self.http), ..Http::default() }, TIMEOUT).await {
            Ok(response) => (!response.status.state.is_ready()).then(|| response.status.reason().to_owned()),
            Err(error) => Some(error.to_string()),
        }
    }
}
