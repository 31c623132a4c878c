//! Splits a connection string into names and values, which `settings` then interprets. It accepts libpq's URL and
//! key=value forms, and the variants of other programs, such as `jdbc:`, `Host=h;Username=u` and a password with an
//! unescaped `@`. A string is accepted only if it can be split in exactly one way. The tests are in `address`.

use std::net::Ipv6Addr;

use crate::config::{names_postgres, redact};
use crate::postgres::connection_string_error::ConnectionStringError;
use crate::postgres::keys;

/// The settings of a connection string, in the order in which they were written.
type KeyValuePairs = Vec<(String, String)>;

/// Schemes of other systems. An error may quote only these, because any other text could be part of a secret.
const OTHER_SCHEMES: &[&str] = &[
    "mysql",
    "mariadb",
    "mongodb",
    "redis",
    "sqlite",
    "sqlserver",
    "mssql",
    "oracle",
    "clickhouse",
    "cockroachdb",
    "kafka",
    "http",
    "https",
    "tcp",
    "file",
    "prisma",
    "prisma+postgres",
];

/// Splits a connection string into its settings, in order.
pub(super) fn pairs(text: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    let text = text.trim();
    let text = if text.starts_with(is_quote) { text.trim_matches(is_quote) } else { text };
    if holds_placeholder(text) {
        return Err(ConnectionStringError::Placeholder);
    }
    if text.starts_with('{') {
        return json_pairs(text);
    }
    if let Some(url) = SchemeAndRest::find(text) {
        return match url.is_postgres() {
            true => url_pairs(url.rest),
            false => Err(ConnectionStringError::Scheme(url.of_others())),
        };
    }
    // This JDBC form refers to a local server.
    if let Some((scheme, database)) = text.split_at_checked("jdbc:postgresql:".len())
        && scheme.eq_ignore_ascii_case("jdbc:postgresql:")
    {
        return url_pairs(&format!("/{}", database.trim_start_matches('/')));
    }
    // This handles PHP's `pgsql:host=...`, and `DATABASE_URL="host=..."`.
    if let Some((name, rest)) = text.split_once([':', '='])
        && (is_scheme(name) || (is_name(name) && keys::known(name).is_none()))
        && begins_setting(rest.trim_start_matches(is_quote))
    {
        return pairs(rest);
    }
    let name = text.split('=').next().unwrap_or_default();
    if text.is_empty() || (name.len() < text.len() && is_name(name)) {
        return key_value_pairs(text);
    }
    // This handles `user:password@host:port/database`. A bare name could be anything, including a password.
    let bare = text.strip_prefix("//").unwrap_or(text);
    let has_port = |server: &str| server.rsplit_once(':').is_some_and(|(_, port)| !port.is_empty() && is_port(port));
    let begins_with_server = bare.split_once('/').is_some_and(|(server, _)| has_port(server));
    let is_url = bare.len() < text.len() || bare.contains('@') || begins_with_server;
    if is_url && !bare.contains("://") && !begins_with_scheme(bare) {
        return url_pairs(bare);
    }
    // These are the base64 encodings of `postgres`, `host=` and `jdbc:postgres`.
    let is_base64 = ["cG9zdGdyZ", "aG9zdD", "amRiYzpwb3N0Z3"].iter().any(|start| text.starts_with(start));
    Err(if is_base64 { ConnectionStringError::Base64 } else { ConnectionStringError::Form })
}

/// Returns whether a scheme denotes Postgres, with or without a driver as in `postgresql+psycopg`.
fn is_scheme(text: &str) -> bool {
    is_name(text.split('+').next().unwrap_or_default()) && names_postgres(text)
}

/// Detects a mistyped scheme such as `postgres:/host`, `postgres//host` or `postgres:user:password@host`, which would
/// otherwise be misread as a URL without a scheme.
fn begins_with_scheme(text: &str) -> bool {
    let (scheme, rest) = text.split_at(text.find([':', '/']).unwrap_or(text.len()));
    let login = rest.split('@').next().unwrap_or_default();
    (is_scheme(scheme) || scheme == "jdbc")
        && (rest.starts_with(":/") || rest.starts_with("//") || login.matches(':').count() > 1)
}

