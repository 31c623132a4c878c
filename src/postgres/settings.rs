//! Builds a [`ConnectionConfig`] from names and values, the `PG*` variables and libpq's defaults. No error repeats a
//! value.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use openssl::ssl::SslVersion;

use crate::config::Secret;
use crate::files::{PASSWD_BYTES_MAX, read_limited};
use crate::postgres::address::{
    ChannelBinding, ConnectionConfig, Environment, Host, Keepalive, PasswordSource, Server, SessionAttrs,
};
use crate::postgres::connection_string_error::ConnectionStringError;
use crate::postgres::keys::{self, KEYS, ParameterSupport, bare};
use crate::postgres::tls::{CertMode, SslMode, TlsSettings};

/// The default of `connect_timeout`. libpq waits indefinitely by default, but a relay must be able to report its state.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_PORT: u16 = 5432;

/// The settings of a connection string, keyed by libpq's names.
#[derive(Default)]
pub(super) struct ConnectionSettings {
    values: BTreeMap<&'static str, String>,
    /// The variable from which each setting was taken, if any.
    variables: BTreeMap<&'static str, &'static str>,
    /// The most recently read name, in its original spelling.
    last: Option<String>,
}

impl ConnectionSettings {
    pub(super) fn set(&mut self, name: &str, value: String) -> Result<(), ConnectionStringError> {
        let known = keys::find(name).ok_or_else(|| ConnectionStringError::unknown(name, self.last.as_deref()))?;
        self.last = Some(name.to_owned());
        match known.treatment {
            _ if value.contains('\0') => Err(ConnectionStringError::Text(known.name)),
            // JDBC and Prisma use these values to accept any certificate, which is also the default.
            ParameterSupport::Unsupported(_)
                if value.ends_with("NonValidatingFactory") || value == "accept_invalid_certs" =>
            {
                Ok(())
            }
            ParameterSupport::Unsupported(why) => Err(ConnectionStringError::Unsupported { key: known.name, why }),
            ParameterSupport::Ignored => Ok(()),
            ParameterSupport::Used => {
                self.values.insert(known.name, value);
                Ok(())
            }
        }
    }

    /// Merges `ssl`, which other drivers use, into `sslmode`. An explicit `sslmode` takes precedence.
    pub(super) fn prefer_sslmode(&mut self) {
        let ssl = self.values.remove("ssl").filter(|ssl| !ssl.is_empty());
        let Some(mode) = self.get("sslmode").map(str::to_owned).or(ssl) else { return };
        let mode = match truth(&mode) {
            Some(true) => "require".to_owned(),
            Some(false) => "disable".to_owned(),
            None => mode,
        };
        self.values.insert("sslmode", mode);
    }

    pub(super) fn fill(&mut self, environment: Environment) -> Result<(), ConnectionStringError> {
        for known in KEYS.iter().filter(|known| !known.variable.is_empty()) {
            if self.values.contains_key(known.name) {
                continue;
            }
            match (&known.treatment, environment(known.variable).filter(|value| !value.is_empty())) {
                (ParameterSupport::Used, Some(value)) => {
                    self.values.insert(known.name, value);
                    self.variables.insert(known.name, known.variable);
                }
                // PGSERVICE is ignored if the host is given, because it is then meant for other programs. A security
                // setting always applies.
                (ParameterSupport::Unsupported(why), Some(_))
                    if known.name != "service" || self.get("host").is_none() =>
                {
                    return Err(ConnectionStringError::Unsupported { key: known.variable, why });
                }
                _ => {}
            }
        }
        // libpq still honors this predecessor of PGSSLMODE.
        if self.get("sslmode").is_none() && environment("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
            self.values.insert("sslmode", "require".to_owned());
        }
        Ok(())
    }

    /// Returns a setting. As in libpq, an empty value means that it is not set.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.values.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns whether the setting is in the connection string itself.
    fn is_written(&self, key: &str) -> bool {
        self.get(key).is_some() && !self.variables.contains_key(key)
    }

    fn path(&self, key: &str) -> Option<PathBuf> {
        self.get(key).map(PathBuf::from)
    }

