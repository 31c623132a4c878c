//! Splits a connection string into names and values, which `settings` then interprets. It accepts libpq's two forms, a
//! URL and key=value pairs, and reads them as libpq does. The tests are in `address`.

use crate::config::redact;
use crate::postgres::connection_string_error::ConnectionStringError;

/// The settings of a connection string, in the order in which they were written.
type KeyValuePairs = Vec<(String, String)>;

/// Splits a connection string into its settings, in order.
pub(super) fn pairs(text: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    let text = text.trim();
    if holds_placeholder(text) {
        return Err(ConnectionStringError::Placeholder);
    }
    let is_in_scheme = |c: char| c.is_ascii_alphanumeric() || "+-._:".contains(c);
    if let Some((scheme, rest)) = text.split_once("://")
        && scheme.chars().all(is_in_scheme)
    {
        // The application may share the URL, and name its framework or its driver in it, as in `postgresql+psycopg`.
        return match scheme.split('+').next() {
            Some("postgres" | "postgresql" | "ecto" | "pgsql") => url_pairs(rest),
            _ => Err(ConnectionStringError::Scheme),
        };
    }
    if text.is_empty() || text.split_once('=').is_some_and(|(name, _)| is_name(name.trim_end())) {
        return key_value_pairs(text);
    }
    Err(ConnectionStringError::Form)
}

/// Detects an unexpanded variable such as `${PASSWORD}`, `$(PASSWORD)` or `{{ password }}`.
fn holds_placeholder(text: &str) -> bool {
    [("${", "}"), ("$(", ")"), ("{{", "}}")].iter().any(|(open, close)| {
        let inner = text.split_once(open).and_then(|(_, rest)| rest.split_once(close)).map(|(inner, _)| inner.trim());
        inner.is_some_and(|inner| inner.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') && is_name(inner))
    })
}

/// Parses what follows the scheme: `user:password@host:port/database?name=value`.
fn url_pairs(url: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    if let Some(found) = redact::first(url, char::is_control) {
        return Err(ConnectionStringError::Character(found));
    }
    // The credentials end at the first `@`, provided that it precedes any `/`.
    let (login, rest) = url.split_once('@').filter(|(login, _)| !login.contains('/')).unwrap_or(("", url));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (place, parameters) = rest.split_once('?').unwrap_or((rest, ""));
    let (servers, database) = place.split_once('/').unwrap_or((place, ""));
    // walpost prints the user, the host and the database, so none of them may be a misplaced part of the password.
    if let Some(found) = redact::first(user, |c| "?=&;#\"'< ".contains(c)) {
        return Err(ConnectionStringError::Authority(format!("a user with {found}")));
    }
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.split(',').map(host_and_port).collect::<Result<_, _>>()?;
    if let Some(found) = redact::first(database, |c| "@/:;&=,#\"'\\|<>()[]{}".contains(c) || c.is_whitespace()) {
        return Err(ConnectionStringError::Database(found));
    }
    let hosts = hosts.join(",");
    let ports = if ports.iter().all(|port| port.is_empty()) { String::new() } else { ports.join(",") };
    let mut pairs =
        vec![("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];
    for parameter in parameters.split('&').filter(|parameter| !parameter.is_empty()) {
        let pair = parameter.split_once('=').filter(|(_, value)| !value.contains('='));
        pairs.push(pair.ok_or(ConnectionStringError::Parameter)?);
    }
    pairs.retain(|(_, value)| !value.is_empty());
    pairs.into_iter().map(|(name, value)| Ok((percent_decoded(name)?, percent_decoded(value)?))).collect()
}

fn host_and_port(server: &str) -> Result<(&str, &str), ConnectionStringError> {
    let wrong = |what: &str| ConnectionStringError::Authority(what.to_owned());
    let (host, port) = match server.strip_prefix('[') {
        Some(literal) => match literal.split_once(']').ok_or_else(|| wrong("a `[` without a `]`"))? {
            (ip, "") => (ip, ""),
            (ip, rest) => (ip, rest.strip_prefix(':').ok_or_else(|| wrong("a `]` without a `:` after it"))?),
        },
        None if server.contains("::") => return Err(ConnectionStringError::Brackets),
        None => server.split_once(':').unwrap_or((server, "")),
    };
    if let Some(found) = redact::first(host, |c| !(c.is_alphanumeric() || ".-_%:".contains(c))) {
        return Err(wrong(&format!("a host with {found}")));
    }
    if !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(wrong("a port that is not a number"));
    }
    Ok((host, port))
}

/// Returns whether the text could be the name of a setting or a variable.
fn is_name(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))
}

/// Parses key=value pairs that are separated by whitespace. A value may be in single quotes, and `\` escapes a
/// character.
fn key_value_pairs(text: &str) -> Result<KeyValuePairs, ConnectionStringError> {
    let mut pairs = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (key, after_key) = rest.split_once('=').ok_or(ConnectionStringError::KeyValue)?;
        let (key, after_key) = (key.trim_end(), after_key.trim_start());
        if !is_name(key) {
            return Err(ConnectionStringError::KeyValue);
        }
        let is_quoted = after_key.starts_with('\'');
        let mut chars = after_key.strip_prefix('\'').unwrap_or(after_key).chars();
        let mut value = String::new();
        loop {
            match chars.next() {
                Some('\\') => value.extend(chars.next()),
                Some('\'') if is_quoted => break,
                Some(c) if !is_quoted && c.is_ascii_whitespace() => break,
                Some(c) => value.push(c),
                None if is_quoted => return Err(ConnectionStringError::Quote),
                None => break,
            }
        }
        // With another separator, one value would swallow the later settings, including the password.
        let is_free_text = is_quoted || key == "options" || key.ends_with("password");
        if !is_free_text && value.contains([';', '=']) {
            return Err(ConnectionStringError::Separator);
        }
        pairs.push((key.to_owned(), value));
        rest = chars.as_str().trim_start();
    }
    Ok(pairs)
}

fn percent_decoded(text: &str) -> Result<String, ConnectionStringError> {
    // The crate keeps a malformed escape as it is, but libpq rejects it.
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    if !text.split('%').skip(1).all(is_escape) {
        return Err(ConnectionStringError::Percent);
    }
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();
    Ok(decoded.map_err(|_| ConnectionStringError::Text("a part"))?.into_owned())
}