/// Detects an unexpanded variable such as `${PASSWORD}`, `$(PASSWORD)` or `{{ password }}`.
fn holds_placeholder(text: &str) -> bool {
    [("${", "}"), ("$(", ")"), ("{{", "}}")].iter().any(|(open, close)| {
        let inner = text.split_once(open).and_then(|(_, rest)| rest.split_once(close)).map(|(inner, _)| inner.trim());
        inner.is_some_and(|inner| inner.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') && is_name(inner))
    })
}

/// Parses the JSON form that secret managers use: `{"username": ..., "password": ..., "host": ...}`.
fn json_pairs(text: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    let members: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(text).map_err(|_| ConnectionStringError::Form)?;
    let pair = |(name, value): (String, serde_json::Value)| match value {
        serde_json::Value::String(text) => Ok((name, text)),
        serde_json::Value::Number(_) | serde_json::Value::Bool(_) => Ok((name, value.to_string())),
        _ => Err(ConnectionStringError::Form),
    };
    members.into_iter().map(pair).collect()
}

fn is_quote(c: char) -> bool {
    matches!(c, '"' | '\'' | '`' | '\u{2018}'..='\u{201f}')
}

/// A URL that was split at its `://`.
struct SchemeAndRest<'a> {
    scheme: &'a str,
    rest: &'a str,
}

impl<'a> SchemeAndRest<'a> {
    /// Finds the URL in `text`. It may follow a label, as in `DATABASE_URL=...` or `psql '...'`.
    fn find(text: &'a str) -> Option<SchemeAndRest<'a>> {
        let (before, rest) = text.split_once("://")?;
        let of_scheme = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '.' | '_' | '-' | ':');
        let scheme = before.get(before.trim_end_matches(of_scheme).len()..)?;
        let label = before.strip_suffix(scheme)?;
        let url = SchemeAndRest { scheme, rest };
        if label.is_empty() {
            return Some(url);
        }
        let name = label.trim_matches(|c: char| is_quote(c) || matches!(c, ' ' | '=' | ':'));
        let is_label = name.is_empty() || (is_name(name) && keys::known(name).is_none());
        let rest = if label.ends_with(is_quote) { rest.trim_end_matches(is_quote) } else { rest };
        (is_label && url.is_postgres()).then_some(SchemeAndRest { scheme, rest })
    }

    fn name(&self) -> String {
        let name = self.scheme.trim_end_matches(':').rsplit(':').next().unwrap_or_default();
        name.to_ascii_lowercase()
    }

    fn is_postgres(&self) -> bool {
        is_scheme(&self.name())
    }

    /// Returns the scheme if it is one of [`OTHER_SCHEMES`].
    fn of_others(&self) -> Option<&'static str> {
        OTHER_SCHEMES.iter().copied().find(|other| *other == self.name())
    }
}

fn url_pairs(rest: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    // A URL cannot contain a line break, so one can only have come from a substituted value.
    let rest: String = rest.trim_start().chars().filter(|c| !matches!(c, '\r' | '\n' | '\t')).collect();
    let rest = rest.as_str();
    let reading = |at: Option<usize>| match at.and_then(|at| Some((rest.get(..at)?, rest.get(at + 1..)?))) {
        Some((login, place)) => read_url(Some(login), place),
        None => read_url(None, rest),
    };
    // In libpq, the credentials end at the first `@`, provided that it precedes any `/`.
    let first = rest.find(['@', '/']).filter(|at| rest.get(*at..).is_some_and(|rest| rest.starts_with('@')));
    let strict = reading(first);
    if strict.is_ok() {
        return strict;
    }
    // A password with an unescaped `@` or `/` ends at the only `@` that a valid server can follow.
    let others = std::iter::once(None).chain(rest.match_indices('@').map(|(at, _)| Some(at)));
    let is_one = |at: &Option<usize>| at.is_none_or(|at| rest.get(..at).is_some_and(|login| !login.contains("://")));
    let mut readings = others.filter(|at| *at != first).filter(is_one).filter_map(|at| reading(at).ok());
    match (readings.next(), readings.next()) {
        (Some(only), None) => Ok(only),
        (None, _) if rest.starts_with('/') => url_pairs(rest.trim_start_matches('/')).or(strict),
        _ => strict,
    }
}

/// Finds the start of the parameters, which is a `?` or another separator that a known setting follows.
fn parameters_at(text: &str) -> Option<usize> {
    let begins = |(at, c): &(usize, char)| *c == '?' || (is_mark(*c) && begins_setting(after(text, *at)));
    text.char_indices().find(begins).map(|(at, _)| at)
}

/// Returns whether a character is commonly used to separate settings.
fn is_mark(c: char) -> bool {
    matches!(c, ';' | '&' | ',' | '|' | '?') || c.is_whitespace()
}