    /// Builds the error for a value of `key` that is not allowed.
    fn wrong(&self, key: &'static str, allowed: &'static str) -> ConnectionStringError {
        match self.variables.get(key) {
            Some(variable) => ConnectionStringError::Value { key: variable, place: "the environment", allowed },
            None => ConnectionStringError::Value { key, place: "the Postgres connection string", allowed },
        }
    }

    /// Parses an enumerated setting. It ignores case and separators, because programs write both `verify-full` and
    /// `VerifyFull`.
    fn choice<T: Copy>(
        &self,
        key: &'static str,
        allowed: &'static str,
        choices: &[(&str, T)],
        default: T,
    ) -> Result<T, ConnectionStringError> {
        let Some(value) = self.get(key) else { return Ok(default) };
        let found = choices.iter().find(|(name, _)| bare(name) == bare(value.trim()));
        found.map(|(_, choice)| *choice).ok_or_else(|| self.wrong(key, allowed))
    }

    fn number(&self, key: &'static str) -> Result<Option<u64>, ConnectionStringError> {
        let Some(value) = self.get(key) else { return Ok(None) };
        // libpq treats a negative timeout as none, and Go programs append the unit.
        let number = value.trim().trim_end_matches('s').trim_end_matches(".0").parse::<i64>();
        let number = number.map_err(|_| self.wrong(key, "an integer"))?;
        Ok(Some(number.max(0) as u64))
    }

    pub(super) fn address(self, environment: Environment) -> Result<ConnectionConfig, ConnectionStringError> {
        let home = environment("HOME").filter(|home| !home.is_empty()).map(PathBuf::from);
        let user = match self.get("user") {
            // With `user%3Apassword@host`, the password would be shown wherever the user is.
            Some(user) if user.contains(':') && !self.is_written("password") => {
                return Err(ConnectionStringError::UserWithPassword);
            }
            Some(user) => user.to_owned(),
            None => os_user(environment).ok_or(ConnectionStringError::User)?,
        };
        let connect_timeout = match self.number("connect_timeout")? {
            None => Some(CONNECT_TIMEOUT),
            Some(0) => None,
            Some(seconds) => Some(Duration::from_secs(seconds)),
        };
        use SessionAttrs::*;
        let session_attrs = self.choice(
            "target_session_attrs",
            "one of any, read-write, read-only, primary, standby, prefer-standby",
            &[
                ("any", Any),
                ("read-write", ReadWrite),
                ("read-only", ReadOnly),
                ("primary", Primary),
                ("master", Primary),
                ("standby", Standby),
                ("secondary", Standby),
                ("slave", Standby),
                ("prefer-standby", PreferStandby),
                ("prefer-secondary", PreferStandby),
                ("prefer-slave", PreferStandby),
            ],
            Any,
        )?;
        let channel_binding = self.choice(
            "channel_binding",
            "one of disable, prefer, require",
            &[
                ("disable", ChannelBinding::Disable),
                ("prefer", ChannelBinding::Prefer),
                ("require", ChannelBinding::Require),
            ],
            ChannelBinding::Prefer,
        )?;
        let shuffle = self.choice(
            "load_balance_hosts",
            "disable or random",
            &[("disable", false), ("false", false), ("random", true), ("true", true)],
            false,
        )?;
        if self.get("gssencmode").is_some_and(|mode| bare(mode) == "require") {
            return Err(ConnectionStringError::Unsupported {
                key: "gssencmode",
                why: "walpost encrypts with TLS: use sslmode",
            });
        }
        Ok(ConnectionConfig {
            servers: self.servers()?,
            database: self.get("dbname").unwrap_or(&user).to_owned(),
            password: self.get("password").map(Secret::new),
            password_from: PasswordSource::Address,
            passfile: self.path("passfile"),
            options: self.options(),
            connect_timeout,
            session_attrs,
            channel_binding,
            shuffle,
            keepalive: self.keepalive()?,
            tls: self.tls()?,
            user,
            home,
        })
    }

    /// Returns `options`, extended by the schema that other programs specify separately.
    fn options(&self) -> Option<String> {
        let path = self.get("search_path").map(|path| option("search_path", path));
        let parts: Vec<&str> = self.get("options").into_iter().chain(path.as_deref()).collect();
        (!parts.is_empty()).then(|| parts.join(" "))
    }

