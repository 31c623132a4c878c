//! Parses table names as SQL does, and quotes identifiers, literals and shell words. Every name that a user configures
//! reaches a statement through this module.

use std::fmt;

mod pattern;

pub use pattern::TablePattern;

/// The words that Postgres 14 to 19 do not accept as an unquoted table or column name.
const RESERVED: &[&str] = &[
    "all",
    "analyse",
    "analyze",
    "and",
    "any",
    "array",
    "as",
    "asc",
    "asymmetric",
    "authorization",
    "binary",
    "both",
    "case",
    "cast",
    "check",
    "collate",
    "collation",
    "column",
    "concurrently",
    "constraint",
    "create",
    "cross",
    "current_catalog",
    "current_date",
    "current_role",
    "current_schema",
    "current_time",
    "current_timestamp",
    "current_user",
    "default",
    "deferrable",
    "desc",
    "distinct",
    "do",
    "else",
    "end",
    "except",
    "false",
    "fetch",
    "for",
    "foreign",
    "freeze",
    "from",
    "full",
    "grant",
    "group",
    "having",
    "ilike",
    "in",
    "initially",
    "inner",
    "intersect",
    "into",
    "is",
    "isnull",
    "join",
    "lateral",
    "leading",
    "left",
    "like",
    "limit",
    "localtime",
    "localtimestamp",
    "natural",
    "not",
    "notnull",
    "null",
    "offset",
    "on",
    "only",
    "or",
    "order",
    "outer",
    "overlaps",
    "placing",
    "primary",
    "references",
    "returning",
    "right",
    "select",
    "session_user",
    "similar",
    "some",
    "symmetric",
    "system_user",
    "table",
    "tablesample",
    "then",
    "to",
    "trailing",
    "true",
    "union",
    "unique",
    "user",
    "using",
    "variadic",
    "verbose",
    "when",
    "where",
    "window",
    "with",
];

