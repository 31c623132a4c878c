//! Parses a connection string, which is a libpq URL or a list of key=value pairs, and completes it from libpq's `PG*`
//! variables and defaults. This module opens no connection.
//!
//! An error never repeats a value that could contain part of a password. A forgotten `%40` or a missing quote can move
//! the end of the password to any place in the text.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::{Secret, SecretSource, TokenMethod};
pub use crate::postgres::connection_string_error::ConnectionStringError;
use crate::postgres::dsn::pairs;
use crate::postgres::settings::ConnectionSettings;
use crate::postgres::tls::TlsSettings;

/// One of the servers that a connection string lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Server {
    pub host: Host,
    /// The IP address to connect to without a DNS lookup. The certificate must still match the host.
    pub hostaddr: Option<IpAddr>,
    pub port: u16,
}

/// The `host` setting of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Host {
    /// A host name or an IP address.
    Tcp(String),
    /// The directory of a Unix socket.
    Unix(PathBuf),
    /// No host was given, so the usual socket directories are tried, and then localhost.
    Default,
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.host, self.hostaddr) {
            (Host::Tcp(name), _) if name.contains(':') => write!(f, "[{name}]:{}", self.port),
            (Host::Tcp(name), _) => write!(f, "{name}:{}", self.port),
            (Host::Unix(folder), _) => write!(f, "{}:{}", folder.display(), self.port),
            (Host::Default, Some(ip)) => write!(f, "{ip}:{}", self.port),
            (Host::Default, None) => write!(f, "localhost:{}", self.port),
        }
    }
}

/// The kind of server that `target_session_attrs` requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionAttrs {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    PreferStandby,
}

/// The setting `channel_binding`, which ties SCRAM authentication to the TLS connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelBinding {
    Disable,
    Prefer,
    Require,
}

/// The TCP settings that detect a dead peer on an idle or blocked connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Keepalive {
    pub enabled: bool,
    pub idle: Duration,
    pub interval: Duration,
    pub count: u32,
    /// TCP_USER_TIMEOUT: how long sent data may stay unacknowledged.
    pub user_timeout: Option<Duration>,
}

impl Default for Keepalive {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self { enabled: true, idle: seconds(30), interval: seconds(10), count: 3, user_timeout: Some(seconds(30)) }
    }
}

/// The origin of a password, so that an error can say where to correct it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordSource {
    /// The password is part of the connection string.
    Address,
    Variable(&'static str),
    /// The password is a setting of walpost.
    Setting(&'static str),
    /// The password is in a file, which is read again for each connection.
    File(PathBuf),
    /// A token is obtained for each server when connecting to it.
    Token(TokenMethod),
}

impl PasswordSource {
    /// Returns the origin of a secret that `setting` provides.
    pub(super) fn of(secret: Option<&SecretSource>, setting: &'static str) -> PasswordSource {
        match secret {
            Some(SecretSource::File(path)) => PasswordSource::File(path.clone()),
            Some(SecretSource::Value(_)) | None => PasswordSource::Setting(setting),
        }
    }

    /// Returns a clause that explains how to correct the password.
    pub(super) fn correction(&self) -> String {
        match self {
            PasswordSource::Address => "correct it in the connection string, then restart walpost".to_owned(),
            PasswordSource::Variable(name) => format!("correct it in {name}, then restart walpost"),
            PasswordSource::Setting(key) => {
                format!("correct it in {key} (`walpost config show` shows where that is set), then restart walpost")
            }
            PasswordSource::File(path) => {
                format!("correct it in {}, which a relay reads again automatically", path.display())
            }
            PasswordSource::Token(TokenMethod::AwsIam) => {
                "grant the role rds_iam, allow rds-db:connect for it in the IAM policy, use the host name that RDS \
                 assigned, and set rds.iam_auth_for_replication = 1"
                    .to_owned()
            }
            PasswordSource::Token(method) => format!(
                "check that postgres.{} provides a token for this server, and that the role belongs to the token's \
                 identity",
                method.key()
            ),
        }
    }
}

/// A parsed connection string, with everything that a connection needs. Its `Debug` output contains no secret.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionConfig {
    pub servers: Vec<Server>,
    pub user: String,
    pub database: String,
    pub password: Option<Secret>,
    /// The origin of the password, for error messages.
    pub password_from: PasswordSource,
    /// The setting `passfile`. `None` stands for `~/.pgpass`.
    pub passfile: Option<PathBuf>,
    /// The user's server settings from `options`. walpost's own settings follow them and take precedence.
    pub options: Option<String>,
    /// The timeout for one IP address of one host, from the first packet to the end of authentication.
    pub connect_timeout: Option<Duration>,
    pub session_attrs: SessionAttrs,
    pub channel_binding: ChannelBinding,
    pub shuffle: bool,
    pub keepalive: Keepalive,
    pub tls: TlsSettings,
    pub home: Option<PathBuf>,
}

/// Looks up `PG*` variables and `HOME`, either in the process environment or in a test's table.
pub(crate) type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

impl ConnectionConfig {
    /// Parses `text`. Settings that it omits come from `environment`, and then from libpq's defaults.
    pub(crate) fn parse(text: &str, environment: Environment) -> Result<ConnectionConfig, ConnectionStringError> {
        let mut settings = ConnectionSettings::default();
        for (name, value) in pairs(text).map_err(|error| error.or_odd_character(text))? {
            settings.set(&name, value)?;
        }
        let password_from = match settings.get("password") {
            Some(_) => PasswordSource::Address,
            None => PasswordSource::Variable("PGPASSWORD"),
        };
        settings.fill(environment)?;
        let address = settings.address(environment)?;
        Ok(ConnectionConfig { password_from, ..address })
    }

    /// Returns `host:port/database as user`, which contains no secret.
    pub(crate) fn describe(&self) -> String {
        format!("{} as {}", self.place(), self.user)
    }

    /// Returns `host:port/database`.
    pub(crate) fn place(&self) -> String {
        let servers: Vec<String> = self.servers.iter().map(Server::to_string).collect();
        format!("{}/{}", servers.join(","), self.database)
    }
}

#[cfg(test)]
mod tests;