    fn servers(&self) -> Result<Vec<Server>, ConnectionStringError> {
        let list = |key| self.get(key).map(|value| value.split(',').map(str::trim).collect::<Vec<_>>());
        let hosts = list("host");
        let ips = list("hostaddr");
        let ports = list("port").unwrap_or_default();
        let count = hosts.as_ref().or(ips.as_ref()).map_or(1, Vec::len);
        if let Some(ips) = ips.as_ref().filter(|ips| ips.len() != count) {
            return Err(ConnectionStringError::Count { key: "hostaddr", found: ips.len(), hosts: count });
        }
        if ports.len() > 1 && ports.len() != count {
            return Err(ConnectionStringError::Count { key: "port", found: ports.len(), hosts: count });
        }
        let server = |index: usize| {
            let (host, own_port) =
                host(hosts.as_ref().and_then(|hosts| hosts.get(index)).copied().unwrap_or_default())?;
            let hostaddr = match ips.as_ref().and_then(|ips| ips.get(index)).copied().unwrap_or_default() {
                "" => None,
                ip => Some(ip.parse().map_err(|_| self.wrong("hostaddr", "a list of IP addresses"))?),
            };
            let port = match (ports.get(index).or(ports.first()).copied().unwrap_or_default(), own_port) {
                ("", None) => DEFAULT_PORT,
                ("", Some(port)) => port,
                (port, own_port) => port
                    .parse()
                    .ok()
                    .filter(|port| *port > 0 && own_port.is_none_or(|own_port| own_port == *port))
                    .ok_or_else(|| self.wrong("port", "a number from 1 to 65535"))?,
            };
            Ok(Server { host, hostaddr, port })
        };
        (0..count).map(server).collect()
    }

    fn keepalive(&self) -> Result<Keepalive, ConnectionStringError> {
        let enabled = match self.get("keepalives").map(truth) {
            Some(None) => self.number("keepalives")? != Some(0),
            Some(Some(enabled)) => enabled,
            None => true,
        };
        let mut keepalive = Keepalive { enabled, ..Keepalive::default() };
        let seconds = |value: Option<u64>, default| value.filter(|n| *n > 0).map_or(default, Duration::from_secs);
        keepalive.idle = seconds(self.number("keepalives_idle")?, keepalive.idle);
        keepalive.interval = seconds(self.number("keepalives_interval")?, keepalive.interval);
        if let Some(count) = self.number("keepalives_count")?.filter(|count| *count > 0) {
            keepalive.count = u32::try_from(count).unwrap_or(u32::MAX);
        }
        if let Some(millis) = self.number("tcp_user_timeout")? {
            keepalive.user_timeout = (millis > 0).then(|| Duration::from_millis(millis));
        }
        Ok(keepalive)
    }

