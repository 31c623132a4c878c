//! Parses column expressions, which appear in `columns.*` and in the braces of the topic template. An expression
//! selects a column, a JSON field within it or the whole row, and may apply filters. [`super::reader`] evaluates it.
//!
//! ```text
//! aggregate_id    payload->>'orderId'    payload.data.orderNo    "Content"->'Value'    resource_class|last|snake    *
//! payload#>>'{}'
//! ```

use std::fmt;

/// A parsed column expression, which consists of a source and the filters that are applied to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expression {
    pub source: ValueSource,
    pub filters: Vec<Filter>,
}

/// The part of a row that an expression selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ValueSource {
    /// The whole row as a JSON object, written `*`.
    Row,
    Column {
        name: String,
        path: Vec<PathStep>,
        /// Whether the path ends with `->`, so that a string keeps its quotes.
        as_json: bool,
    },
}

/// One step of a JSON path, like the operand of the Postgres operator `->`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PathStep {
    Member(String),
    /// An array element, counted from 0.
    Element(usize),
    /// A field whose normalized name is one of these. Settings cannot express this.
    Like(&'static [&'static str]),
}

/// A transformation of the selected value. All but the first follow a `|` in an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filter {
    /// Postgres's `#>>'{}'`, which returns a JSON string without its quotes, and any other JSON unchanged.
    Unquote,
    Last,
    Lower,
    Snake,
    Kebab,
    Base64,
}

impl Filter {
    const ALL: [(&'static str, Filter); 5] = [
        ("last", Filter::Last),
        ("lower", Filter::Lower),
        ("snake", Filter::Snake),
        ("kebab", Filter::Kebab),
        ("base64", Filter::Base64),
    ];

    fn parse(name: &str) -> Result<Filter, ExpressionError> {
        let known = Filter::ALL.into_iter().find(|(known, _)| *known == name.trim());
        known.map(|(_, filter)| filter).ok_or_else(|| ExpressionError::UnknownFilter(name.trim().to_owned()))
    }
}

/// The reasons why a column expression is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    #[error("there is no filter {0:?}; the filters are last, lower, snake, kebab and base64")]
    UnknownFilter(String),
    #[error("no column is named before the path or the filter")]
    NoColumn,
    #[error("the path ends with an arrow or a dot; add a field name after it, as in payload->>'order_id'")]
    NoMember,
    #[error("a quote is not closed")]
    Unclosed,
    #[error("array indexes start at 0, and negative indexes are not supported")]
    FromTheEnd,
    #[error("->> returns a string, which has no fields; only the last arrow may be ->>")]
    MemberOfText,
    #[error(
        "the only supported path operator is a final #>>'{{}}'; select a field with arrows, as in payload->'a'->>'b'"
    )]
    PathOperator,
}

impl Expression {
    pub(crate) fn parse(text: &str) -> Result<Expression, ExpressionError> {
        let (source, filters) = split_filters(text);
        let mut filters = filters.map_or(Ok(Vec::new()), |filters| filters.split('|').map(Filter::parse).collect())?;
        let source = source.trim();
        let source = if source == "*" {
            ValueSource::Row
        } else if let Some(document) = before_empty_path(source) {
            filters.insert(0, Filter::Unquote);
            column(document)?
        } else {
            column(source)?
        };
        Ok(Expression { source, filters })
    }
}

/// Returns the text before a final `#>>'{}'`.
fn before_empty_path(text: &str) -> Option<&str> {
    Some(text.strip_suffix("'{}'")?.trim_end().strip_suffix("#>>")?.trim_end())
}

/// Splits an expression at the first `|` outside of quotes.
fn split_filters(text: &str) -> (&str, Option<&str>) {
    let mut quote = None;
    for (at, char) in text.char_indices() {
        match (char, quote) {
            ('|', None) => return (&text[..at], text.get(at + 1..)),
            ('\'' | '"', None) => quote = Some(char),
            (char, Some(open)) if char == open => quote = None,
            _ => {}
        }
    }
    (text, None)
}

fn column(text: &str) -> Result<ValueSource, ExpressionError> {
    let (name, mut rest) = word(text)?;
    if name.is_empty() {
        return Err(ExpressionError::NoColumn);
    }
    let is_quoted_column = text.starts_with(['\'', '"']);
    let has_path_operator = if is_quoted_column { rest.starts_with("#>") } else { name.contains("#>") };
    if has_path_operator {
        return Err(ExpressionError::PathOperator);
    }
    let mut path = Vec::new();
    let mut as_json = false;
    let mut is_text = false;
    while !rest.is_empty() {
        if is_text {
            return Err(ExpressionError::MemberOfText);
        }
        let step = if let Some(step) = rest.strip_prefix("->>") {
            (as_json, is_text) = (false, true);
            step
        } else if let Some(step) = rest.strip_prefix("->") {
            as_json = true;
            step
        } else {
            as_json = false;
            rest.strip_prefix('.').ok_or(ExpressionError::NoMember)?
        };
        let step = step.trim_start();
        let is_quoted = step.starts_with(['\'', '"']);
        let (member, behind) = word(step)?;
        if member.is_empty() && !is_quoted {
            return Err(ExpressionError::NoMember);
        }
        path.push(match member.parse::<i64>() {
            Ok(number) if !is_quoted => {
                PathStep::Element(usize::try_from(number).map_err(|_| ExpressionError::FromTheEnd)?)
            }
            _ => PathStep::Member(member),
        });
        rest = behind;
    }
    Ok(ValueSource::Column { name, path, as_json })
}