/// Returns the text after the ASCII character at `at`.
fn after(text: &str, at: usize) -> &str {
    text.get(at + 1..).unwrap_or_default()
}

/// Parses a URL. `place` is the part after the credentials: `host:port/database?key=value`.
fn read_url(login: Option<&str>, place: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    let mut pairs = Vec::new();
    let mut add = |name: &str, value: &str| -> Result<(), ConnectionStringError> {
        if !value.is_empty() {
            pairs.push((name.to_owned(), percent_decoded(name, value)?));
        }
        Ok(())
    };
    let (user, password) = login.map_or(("", ""), |login| login.split_once(':').unwrap_or((login, "")));
    // These characters show that the text is not a user, but a server, a setting or surrounding text.
    if let Some(found) = redact::first(user.trim(), |c| "/?=&;#\"'< ".contains(c)) {
        return Err(ConnectionStringError::Authority(format!("a user with {found}")));
    }
    add("user", user.trim())?;
    add("password", password.trim())?;
    let (place, parameters) = match parameters_at(place) {
        Some(at) => (place.get(..at).unwrap_or_default(), after(place, at)),
        None => (place, ""),
    };
    let (authority, database) = place.split_once('/').unwrap_or((place, ""));
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for server in authority.trim_end_matches([';', ' ']).split(',') {
        let (host, port) = host_and_port(server.trim())?;
        hosts.push(host);
        ports.push(port);
    }
    add("host", &hosts.join(","))?;
    if ports.iter().any(|port| !port.is_empty()) {
        add("port", &ports.join(","))?;
    }
    let database = database.trim_end_matches(['/', ';', ',', '&', ' ']);
    if let Some(found) = redact::first(database, |c| "@/:;&=,#\"'\\|<>()[]{}".contains(c) || c.is_whitespace()) {
        return Err(ConnectionStringError::Database(found));
    }
    add("dbname", database)?;
    let parameters = parameters.replace("&amp;", "&").replace("\\u0026", "&");
    let mut rest = parameters.as_str();
    while !rest.is_empty() {
        let ends = |(at, c): &(usize, char)| *c == '&' || (is_mark(*c) && begins_setting(after(rest, *at)));
        let end = rest.char_indices().find(ends).map_or(rest.len(), |(at, _)| at);
        let parameter = rest.get(..end).unwrap_or_default();
        rest = after(rest, end);
        if !parameter.trim_matches(is_mark).is_empty() {
            let (name, value) = parameter.split_once('=').ok_or(ConnectionStringError::Parameter)?;
            let name = percent_decoded("a name", name.trim())?;
            add(&name, if rest.is_empty() { without_end(&name, value) } else { value })?;
        }
    }
    Ok(pairs)
}

/// Removes a trailing separator from the last value, unless the value is a password.
fn without_end<'a>(name: &str, value: &'a str) -> &'a str {
    match keys::known(name) {
        Some(key) if key.name.ends_with("password") => value,
        _ => value.trim_end_matches([';', ',', '&']),
    }
}

fn host_and_port(server: &str) -> Result<(&str, &str), ConnectionStringError> {
    let is_ip = |text: &str| text.parse::<Ipv6Addr>().is_ok();
    let no_port = || ConnectionStringError::Authority("a port that is not a number".to_owned());
    if let Some(literal) = server.strip_prefix('[') {
        let unclosed = || ConnectionStringError::Authority("a `[` without a `]`".to_owned());
        let (ip, after) = literal.split_once(']').ok_or_else(unclosed)?;
        return match after.strip_prefix(':') {
            Some(port) if is_port(port) => Ok((ip, port)),
            None if after.is_empty() => Ok((ip, "")),
            _ => Err(no_port()),
        };
    }
    let (host, port) = server.rsplit_once(':').unwrap_or((server, ""));
    let host = host.trim();
    let port = port.trim();
    match (is_ip(server), is_ip(host) && is_port(port)) {
        (true, true) => return Err(ConnectionStringError::Brackets),
        (true, false) => return Ok((server, "")),
        (false, true) => return Ok((host, port)),
        (false, false) => {}
    }
    match redact::first(host, |c| !(c.is_alphanumeric() || ".-_%".contains(c))) {
        Some(found) => Err(ConnectionStringError::Authority(format!("a host with {found}"))),
        None if is_port(port) => Ok((host, port)),
        None => Err(no_port()),
    }
}