    fn tls(&self) -> Result<TlsSettings, ConnectionStringError> {
        let system = self.get("sslrootcert") == Some("system");
        let mode = self.choice(
            "sslmode",
            "one of disable, allow, prefer, require, verify-ca, verify-full",
            &[
                ("disable", SslMode::Disable),
                ("disabled", SslMode::Disable),
                ("allow", SslMode::Allow),
                ("prefer", SslMode::Prefer),
                ("preferred", SslMode::Prefer),
                ("require", SslMode::Require),
                ("required", SslMode::Require),
                // Node uses this for encryption without verification.
                ("no-verify", SslMode::Require),
                ("verify-ca", SslMode::VerifyCa),
                ("verify-full", SslMode::VerifyFull),
            ],
            if system { SslMode::VerifyFull } else { SslMode::Prefer },
        )?;
        if system && mode != SslMode::VerifyFull {
            let why = "it requires sslmode=verify-full, because anyone can obtain a certificate from a public CA";
            return Err(ConnectionStringError::Unsupported { key: "sslrootcert=system", why });
        }
        let direct =
            self.choice("sslnegotiation", "postgres or direct", &[("postgres", false), ("direct", true)], false)?;
        if direct && mode < SslMode::Require {
            let why = "it needs sslmode=require or stronger, because it cannot fall back to an unencrypted connection";
            return Err(ConnectionStringError::Unsupported { key: "sslnegotiation=direct", why });
        }
        let versions = [
            ("TLSv1", SslVersion::TLS1),
            ("TLSv1.1", SslVersion::TLS1_1),
            ("TLSv1.2", SslVersion::TLS1_2),
            ("TLSv1.3", SslVersion::TLS1_3),
        ];
        let version = |key, default: Option<SslVersion>| {
            let choices = versions.map(|(name, version)| (name, Some(version)));
            self.choice(key, "one of TLSv1, TLSv1.1, TLSv1.2, TLSv1.3", &choices, default)
        };
        Ok(TlsSettings {
            mode,
            direct,
            root: self.path("sslrootcert"),
            certificate: self.path("sslcert"),
            key: self.path("sslkey"),
            key_password: self.get("sslpassword").map(Secret::new),
            certificate_mode: self.choice(
                "sslcertmode",
                "one of disable, allow, require",
                &[("disable", CertMode::Disable), ("allow", CertMode::Allow), ("require", CertMode::Require)],
                CertMode::Allow,
            )?,
            revoked: self.path("sslcrl"),
            revoked_folder: self.path("sslcrldir"),
            sni: self.choice("sslsni", "0 or 1", &[("0", false), ("1", true)], true)?,
            version_min: version("ssl_min_protocol_version", Some(SslVersion::TLS1_2))?,
            version_max: version("ssl_max_protocol_version", None)?,
        })
    }
}

/// Parses a host with an optional port, as in Npgsql's `Host=h:5432`. An invalid host is never quoted, because it may
/// be the end of a password.
fn host(text: &str) -> Result<(Host, Option<u16>), ConnectionStringError> {
    let is_name = |name: &str| {
        name.parse::<IpAddr>().is_ok()
            || name.split_once('%').is_some_and(|(ip, _)| ip.parse::<std::net::Ipv6Addr>().is_ok())
            || (name.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_'))
                && !name.chars().all(|c| c.is_ascii_digit()))
    };
    let literal = text.strip_prefix('[').and_then(|literal| literal.split_once(']'));
    let (name, port) = match literal {
        Some((name, after)) => (name, after.strip_prefix(':')),
        None if text.parse::<IpAddr>().is_ok() => (text, None),
        None => text.split_once(':').map_or((text, None), |(name, port)| (name, Some(port))),
    };
    match port.map(|port| port.parse::<u16>().ok().filter(|port| *port > 0)) {
        _ if text.is_empty() => Ok((Host::Default, None)),
        _ if text.starts_with(['/', '@']) && !text.contains([';', '=', ':']) => match text.starts_with('/') {
            true => Ok((Host::Unix(text.into()), None)),
            false => Err(ConnectionStringError::Host),
        },
        Some(None) => Err(ConnectionStringError::Host),
        port if is_name(name) => Ok((Host::Tcp(name.to_owned()), port.flatten())),
        _ => Err(ConnectionStringError::Host),
    }
}

/// Formats a server setting for the startup parameter `options`.
fn option(name: &str, value: &str) -> String {
    let escaped = value.chars().flat_map(|c| (c.is_whitespace() || c == '\\').then_some('\\').into_iter().chain([c]));
    format!("-c {name}={}", escaped.collect::<String>())
}

fn truth(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "1" | "on" | "yes" | "t" => Some(true),
        "false" | "0" | "off" | "no" | "f" => Some(false),
        _ => None,
    }
}

/// Returns the name of the operating system user, which libpq uses as the default.
pub(super) fn os_user(environment: Environment) -> Option<String> {
    if let Ok(users) = read_limited("/etc/passwd".as_ref(), PASSWD_BYTES_MAX) {
        let users = String::from_utf8_lossy(&users);
        // SAFETY: geteuid has no arguments and cannot fail.
        let uid = unsafe { libc::geteuid() }.to_string();
        let line = users.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()));
        if let Some(name) = line.and_then(|line| line.split(':').next()) {
            return Some(name.to_owned());
        }
    }
    ["USER", "LOGNAME"].iter().find_map(|name| environment(name)).filter(|name| !name.is_empty())
}
