//! Parses and validates choices, addresses and names. Each error states what is wrong and what is expected.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::problem::{alternatives, nearest};
use super::suggestions::fold;
use super::{TopicsCreate, amounts, normalize, redact};
use crate::names::{TableName, TablePattern};

/// Returns the entry of `names` that matches `text` in any letter case, or an error that lists them.
pub(crate) fn choice<'a>(text: &str, names: impl Iterator<Item = &'a str> + Clone) -> Result<&'a str, String> {
    if let Some(name) = names.clone().find(|name| name.eq_ignore_ascii_case(text)) {
        return Ok(name);
    }
    Err(none_of(text, &format!("one of {}", alternatives(names.clone())), names))
}

/// Returns the error for an unexpected value. It quotes the value only if that resembles one of `names`.
fn none_of<'a>(text: &str, expected: &str, names: impl Iterator<Item = &'a str> + Clone) -> String {
    let same = names.clone().find(|name| fold(name) == fold(text));
    match same.or_else(|| nearest(&text.to_lowercase(), names)) {
        Some(name) => format!("{text:?} is not {expected}; did you mean {name}?"),
        None => format!("{} is not {expected}", redact::value(text)),
    }
}

/// Parses `true` or `false`.
pub(crate) fn switch(text: &str) -> Result<bool, String> {
    choice(text, ["true", "false"].into_iter()).map(|name| name == "true")
}

/// Parses `off`, an IP address with a port, `localhost:9464`, or `:9464` for all IPv4 interfaces.
pub(crate) fn listen(text: &str) -> Result<Option<SocketAddr>, String> {
    if text.eq_ignore_ascii_case("off") {
        return Ok(None);
    }
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Ok(Some(address));
    }
    let wrong = || {
        let value = redact::value(text);
        format!("{value} is not `off` or an address such as 127.0.0.1:9464, localhost:9464 or :9464")
    };
    let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
    let port: u16 = port.parse().map_err(|_| wrong())?;
    match host.to_ascii_lowercase().as_str() {
        "" => Ok(Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port))),
        "localhost" => Ok(Some(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port))),
        _ => Err(wrong()),
    }
}

/// Checks that valid topic names can begin with `text`.
pub(crate) fn topic_prefix(text: &str) -> Result<(), String> {
    const BYTES_MAX: usize = 200;
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-');
    if !text.chars().all(is_allowed) {
        return Err("the prefix of a topic may contain only letters, digits, '.', '_' and '-'".to_owned());
    }
    if text.starts_with("__") {
        return Err("topics that begin with __ are reserved for Kafka".to_owned());
    }
    if text.len() > BYTES_MAX {
        return Err(format!("the prefix of a topic may have at most {BYTES_MAX} characters"));
    }
    Ok(())
}

/// Parses `broker`, `never`, or a value such as `partitions=6,replication=3`.
pub(crate) fn topics_create(text: &str) -> Result<TopicsCreate, String> {
    const FORM: &str = "broker, never or partitions=6,replication=3";
    match text.to_ascii_lowercase().as_str() {
        "broker" => return Ok(TopicsCreate::Broker),
        "never" => return Ok(TopicsCreate::Never),
        _ => {}
    }
    if !text.contains('=') {
        return Err(none_of(text, FORM, ["broker", "never"].into_iter()));
    }
    let mut partitions = None;
    let mut replication = None;
    for (name, value) in normalize::members(text)? {
        let number = |max: u16| amounts::integer(&value, 1, max.into()).map_err(|wrong| format!("{name}: {wrong}"));
        let is_repeated = match name.as_str() {
            "partitions" => partitions.replace(u16::try_from(number(u16::MAX)?).unwrap_or(u16::MAX)).is_some(),
            "replication" if value == "-1" => replication.replace(-1).is_some(),
            "replication" => {
                replication.replace(i16::try_from(number(i16::MAX.unsigned_abs())?).unwrap_or(i16::MAX)).is_some()
            }
            _ => return Err(none_of(&name, "partitions or replication", ["partitions", "replication"].into_iter())),
        };
        if is_repeated {
            return Err(format!("{name} is specified twice"));
        }
    }
    match (partitions, replication) {
        (Some(partitions), Some(replication)) => Ok(TopicsCreate::Create { partitions, replication }),
        (None, _) => Err("partitions is missing; specify both numbers, as in partitions=6,replication=3".to_owned()),
        (_, None) => Err("replication is missing; specify both numbers, as in partitions=6,replication=3".to_owned()),
    }
}

