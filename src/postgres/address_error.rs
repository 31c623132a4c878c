//! Why the address of Postgres cannot be used as it is written. No text of the address is repeated: a forgotten `%40` or a missing
//! quote moves the password's end to any place of it.

use crate::config::{SecretFileError, redact};
use crate::postgres::keys;

/// The address cannot be used as it is written.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    #[error("the Postgres address is neither a postgres:// URL nor a list of key=value pairs")]
    Form,
    #[error("the Postgres address begins with {}", scheme(.0))]
    Scheme(Option<&'static str>),
    #[error("the Postgres address is in base64, as Kubernetes keeps it")]
    Base64,
    /// One that is no part of any address, and seldom of a password.
    #[error("the Postgres address cannot be read, and has {0}")]
    Character(String),
    #[error("the Postgres address holds a variable that nothing has filled in, such as ${{NAME}}")]
    Placeholder,
    #[error("the Postgres address has an unquoted space or a key without `=`")]
    KeyValue,
    #[error("the Postgres URL has a setting without `=`")]
    Parameter,
    #[error("the Postgres address has a quote that does not end")]
    Quote,
    #[error("the Postgres URL has a `%` that is not followed by two hexadecimal digits")]
    Percent,
    #[error("{0} in the Postgres address is not UTF-8, or holds a zero byte")]
    Text(&'static str),
    #[error("the Postgres URL has {0}, where user:password@host:port belongs")]
    Authority(String),
    #[error("the Postgres address has an IPv6 address without brackets, and its end may be a port")]
    Brackets,
    #[error("the host in the Postgres address is neither a name, an IP address nor the folder of a socket")]
    Host,
    #[error("the name of the database in the Postgres URL has {0}")]
    Database(String),
    #[error("the user in the Postgres address has a `:` in it, and there is no password")]
    UserWithPassword,
    /// What may be said of its name, which may be a part of a password.
    #[error("the Postgres address has a setting that neither Postgres nor a usual driver knows: {0}")]
    UnknownKey(String),
    #[error("the setting {key} is not supported: {why}")]
    Unsupported { key: &'static str, why: &'static str },
    #[error("{key} in {place} has another value than {allowed}")]
    Value { key: &'static str, place: &'static str, allowed: &'static str },
    #[error("{key} names {found} values for {hosts} hosts")]
    Count { key: &'static str, found: usize, hosts: usize },
    #[error("no user is named, and the operating system does not tell ours")]
    User,
    #[error("a token is sent only over TLS, and the Postgres address allows a connection without it")]
    TokenWithoutTls,
    #[error("{what} cannot be read")]
    File { what: &'static str, source: SecretFileError },
}

impl AddressError {
    /// `before` is the setting that stands before it.
    pub(super) fn unknown(key: &str, before: Option<&str>) -> AddressError {
        AddressError::UnknownKey(match (keys::nearest(key), before) {
            (Some(near), _) => format!("{key:?} (did you mean {near}?)"),
            (None, Some(before)) => format!("{}, after {before}", redact::name(key, [])),
            (None, None) => format!("{}, the first one", redact::name(key, [])),
        })
    }

    /// A character that hardly anybody types is the likelier cause than what it led to.
    pub(super) fn or_odd_character(self, text: &str) -> AddressError {
        let is_odd = |c: char| c.is_control() || !(c.is_ascii() || c.is_alphanumeric());
        redact::first(text.trim(), is_odd).map_or(self, AddressError::Character)
    }

    /// What to do about it, in one sentence.
    pub fn remedy(&self) -> String {
        match self {
            AddressError::Scheme(Some("file")) => {
                "give the path of the file as WALPOST_DATABASE_URL_FILE or postgres.url_file".into()
            }
            AddressError::Form | AddressError::Scheme(_) => {
                "write postgres://user@host:5432/database, or host=... user=... dbname=...".into()
            }
            AddressError::Base64 => "decode it: base64 --decode".into(),
            AddressError::Character(_) => "type it again: such a character comes from a text or a chat".into(),
            AddressError::Placeholder => {
                "write the value itself, or see why the program that starts walpost left the variable as it is".into()
            }
            AddressError::KeyValue | AddressError::Quote => {
                "put a value with spaces in single quotes, and write \\' and \\\\ inside them".into()
            }
            AddressError::Parameter => "write settings as in ?sslmode=require&connect_timeout=10".into(),
            AddressError::Percent | AddressError::Authority(_) | AddressError::Text(_) => {
                "in a URL write the characters @ : / ? # % of user and password as %40 %3A %2F %3F %23 %25, or give \
                 the password as WALPOST_POSTGRES_PASSWORD_FILE"
                    .into()
            }
            AddressError::Brackets => "write [address]:port, such as [::1]:5432".into(),
            AddressError::Host => "write a name such as db.example.com, 10.0.0.1, [::1] or /var/run/postgresql".into(),
            AddressError::Database(_) => {
                "write postgres://user:password@host:5432/database?sslmode=require, and % @ : / ? # ; & = in a name as %25 %40 %3A %2F %3F \
                 %23 %3B %26 %3D"
                    .into()
            }
            AddressError::UserWithPassword => "write postgres://user:password@host, with the `:` as it is and not as %3A, or user=... password=...".into(),
            AddressError::UnknownKey(_) => {
                "correct its spelling, or remove it if it is meant for another program; a `;`, `&` or `=` that belongs to a password is \
                 %3B, %26 or %3D in a URL"
                    .into()
            }
            AddressError::Unsupported { .. } | AddressError::Value { .. } => "change or remove it".into(),
            AddressError::Count { .. } => "give one value, or one for each host".into(),
            AddressError::User => "add user=... to the address, or set PGUSER".into(),
            AddressError::TokenWithoutTls => "name a host instead of a Unix socket, and set sslmode=verify-full".into(),
            AddressError::File { .. } => "check the path and that walpost's user may read the file".into(),
        }
    }
}

fn scheme(known: &Option<&'static str>) -> String {
    match known {
        Some(scheme) => format!("{scheme}://, which is not Postgres"),
        None => "a scheme that is not Postgres'".to_owned(),
    }
}