/// Parses a name that is quoted or that ends at the next arrow or dot, and returns it with the remaining text.
fn word(text: &str) -> Result<(String, &str), ExpressionError> {
    let Some(quote) = text.chars().next().filter(|char| matches!(char, '\'' | '"')) else {
        let end = text.find("->").into_iter().chain(text.find('.')).min().unwrap_or(text.len());
        return Ok((text[..end].trim().to_owned(), &text[end..]));
    };
    let mut name = String::new();
    let mut chars = text.char_indices().skip(1).peekable();
    while let Some((at, char)) = chars.next() {
        if char != quote {
            name.push(char);
        } else if chars.next_if(|(_, next)| *next == quote).is_some() {
            name.push(quote);
        } else {
            return Ok((name, text[at + 1..].trim_start()));
        }
    }
    Err(ExpressionError::Unclosed)
}

/// Displays a JSON path in SQL syntax, starting with the first arrow. The flag selects `->` for the last step.
pub(super) struct PathSql<'a>(pub &'a [PathStep], pub bool);

impl fmt::Display for PathSql<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PathSql(path, as_json) = self;
        for (index, step) in path.iter().enumerate() {
            f.write_str(if index + 1 == path.len() && !as_json { "->>" } else { "->" })?;
            match step {
                PathStep::Member(name) => write!(f, "'{}'", name.replace('\'', "''"))?,
                PathStep::Element(number) => write!(f, "{number}")?,
                PathStep::Like(names) => write!(f, "'{}'", names.join("|"))?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(text: &str) -> (String, String, Vec<Filter>) {
        match Expression::parse(text).unwrap() {
            Expression { source: ValueSource::Column { name, path, as_json }, filters } => {
                (name, PathSql(&path, as_json).to_string(), filters)
            }
            Expression { source: ValueSource::Row, filters } => ("*".to_owned(), String::new(), filters),
        }
    }

    #[test]
    fn a_path_accepts_postgres_arrows_or_dots() {
        for (text, column, arrows) in [
            ("aggregate_id", "aggregate_id", ""),
            ("payload->>'orderId'", "payload", "->>'orderId'"),
            ("payload ->> 'orderId'", "payload", "->>'orderId'"),
            ("payload->>orderId", "payload", "->>'orderId'"),
            ("payload.data.orderNo", "payload", "->'data'->>'orderNo'"),
            ("payload->'data'->>'order.no'", "payload", "->'data'->>'order.no'"),
            ("\"Content\"->'Value'", "Content", "->'Value'"),
            ("\"odd.name\".it's", "odd.name", "->>'it''s'"),
            ("payload->'it''s'->0->>'id'", "payload", "->'it''s'->0->>'id'"),
            ("payload->>'0'", "payload", "->>'0'"),
            ("*", "*", ""),
        ] {
            assert_eq!(path(text), (column.to_owned(), arrows.to_owned(), vec![]), "{text}");
        }
    }

    #[test]
    fn filters_are_parsed_in_order() {
        assert_eq!(path("kind|last|snake").2, [Filter::Last, Filter::Snake]);
        assert_eq!(path("payload->>'a|b' | base64"), ("payload".into(), "->>'a|b'".into(), vec![Filter::Base64]));
    }

    #[test]
    fn invalid_expressions_are_refused() {
        for (text, error) in [
            ("", ExpressionError::NoColumn),
            ("->>'a'", ExpressionError::NoColumn),
            ("a->", ExpressionError::NoMember),
            ("a.", ExpressionError::NoMember),
            ("a->>'b", ExpressionError::Unclosed),
            ("a->>'b'->>'c'", ExpressionError::MemberOfText),
            ("a#>>'{b}'", ExpressionError::PathOperator),
            ("\"A\" #> '{}'", ExpressionError::PathOperator),
            ("#>>'{}'", ExpressionError::NoColumn),
            ("a->>-1", ExpressionError::FromTheEnd),
            ("a|upper", ExpressionError::UnknownFilter("upper".into())),
            ("a|", ExpressionError::UnknownFilter("".into())),
        ] {
            assert_eq!(Expression::parse(text), Err(error), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_is_parsed_or_refused(text in "[a-b0.>'\" |*-]{0,12}|\\PC{0,9}") {
            let _ = Expression::parse(&text);
        }
    }
}