/// Validates a slot name by the rules of Postgres.
pub(crate) fn slot_name(text: &str) -> Result<(), String> {
    let legal = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_';
    if !(1..=63).contains(&text.len()) || !text.bytes().all(legal) {
        let wrong = redact::first(text, |c| !c.is_ascii() || !legal(c as u8));
        let wrong = wrong.map(|wrong| format!(", but it has {wrong}")).unwrap_or_default();
        return Err(format!(
            "{} is not a valid slot name: it must consist of 1 to 63 lowercase letters, digits and underscores{wrong}",
            redact::value(text)
        ));
    }
    Ok(())
}

/// Validates an unquoted SQL name. Postgres would silently truncate a name that is longer than 63 bytes.
pub(crate) fn sql_name(text: &str) -> Result<(), String> {
    if !(1..=63).contains(&text.len()) || text.contains('\0') {
        return Err(format!("{} is not a valid Postgres name: it must have 1 to 63 bytes", redact::value(text)));
    }
    Ok(())
}

/// Normalizes a table name in SQL syntax. Double quotes are part of that syntax, and other surrounding quotes are
/// removed.
pub(crate) fn table_name(text: &str) -> Result<String, String> {
    let text = if text.starts_with('"') { text } else { normalize::clean(text) };
    if TablePattern::parse(text).map_err(|error| error.to_string())?.exact().is_none() {
        return Ok(text.to_owned());
    }
    match TableName::parse(text) {
        Err(error) => Err(error.to_string()),
        Ok(TableName { schema: None, name }) if name.contains('.') => Err(format!(
            "{text} is a single name that contains a dot; write {name} without quotes, or put the schema in front of it"
        )),
        // The quotes are unnecessary.
        Ok(table) if text.starts_with('"') && !table.to_string().contains('"') => Ok(table.to_string()),
        Ok(_) => Ok(text.to_owned()),
    }
}

/// Normalizes a condition in SQL syntax. Double quotes around a name are part of that syntax. Those around a comparison
/// are removed, because `docker --env-file` keeps them.
pub(crate) fn condition(text: &str) -> Result<String, String> {
    let condition = match normalize::quoted(text) {
        None => text,
        Some(inside) if text.starts_with('\'') || inside.contains(['=', '<', '>', '\'', '(']) => {
            normalize::trim(inside)
        }
        Some(inside) if inside.contains(char::is_whitespace) => {
            return Err("can be a condition in quotes or the name of a column; remove the double quotes from a \
                condition, or put the name in parentheses, as in (\"Is Public\")"
                .to_owned());
        }
        Some(_) => text,
    };
    printable(condition)?;
    Ok(condition.to_owned())
}

/// Validates a URL such as `http://collector:4318`.
pub(crate) fn web_address(text: &str) -> Result<(), String> {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    match rest {
        Some(rest) if !rest.starts_with(['/', ':']) && !rest.is_empty() => printable(text),
        _ => Err(format!("{} is not an HTTP URL; write http://host:port", redact::value(text))),
    }
}

pub(crate) fn printable(text: &str) -> Result<(), String> {
    if text.trim().is_empty() {
        return Err("is empty".to_owned());
    }
    if text.chars().any(char::is_control) {
        return Err(format!("{} contains a control character", redact::value(text)));
    }
    Ok(())
}

/// Validates a header name. An empty name disables the header.
pub(crate) fn header_name(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { printable(text) }
}

/// Normalizes comma-separated directives, each of which is a level or `target=level`.
///
/// The logger would treat any other word as a target, and silence all other targets. Such a word is probably a
/// misspelled level, so it is rejected unless it names one of walpost's modules.
pub(crate) fn log_filter(text: &str) -> Result<String, String> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let mut directives = Vec::new();
    for directive in normalize::list(text)? {
        let (target, level) = match directive.rsplit_once('=') {
            Some((target, level)) if !target.is_empty() => (format!("{target}="), level),
            None if directive.starts_with("walpost") && !directive.contains(char::is_whitespace) => {
                directives.push(directive.to_owned());
                continue;
            }
            _ => (String::new(), directive),
        };
        let level = level.trim().to_ascii_lowercase();
        if !LEVELS.contains(&level.as_str()) {
            let levels = alternatives(LEVELS);
            let expected = format!("a level ({levels}) or a list of directives such as walpost=debug,info");
            return Err(none_of(&level, &expected, LEVELS.into_iter()));
        }
        directives.push(format!("{target}{level}"));
    }
    Ok(directives.join(","))
}

