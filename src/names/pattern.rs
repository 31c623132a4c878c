//! Parses table names in which an unquoted `*` stands for any text, as in `tenant_*.outbox`.

use super::{TableName, TableNameError, quote_literal, quoted_part};

/// Stands for an unquoted `*`. No name contains this character.
const ANY: &str = "\0";

/// A table's name, or a pattern for the names of tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TablePattern(TableName);

impl TablePattern {
    /// Parses a name or a pattern. As in psql, a part of a pattern may mix quoted and unquoted text: `"Tenant-"*`.
    pub fn parse(text: &str) -> Result<TablePattern, TableNameError> {
        if text.contains(ANY) || !text.split('"').step_by(2).any(|unquoted| unquoted.contains('*')) {
            return TableName::parse(text).map(TablePattern);
        }
        let mut pattern = TableName { schema: None, name: String::new() };
        let mut rest = text.trim().chars();
        while let Some(next) = rest.next() {
            match next {
                '"' => {
                    let (part, after) =
                        quoted_part(rest.as_str()).ok_or(TableNameError("a double quote is not closed"))?;
                    pattern.name += &part;
                    rest = after.chars();
                }
                '*' => pattern.name += ANY,
                '.' if pattern.schema.is_some() => return Err(TableNameError("it has more than two parts")),
                '.' => pattern.schema = Some(std::mem::take(&mut pattern.name)),
                _ if next.is_alphanumeric() || matches!(next, '_' | '$') => pattern.name.extend(next.to_lowercase()),
                _ => return Err(TableNameError("a part with this character must be in double quotes")),
            }
        }
        let has_empty_part = pattern.name.is_empty() || pattern.schema.as_deref() == Some("");
        if has_empty_part { Err(TableNameError("a part is empty")) } else { Ok(TablePattern(pattern)) }
    }

    /// Returns the name, unless it has a wildcard.
    pub fn exact(&self) -> Option<&TableName> {
        Some(&self.0).filter(|it| !it.schema.iter().chain([&it.name]).any(|part| part.contains(ANY)))
    }

    /// Returns the name with each wildcard as a literal `*`.
    pub fn literal(&self) -> TableName {
        let schema = self.0.schema.as_ref().map(|schema| schema.replace(ANY, "*"));
        TableName { schema, name: self.0.name.replace(ANY, "*") }
    }

    /// A pattern without a schema matches any schema.
    pub fn matches(&self, schema: &str, name: &str) -> bool {
        part_matches(&self.0.name, name) && self.0.schema.as_ref().is_none_or(|own| part_matches(own, schema))
    }

    /// Returns a condition on `pg_class c` and `pg_namespace n`. A pattern without a schema uses the search path.
    pub fn sql(&self) -> String {
        let like = |part: &str| {
            quote_literal(&part.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_").replace(ANY, "%"))
        };
        let schema = self.0.schema.as_ref().map(|schema| format!("n.nspname LIKE {}", like(schema)));
        format!(
            "c.relname LIKE {} AND {}",
            like(&self.0.name),
            schema.as_deref().unwrap_or("pg_table_is_visible(c.oid)")
        )
    }
}

fn part_matches(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_once(ANY) else { return pattern == text };
    let (middle, last) = rest.rsplit_once(ANY).unwrap_or(("", rest));
    let inner = text.strip_prefix(first).and_then(|text| text.strip_suffix(last));
    inner.and_then(|text| middle.split(ANY).try_fold(text, |text, piece| Some(text.split_once(piece)?.1))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unquoted_star_is_a_wildcard() {
        for (pattern, schema, name, expected) in [
            ("Tenant_*.outbox", "tenant_a b", "outbox", true),
            ("tenant_*.outbox", "tenants", "outbox", false),
            ("tenant_*.outbox", "tenant_1", "outbox_old", false),
            ("\"T.\"*.*box*s", "T.1", "outbox_events", true),
            ("a*a.t", "a", "t", false),
            ("\"a*\".t", "ab", "t", false),
            ("\"a*\".t*", "a*", "t", true),
        ] {
            assert_eq!(TablePattern::parse(pattern).unwrap().matches(schema, name), expected, "{pattern}");
        }
        for invalid in ["*.", ".*", "a.b.*", "a-*.b", "*.\"b"] {
            assert!(TablePattern::parse(invalid).is_err(), "{invalid}");
        }
        let sql = TablePattern::parse("t_*.\"a'%\"").unwrap().sql();
        assert_eq!(sql, r"c.relname LIKE E'a''\\%' AND n.nspname LIKE E't\\_%'");
    }
}
