//! The address of Postgres: a libpq URL or key=value text, what libpq's `PG*` variables add to it, and libpq's
//! defaults. Reads no file and opens no connection, so that all of it can be tested as a table.
//!
//! An error here never repeats a value that could hold a part of a password: a forgotten `%40` or a missing quote
//! moves the password's end to any place of the text.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::{Secret, SecretSource, TokenMethod};
pub use crate::postgres::address_error::AddressError;
use crate::postgres::dsn::pairs;
use crate::postgres::settings::ConnectionSettings;
use crate::postgres::tls::TlsSettings;

/// One of the address' servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub host: Host,
    /// `hostaddr`: connect there, without asking a name server; the host is still what the certificate must name.
    pub hostaddr: Option<IpAddr>,
    pub port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    /// Name or IP address.
    Tcp(String),
    /// The folder of the Unix socket.
    Unix(PathBuf),
    /// Nothing was given: the usual socket folders, then localhost.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionAttrs {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    PreferStandby,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelBinding {
    Disable,
    Prefer,
    Require,
}

/// How a dead peer is noticed on an idle or a blocked connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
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

/// Where a password is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PasswordSource {
    /// The text that was read, wherever that came from.
    Address,
    Variable(&'static str),
    /// A setting of walpost.
    Setting(&'static str),
    /// Read again at each connect.
    File(PathBuf),
    /// A token is obtained for each server when it is connected to.
    Token(TokenMethod),
}

impl PasswordSource {
    /// That of a secret, which `setting` gives.
    pub(super) fn of(secret: Option<&SecretSource>, setting: &'static str) -> PasswordSource {
        match secret {
            Some(SecretSource::File(path)) => PasswordSource::File(path.clone()),
            Some(SecretSource::Value(_)) | None => PasswordSource::Setting(setting),
        }
    }

    /// How the password is corrected, as the end of a sentence.
    pub(super) fn correction(&self) -> String {
        match self {
            PasswordSource::Address => "correct it in the address, then start walpost again".to_owned(),
            PasswordSource::Variable(name) => format!("correct it in {name}, then start walpost again"),
            PasswordSource::Setting(key) => format!(
                "correct it in {key} (`walpost config show` says where that is written), then start walpost again"
            ),
            PasswordSource::File(path) => {
                format!("correct it in {}, which a relay reads again automatically", path.display())
            }
            PasswordSource::Token(TokenMethod::AwsIam) => {
                "grant the role rds_iam, allow rds-db:connect for it in the IAM policy, use the host name that RDS \
                 assigned, and set rds.iam_auth_for_replication = 1"
                    .to_owned()
            }
            PasswordSource::Token(method) => format!(
                "check that postgres.{} provides a token for this server, and that the role belongs to the token's identity",
                method.key()
            ),
        }
    }
}

/// Everything that a connection needs to know. `Debug` shows no secret.
#[derive(Clone, Debug)]
pub struct Address {
    pub servers: Vec<Server>,
    pub user: String,
    pub database: String,
    pub password: Option<Secret>,
    /// For anyone who has to correct the password.
    pub password_from: PasswordSource,
    /// `passfile`; None: `~/.pgpass`.
    pub passfile: Option<PathBuf>,
    /// `options`: the user's own server settings; ours are put after them and win.
    pub options: Option<String>,
    /// For one IP address of one host, from the first packet to the end of authentication.
    pub connect_timeout: Option<Duration>,
    pub session_attrs: SessionAttrs,
    pub channel_binding: ChannelBinding,
    pub shuffle: bool,
    pub keepalive: Keepalive,
    pub tls: TlsSettings,
    pub home: Option<PathBuf>,
}

/// Where `PG*` variables and `HOME` come from: the process, or a test's table.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

impl Address {
    /// Reads `text`; what it leaves out comes from `environment`, then from libpq's defaults.
    pub fn parse(text: &str, environment: Environment) -> Result<Address, AddressError> {
        let mut settings = ConnectionSettings::default();
        for (name, value) in pairs(text).map_err(|error| error.or_odd_character(text))? {
            settings.set(&name, value)?;
        }
        settings.prefer_sslmode();
        let password_from = match settings.get("password") {
            Some(_) => PasswordSource::Address,
            None => PasswordSource::Variable("PGPASSWORD"),
        };
        settings.fill(environment)?;
        let address = settings.address(environment)?;
        Ok(Address { password_from, ..address })
    }

    /// `host:port/database as user`, without a secret.
    pub fn describe(&self) -> String {
        format!("{} as {}", self.place(), self.user)
    }

    /// `host:port/database`.
    pub fn place(&self) -> String {
        let servers: Vec<String> = self.servers.iter().map(Server::to_string).collect();
        format!("{}/{}", servers.join(","), self.database)
    }
}

#[cfg(test)]
mod tests;