fn is_port(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns whether the text could be the name of a setting, in any program's spelling.
fn is_name(text: &str) -> bool {
    let text = text.trim();
    let in_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | ' ');
    (1..=64).contains(&text.len()) && text.chars().all(in_name)
}

/// Returns whether the text begins with a known setting.
fn begins_setting(text: &str) -> bool {
    text.split_once('=').is_some_and(|(name, _)| is_name(name) && keys::known(name).is_some())
}

/// Parses key=value pairs that are separated by whitespace, as in libpq, or by `;`, `,`, `&` or `|`, as in ADO.NET and
/// others.
fn key_value_pairs(text: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    let separator = separator(text);
    let is_separator = |c: char| separator.map_or(c.is_whitespace(), |separator| c == separator);
    let ends = |rest: &str| rest.trim().is_empty() || rest.split_once('=').is_some_and(|(name, _)| is_name(name));
    let mut pairs = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (key, after_key) = rest.split_once('=').ok_or(ConnectionStringError::KeyValue)?;
        let key = key.trim();
        let of_two_words = separator.is_none() && key.contains(char::is_whitespace);
        if !is_name(key) || (of_two_words && keys::known(key).is_none()) {
            return Err(ConnectionStringError::KeyValue);
        }
        let text = after_key.trim_start();
        let quote = text.chars().next().filter(|quote| match quote {
            '\'' => true,
            '"' => closes(text, is_separator),
            _ => false,
        });
        let mut value = String::new();
        let mut chars = text.char_indices().skip(usize::from(quote.is_some())).peekable();
        let end = loop {
            match chars.next() {
                Some((_, '\\')) if separator.is_none() => value.extend(chars.next().map(|(_, escaped)| escaped)),
                Some((at, c)) if Some(c) == quote => match chars.peek() {
                    // ADO.NET escapes a quote by doubling it.
                    Some((_, next)) if separator.is_some() && *next == c => value.extend(chars.next().map(|(_, c)| c)),
                    _ => break at + 1,
                },
                Some((at, c))
                    if quote.is_none() && is_separator(c) && (separator.is_none() || ends(after(text, at))) =>
                {
                    break at;
                }
                Some((_, c)) => value.push(c),
                None if quote.is_some() => return Err(ConnectionStringError::Quote),
                None => break text.len(),
            }
        };
        rest = text.get(end..).unwrap_or_default().trim_start();
        if quote.is_none() {
            value = match rest.is_empty() {
                true => without_end(key, value.trim_end()).to_owned(),
                false => value.trim_end().to_owned(),
            };
            if keys::known(key).is_some_and(|key| !key.is_free_text()) && value.contains([';', '&', '|', '=']) {
                return Err(ConnectionStringError::KeyValue);
            }
        }
        pairs.push((key.to_owned(), value));
        rest = rest.strip_prefix(|c| separator == Some(c)).unwrap_or(rest).trim_start();
    }
    Ok(pairs)
}

/// Returns the separator if it is not whitespace. It is recognized by the known setting that follows it.
fn separator(text: &str) -> Option<char> {
    let mut quote = None;
    let mut value_begins = false;
    for (at, c) in text.char_indices() {
        match quote {
            Some(open) => quote = quote.filter(|_| c != open),
            None if value_begins && matches!(c, '\'' | '"') => quote = Some(c),
            None if matches!(c, ';' | ',' | '&' | '|') && begins_setting(after(text, at)) => return Some(c),
            None => {}
        }
        value_begins = c == '=' || (value_begins && c == ' ');
    }
    None
}

/// Returns whether the opening double quote is closed at the end of the value. libpq would treat both quotes as part of
/// the value.
fn closes(text: &str, is_separator: impl Fn(char) -> bool) -> bool {
    let inner = text.get(1..).unwrap_or_default();
    let rest = inner.split_once('"').map(|(_, rest)| rest);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(|c: char| c.is_whitespace() || is_separator(c)))
}

fn percent_decoded(what: &str, text: &str) -> Result<String, ConnectionStringError> {
    // The crate keeps a malformed escape as it is, but libpq rejects it.
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    if !text.split('%').skip(1).all(is_escape) {
        return Err(ConnectionStringError::Percent);
    }
    match percent_encoding::percent_decode_str(text).decode_utf8() {
        // A trailing line break was encoded along with the file that contained the value.
        Ok(text) if !text.contains('\0') => Ok(text.trim_end_matches(['\r', '\n']).to_owned()),
        _ => Err(ConnectionStringError::Text(keys::known(what).map_or("a part", |key| key.name))),
    }
}
