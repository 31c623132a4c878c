//! Parses `route.topic`, in which `{name}` stands for a column's value. `{{` and `}}` stand for literal braces, which
//! are rejected like any other character that a topic name cannot contain.

use std::fmt;

use super::topic;

/// A parsed topic template. Its columns are checked later, when a relation is bound.
#[derive(Clone, Debug)]
pub(crate) struct Template {
    text: String,
    parts: Vec<TemplatePart>,
}

/// A literal or a placeholder in a topic template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TemplatePart {
    Literal(String),
    /// The name of a field or a column.
    Column(String),
}

/// A syntax error in the topic template. `position` counts characters from 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the topic template {template:?} is invalid at character {position}: {problem}. Fix route.topic (--topic, \
     WALPOST_TOPIC)"
)]
pub struct TemplateError {
    pub template: String,
    pub position: usize,
    pub problem: TemplateProblem,
}

/// What is wrong at the position of a [`TemplateError`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateProblem {
    #[error("it is empty")]
    Empty,
    #[error("this brace is never closed")]
    Unclosed,
    #[error("this closing brace has no opening brace")]
    Unopened,
    #[error("a column name cannot contain a brace")]
    Nested,
    #[error("no column is named between the braces")]
    NoName,
    #[error("{0:?} is not allowed in a topic name")]
    IllegalCharacter(char),
    #[error("{0}")]
    IllegalName(#[source] topic::BadTopicName),
}

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Template, TemplateError> {
        let wrong = |position, problem| TemplateError { template: text.to_owned(), position, problem };
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut chars = text.chars().zip(1..).peekable();
        while let Some((char, position)) = chars.next() {
            match char {
                // A doubled brace is a literal brace, which a topic name cannot contain.
                '{' | '}' if chars.next_if(|(next, _)| *next == char).is_some() => {
                    return Err(wrong(position, TemplateProblem::IllegalCharacter(char)));
                }
                '}' => return Err(wrong(position, TemplateProblem::Unopened)),
                '{' => {
                    if !literal.is_empty() {
                        parts.push(TemplatePart::Literal(std::mem::take(&mut literal)));
                    }
                    let mut name = String::new();
                    loop {
                        match chars.next() {
                            None => return Err(wrong(position, TemplateProblem::Unclosed)),
                            Some(('}', _)) => break,
                            Some(('{', inner)) => return Err(wrong(inner, TemplateProblem::Nested)),
                            Some((char, _)) => name.push(char),
                        }
                    }
                    if name.is_empty() {
                        return Err(wrong(position, TemplateProblem::NoName));
                    }
                    parts.push(TemplatePart::Column(name));
                }
                char if char.is_ascii() && topic::first_bad_byte(&[char as u8]).is_none() => literal.push(char),
                char => return Err(wrong(position, TemplateProblem::IllegalCharacter(char))),
            }
        }
        if !literal.is_empty() {
            parts.push(TemplatePart::Literal(literal));
        }
        match parts.as_slice() {
            [] => return Err(wrong(1, TemplateProblem::Empty)),
            // A constant topic can be validated right away.
            [TemplatePart::Literal(name)] => {
                topic::check(name.as_bytes()).map_err(|why| wrong(1, TemplateProblem::IllegalName(why)))?;
            }
            [TemplatePart::Literal(beginning), ..] if beginning.starts_with("__") => {
                return Err(wrong(1, TemplateProblem::IllegalName(topic::BadTopicName::Internal)));
            }
            _ => {}
        }
        Ok(Template { text: text.to_owned(), parts })
    }

    pub(crate) fn parts(&self) -> &[TemplatePart] {
        &self.parts
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
