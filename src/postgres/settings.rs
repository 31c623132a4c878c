//! Builds a [`ConnectionConfig`] from names and values, the `PG*` variables and libpq's defaults. No error repeats a
//! value.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use openssl::ssl::SslVersion;

use crate::config::Secret;
use crate::postgres::address::{
    ChannelBinding, ConnectionConfig, Environment, Host, Keepalive, PasswordSource, Server, SessionAttrs,
};
use crate::postgres::connection_string_error::ConnectionStringError;
use crate::postgres::keys::{self, KEYS, ParameterSupport};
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
        let before = self.last.replace(name.to_owned());
        if keys::is_ignored(name) {
            return Ok(());
        }
        let known = keys::find(name).ok_or_else(|| ConnectionStringError::unknown(name, before.as_deref()))?;
        match known.treatment {
            _ if value.contains('\0') => Err(ConnectionStringError::Text(known.name)),
            ParameterSupport::Unsupported(why) => Err(ConnectionStringError::Unsupported { key: known.name, why }),
            ParameterSupport::Used => {
                self.values.insert(known.name, value);
                Ok(())
            }
        }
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

    /// Parses an enumerated setting, in any letter case.
    fn choice<T: Copy>(
        &self,
        key: &'static str,
        allowed: &'static str,
        choices: &[(&str, T)],
        default: T,
    ) -> Result<T, ConnectionStringError> {
        let Some(value) = self.get(key) else { return Ok(default) };
        let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(value.trim()));
        found.map(|(_, choice)| *choice).ok_or_else(|| self.wrong(key, allowed))
    }

    fn number(&self, key: &'static str) -> Result<Option<u64>, ConnectionStringError> {
        let Some(value) = self.get(key) else { return Ok(None) };
        let number = value.trim().parse::<i64>().map_err(|_| self.wrong(key, "an integer"))?;
        // libpq treats a negative timeout as none.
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
                ("standby", Standby),
                ("prefer-standby", PreferStandby),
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
        let shuffle =
            self.choice("load_balance_hosts", "disable or random", &[("disable", false), ("random", true)], false)?;
        let gss_modes = [("disable", false), ("prefer", false), ("require", true)];
        if self.choice("gssencmode", "one of disable, prefer, require", &gss_modes, false)? {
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
        let path = self.get("search_path").or(self.get("schema")).map(|path| option("search_path", path));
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
            let host = host(hosts.as_ref().and_then(|hosts| hosts.get(index)).copied().unwrap_or_default())?;
            let hostaddr = match ips.as_ref().and_then(|ips| ips.get(index)).copied().unwrap_or_default() {
                "" => None,
                ip => Some(ip.parse().map_err(|_| self.wrong("hostaddr", "a list of IP addresses"))?),
            };
            let port = match ports.get(index).or(ports.first()).copied().unwrap_or_default() {
                "" => DEFAULT_PORT,
                port => port.parse::<NonZeroU16>().map_err(|_| self.wrong("port", "a number from 1 to 65535"))?.get(),
            };
            Ok(Server { host, hostaddr, port })
        };
        (0..count).map(server).collect()
    }

    fn keepalive(&self) -> Result<Keepalive, ConnectionStringError> {
        let enabled = self.number("keepalives")? != Some(0);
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
                ("allow", SslMode::Allow),
                ("prefer", SslMode::Prefer),
                ("require", SslMode::Require),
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

/// Parses a host. An invalid host is never quoted, because it may be the end of a password.
fn host(text: &str) -> Result<Host, ConnectionStringError> {
    let is_name = |name: &str| {
        name.parse::<IpAddr>().is_ok()
            || name.split_once('%').is_some_and(|(ip, _)| ip.parse::<std::net::Ipv6Addr>().is_ok())
            || (name.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_'))
                && !name.chars().all(|c| c.is_ascii_digit()))
    };
    match text {
        "" => Ok(Host::Default),
        _ if text.starts_with('/') && !text.contains([';', '=']) => Ok(Host::Unix(text.into())),
        _ if is_name(text) => Ok(Host::Tcp(text.to_owned())),
        _ => Err(ConnectionStringError::Host),
    }
}

/// Formats a server setting for the startup parameter `options`.
fn option(name: &str, value: &str) -> String {
    let escaped = value.chars().flat_map(|c| (c.is_whitespace() || c == '\\').then_some('\\').into_iter().chain([c]));
    format!("-c {name}={}", escaped.collect::<String>())
}

/// Returns the name of the operating system user, which libpq uses as the default.
fn os_user(environment: Environment) -> Option<String> {
    let of_variables = || ["USER", "LOGNAME"].iter().find_map(|name| environment(name));
    whoami::username().ok().or_else(of_variables).filter(|name| !name.is_empty())
}