/// Returns whether a Postgres connection string contains a password.
pub(crate) fn holds_password(address: &str) -> bool {
    if let Some((_, rest)) = address.split_once("://") {
        let (before_query, query) = rest.split_once('?').unwrap_or((rest, ""));
        let authority = before_query.split('/').next().unwrap_or_default();
        let user = authority.rsplit_once('@').map(|(user, _)| user).unwrap_or_default();
        let in_user = user.split_once(':').is_some_and(|(_, password)| !password.is_empty());
        return in_user || query.split('&').any(|part| part.starts_with("password="));
    }
    address.split("password").skip(1).any(|rest| rest.trim_start().starts_with('='))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn listen_addresses_are_parsed() {
        assert_eq!(listen("off"), Ok(None));
        assert_eq!(listen(":9464"), Ok(Some(([0, 0, 0, 0], 9464).into())));
        assert_eq!(listen("localhost:1"), Ok(Some(([127, 0, 0, 1], 1).into())));
        assert!(listen("[::1]:9464").is_ok_and(|address| address.is_some_and(|address| address.is_ipv6())));
        assert_eq!(listen("OFF"), Ok(None));
        for wrong in ["", "9464", "example.org:80", "127.0.0.1", ":", ":99999", "0", "no", "*:9464", "http://[::1]:1"] {
            assert!(listen(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn topic_creation_policies_are_parsed() {
        assert_eq!(topics_create("broker"), Ok(TopicsCreate::Broker));
        assert_eq!(topics_create("never"), Ok(TopicsCreate::Never));
        let shape = TopicsCreate::Create { partitions: 6, replication: 3 };
        assert_eq!(topics_create("partitions=6,replication=3"), Ok(shape));
        assert_eq!(topics_create("replication = 3, partitions = 6"), Ok(shape));
        for wrong in [
            "",
            "always",
            "partitions=6",
            "true",
            "partitions=0,replication=1",
            "partitions=6,replication=99999",
            "partitions=6,partitions=6,replication=1",
            "partition=6,replication=3",
            "6,3",
            "partitions=6,3",
        ] {
            assert!(topics_create(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn names_follow_the_rules_of_postgres() {
        assert!(slot_name(&"a".repeat(63)).is_ok() && slot_name("walpost_2").is_ok());
        for wrong in ["", "Walpost", "wal-post", "wal post", "é", &"a".repeat(64)] {
            assert!(slot_name(wrong).unwrap_err().contains("1 to 63 lowercase letters"), "{wrong}");
        }
        assert!(sql_name("Odd Name").is_ok());
        assert!(table_name("app.\"Odd Name\"").is_ok());
        assert!(table_name("Odd Name").unwrap_err().contains("quote any unusual part"));
        assert!(sql_name("").is_err() && sql_name(&"é".repeat(32)).is_err());
    }

    #[test]
    fn a_misspelled_log_level_is_not_treated_as_a_target() {
        for right in ["info", "INFO", "off", "walpost=debug,info", "walpost", "walpost::relay=trace", "a=debug, b=warn"]
        {
            assert!(log_filter(right).is_ok(), "{right}");
        }
        assert_eq!(log_filter("WARN,").as_deref(), Ok("warn"));
        for wrong in ["inof", "warning", "walpost=debug;info", "walpost # all", "hyper", "walpost=inof", "=info"] {
            assert!(log_filter(wrong).is_err(), "{wrong}");
        }
        assert!(log_filter("walpost=debgu").unwrap_err().contains("did you mean debug?"));
    }

    #[test]
    fn a_choice_accepts_any_letter_case_but_no_other_spelling() {
        let read = |text| choice(text, ["park", "dead_letter"].into_iter());
        assert_eq!(read("Dead_Letter"), Ok("dead_letter"));
        for written in ["dead-letter", "dead letter", "deadLetter"] {
            assert!(read(written).unwrap_err().contains("did you mean dead_letter?"), "{written}");
        }
        assert_eq!((switch("TRUE"), switch("false")), (Ok(true), Ok(false)));
        for foreign in ["yes", "on", "1", "t", "no", "off", "0", "disabled"] {
            assert!(switch(foreign).unwrap_err().contains("true or false"), "{foreign}");
        }
        assert!(switch("flase").unwrap_err().contains("did you mean false?"));
    }

    #[test]
    fn a_condition_keeps_the_quotes_of_a_name() {
        for kept in ["\"Public\"", "(\"Is Public\")", "\"A\" = \"B\"", "'a' = kind", "note <> 'it’s'"] {
            assert_eq!(condition(kept).as_deref(), Ok(kept));
        }
        assert_eq!(condition("\"kind = 'a'\"").as_deref(), Ok("kind = 'a'"));
        assert_eq!(condition("'NOT hidden'").as_deref(), Ok("NOT hidden"));
        assert!(condition("\"NOT hidden\"").unwrap_err().contains("parentheses"));
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(text in ".{0,40}") {
            let _ = (listen(&text), topics_create(&text), log_filter(&text), switch(&text));
            let _ = (slot_name(&text), sql_name(&text), table_name(&text), header_name(&text), holds_password(&text));
        }
    }
}