/// Quotes an identifier for SQL, unless it has the same meaning without quotes.
pub fn quote_ident(name: &str) -> String {
    let mut bytes = name.bytes();
    let bare = bytes.next().is_some_and(|first| first.is_ascii_lowercase() || first == b'_')
        && bytes.all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
        && !RESERVED.contains(&name);
    if bare { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

/// Quotes a string literal for SQL. A string with a backslash uses the `E` form, so that its meaning does not depend on
/// `standard_conforming_strings`.
pub fn quote_literal(text: &str) -> String {
    let doubled = text.replace('\'', "''");
    if doubled.contains('\\') { format!("E'{}'", doubled.replace('\\', "\\\\")) } else { format!("'{doubled}'") }
}

/// A table's name with an optional schema, each spelled as in the catalog. `Display` quotes it for SQL.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TableName {
    pub schema: Option<String>,
    pub name: String,
}

/// The reason why a string is not a valid table name.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("it is not a valid table name: {0}; write name or schema.name, and quote any unusual part, as in \"Odd Name\"")]
pub struct TableNameError(&'static str);

impl TableName {
    /// Parses a name as SQL does. Unquoted parts are folded to lower case, and a doubled quote in a quoted part is one
    /// quote.
    pub fn parse(text: &str) -> Result<TableName, TableNameError> {
        let mut parts = Vec::new();
        let mut rest = text.trim();
        loop {
            let (part, after) = match rest.strip_prefix('"') {
                Some(quoted) => quoted_part(quoted).ok_or(TableNameError("a double quote is not closed"))?,
                None => {
                    let (part, after) = rest.split_at(rest.find(['.', '"']).unwrap_or(rest.len()));
                    if part.starts_with(|c: char| c.is_ascii_digit())
                        || !part.chars().all(|c| c == '_' || c == '$' || c.is_alphanumeric())
                    {
                        return Err(TableNameError("a part with this character must be in double quotes"));
                    }
                    (part.to_lowercase(), after)
                }
            };
            if part.is_empty() {
                return Err(TableNameError("a part is empty"));
            }
            if part.len() > 63 {
                return Err(TableNameError("a part is longer than the 63 bytes that Postgres allows"));
            }
            if part.contains('\0') {
                return Err(TableNameError("a name cannot contain a zero byte"));
            }
            parts.push(part);
            match after.strip_prefix('.') {
                Some(next) => rest = next,
                None if after.is_empty() => break,
                None => return Err(TableNameError("a quoted part is followed by something other than a dot")),
            }
        }
        let mut parts = parts.into_iter();
        match (parts.next(), parts.next(), parts.next()) {
            (Some(name), None, None) => Ok(TableName { schema: None, name }),
            (Some(schema), Some(name), None) => Ok(TableName { schema: Some(schema), name }),
            _ => Err(TableNameError("it has more than two parts")),
        }
    }
}

impl TableName {
    pub fn qualified(schema: &str, name: &str) -> TableName {
        TableName { schema: Some(schema.to_owned()), name: name.to_owned() }
    }

    /// Returns whether this name refers to the given table. A name without a schema matches any schema.
    pub fn is(&self, schema: &str, name: &str) -> bool {
        self.name == name && self.schema.as_ref().is_none_or(|own| own == schema)
    }
}

/// Returns the contents of a quoted part, and the text after its closing quote.
fn quoted_part(text: &str) -> Option<(String, &str)> {
    let mut part = String::new();
    let mut rest = text;
    loop {
        let (before, after) = rest.split_once('"')?;
        part.push_str(before);
        match after.strip_prefix('"') {
            Some(more) => {
                part.push('"');
                rest = more;
            }
            None => return Some((part, after)),
        }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(schema) = &self.schema {
            write!(f, "{}.", quote_ident(schema))?;
        }
        f.write_str(&quote_ident(&self.name))
    }
}

/// Quotes text for a command that the user may copy.
pub(crate) fn shell_word(text: &str) -> String {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(text);
    quoted.expect("only a zero byte cannot be quoted").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(schema: Option<&str>, name: &str) -> TableName {
        TableName { schema: schema.map(str::to_owned), name: name.to_owned() }
    }

    #[test]
    fn table_names_are_parsed_as_in_sql() {
        for (text, expected) in [
            ("outbox_messages", name(None, "outbox_messages")),
            ("App.Outbox", name(Some("app"), "outbox")),
            ("\"Odd Name\"", name(None, "Odd Name")),
            ("app.\"a.b\"", name(Some("app"), "a.b")),
            ("\"a\"\"b\".c", name(Some("a\"b"), "c")),
            (" outbox ", name(None, "outbox")),
            ("straße", name(None, "straße")),
        ] {
            assert_eq!(TableName::parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn invalid_table_names_are_refused() {
        let long = "x".repeat(64);
        for text in ["", ".", "a.", ".a", "a.b.c", "\"open", "a b", "a;b", "\"a\"b", "a\"b\"", "\"\"", "1a", &long] {
            assert!(TableName::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn names_are_quoted_only_where_they_must_be() {
        assert_eq!(quote_ident("outbox_messages"), "outbox_messages");
        for (bare, quoted) in
            [("Order", "\"Order\""), ("order", "\"order\""), ("a\"b", "\"a\"\"b\""), ("1a", "\"1a\""), ("ä", "\"ä\"")]
        {
            assert_eq!(quote_ident(bare), quoted);
        }
        assert_eq!(name(Some("My Schema"), "t").to_string(), "\"My Schema\".t");
    }

    #[test]
    fn literals_survive_quotes_and_backslashes() {
        assert_eq!(quote_literal("o'clock"), "'o''clock'");
        assert_eq!(quote_literal("a\\'b"), "E'a\\\\''b'");
    }

    #[test]
    fn a_quoted_name_reads_back_as_it_was() {
        for odd in ["a", "A b", "x\"y", "select", "ünï", "a.b"] {
            let table = name(Some(odd), odd);
            assert_eq!(TableName::parse(&table.to_string()), Ok(table));
        }
    }
}
