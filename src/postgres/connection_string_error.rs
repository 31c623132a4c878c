//! The errors of an invalid connection string. They never repeat its text, because a forgotten `%40` or a missing quote
//! can move the end of the password to any place in it.

use crate::config::{SecretFileError, redact};
use crate::postgres::keys;

/// The reasons why a connection string cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionStringError {
    #[error("the Postgres connection string is neither a postgres:// URL nor a list of key=value pairs")]
    Form,
    #[error("the Postgres connection string is a URL that does not begin with postgres:// or postgresql://")]
    Scheme,
    /// The string contains a character that is invalid in a connection string and rare in a password.
    #[error("the Postgres connection string cannot be parsed, and contains {0}")]
    Character(String),
    #[error("the Postgres connection string contains an unexpanded variable, such as ${{NAME}}")]
    Placeholder,
    #[error("the Postgres connection string has an unquoted space or a key without `=`")]
    KeyValue,
    #[error("the Postgres connection string has a `;` or a second `=` in a value")]
    Separator,
    #[error("the Postgres URL has a setting without `=`, or with more than one")]
    Parameter,
    #[error("the Postgres connection string has an unclosed quote")]
    Quote,
    #[error("the Postgres URL has a `%` that is not followed by two hexadecimal digits")]
    Percent,
    #[error("{0} in the Postgres connection string is not UTF-8, or contains a zero byte")]
    Text(&'static str),
    #[error("the Postgres URL has {0}, where user:password@host:port belongs")]
    Authority(String),
    #[error("the Postgres connection string has an IPv6 address without brackets")]
    Brackets,
    #[error("the host in the Postgres connection string is not a host name, an IP address or a socket directory")]
    Host,
    #[error("the name of the database in the Postgres URL has {0}")]
    Database(String),
    #[error("the user in the Postgres connection string contains a `:`, and there is no password")]
    UserWithPassword,
    /// The string has an unknown key. The text describes the key without quoting it if it could be part of a password.
    #[error("the Postgres connection string has an unknown setting: {0}")]
    UnknownKey(String),
    #[error("the setting {key} is not supported: {why}")]
    Unsupported { key: &'static str, why: &'static str },
    #[error("{key} in {place} must be {allowed}")]
    Value { key: &'static str, place: &'static str, allowed: &'static str },
    #[error("{key} lists {found} values for {hosts} hosts")]
    Count { key: &'static str, found: usize, hosts: usize },
    #[error("no user is given, and the name of the operating system user is unknown")]
    User,
    #[error("a token is sent only over TLS, but the Postgres connection string allows a connection without it")]
    TokenWithoutTls,
    #[error("{what} cannot be read")]
    File { what: &'static str, source: SecretFileError },
}

impl ConnectionStringError {
    /// Builds the error for an unknown key. `before` is the preceding key.
    pub(super) fn unknown(key: &str, before: Option<&str>) -> ConnectionStringError {
        ConnectionStringError::UnknownKey(match (keys::nearest(key), before) {
            (Some(near), _) => format!("{key:?} (did you mean {near}?)"),
            (None, Some(before)) => format!("{}, after {before}", redact::name(key, [])),
            (None, None) => format!("{}, the first one", redact::name(key, [])),
        })
    }

    /// Blames an unusual character if the text has one, because it is the more likely cause.
    pub(super) fn or_odd_character(self, text: &str) -> ConnectionStringError {
        let is_odd = |c: char| c.is_control() || !(c.is_ascii() || c.is_alphanumeric());
        redact::first(text.trim(), is_odd).map_or(self, ConnectionStringError::Character)
    }

    /// Returns the remedy in one sentence.
    pub fn remedy(&self) -> String {
        match self {
            ConnectionStringError::Form | ConnectionStringError::Scheme => {
                "write postgres://user@host:5432/database, or host=... user=... dbname=...".into()
            }
            ConnectionStringError::Character(_) => {
                "retype it; such characters often come from copying text out of a document or a chat".into()
            }
            ConnectionStringError::Placeholder => {
                "write the value directly, or check why the program that starts walpost did \
                                          not expand the variable"
                    .into()
            }
            ConnectionStringError::KeyValue | ConnectionStringError::Quote => {
                "put a value with spaces in single quotes, and write \\' and \\\\ inside them".into()
            }
            ConnectionStringError::Separator => {
                "separate the settings with spaces, as in host=... user=... dbname=..., or put the value in single quotes"
                    .into()
            }
            ConnectionStringError::Parameter => {
                "write settings as in ?sslmode=require&connect_timeout=10, and a `=` in a value as %3D".into()
            }
            ConnectionStringError::Percent | ConnectionStringError::Authority(_) | ConnectionStringError::Text(_) => {
                "in a URL, write the characters @ : / ? # % of the user and password as %40 %3A %2F %3F %23 %25, or \
                 provide the password with WALPOST_POSTGRES_PASSWORD_FILE"
                    .into()
            }
            ConnectionStringError::Brackets => "write [address]:port, such as [::1]:5432".into(),
            ConnectionStringError::Host => {
                "write a name such as db.example.com, 10.0.0.1 or /var/run/postgresql, and give the port separately".into()
            }
            ConnectionStringError::Database(_) => {
                "write postgres://user:password@host:5432/database?sslmode=require, and % @ : \
                                          / ? # ; & = in a name as %25 %40 %3A %2F %3F %23 %3B %26 %3D"
                    .into()
            }
            ConnectionStringError::UserWithPassword => {
                "write postgres://user:password@host, with a literal `:` and not as %3A, or user=... password=..."
                    .into()
            }
            ConnectionStringError::UnknownKey(_) => {
                "correct its spelling, or remove it if it is meant for another program; in a URL, write a `;`, `&` or \
                 `=` of the password as %3B, %26 or %3D"
                    .into()
            }
            ConnectionStringError::Unsupported { .. } | ConnectionStringError::Value { .. } => {
                "change or remove it".into()
            }
            ConnectionStringError::Count { .. } => "give one value, or one for each host".into(),
            ConnectionStringError::User => "add user=... to the connection string, or set PGUSER".into(),
            ConnectionStringError::TokenWithoutTls => {
                "set sslmode=verify-full, and connect to a host name rather than a Unix socket".into()
            }
            ConnectionStringError::File { .. } => "check the path and that walpost's user may read the file".into(),
        }
    }
}
