//! Asks the questions of `walpost init`. Without a terminal, it collects them, so that one error can list them all.

use std::fmt::Write as _;

use crate::commands::Console;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::names::shell_word;
use crate::printable;

/// The answer that stands for an empty value.
pub(super) const NOTHING: &str = "\"\"";

/// Something that only the user knows.
#[derive(Clone)]
pub(super) struct Question {
    /// The key of a setting, or a flag with its dashes.
    pub subject: &'static str,
    text: String,
    /// The answer that the Enter key gives.
    suggestion: Option<String>,
}

impl Question {
    pub(super) fn setting(key: &'static str, text: impl Into<String>) -> Question {
        Question { subject: key, text: text.into(), suggestion: None }
    }

    pub(super) fn flag(flag: &'static str, text: impl Into<String>) -> Question {
        Question::setting(flag, text)
    }

    pub(super) fn suggesting(self, answer: impl Into<String>) -> Question {
        Question { suggestion: Some(answer.into()), ..self }
    }

    /// Returns the option that answers the question.
    fn option(&self) -> String {
        let value = self.suggestion.as_deref().map_or_else(|| "VALUE".to_owned(), shell_word);
        if self.subject.starts_with('-') {
            format!("{} {value}", self.subject)
        } else {
            format!("--set {}={value}", self.subject)
        }
    }
}

/// The dialog with the user.
pub(super) struct Interview<'a, 'c> {
    pub console: &'a mut Console<'c>,
    /// The questions that could not be asked.
    open: Vec<Question>,
}

impl<'a, 'c> Interview<'a, 'c> {
    pub(super) fn new(console: &'a mut Console<'c>) -> Self {
        Interview { console, open: Vec::new() }
    }

    /// Returns the answer, or `None` if there is no terminal.
    pub(super) fn ask(&mut self, question: Question) -> Fallible<Option<String>> {
        self.ask_for(question, |answer| Ok(answer.to_owned()))
    }

    /// Repeats the question until `accept` takes the answer.
    pub(super) fn ask_for<T>(
        &mut self,
        question: Question,
        mut accept: impl FnMut(&str) -> Result<T, String>,
    ) -> Fallible<Option<T>> {
        let Console { out, answers: Some(answers) } = &mut *self.console else {
            if self.open.iter().all(|open| open.subject != question.subject) {
                self.open.push(question);
            }
            return Ok(None);
        };
        writeln!(out, "? {}", printable::line(&question.text))?;
        let default = question.suggestion.as_ref().map_or(String::new(), |answer| format!(" [{answer}]"));
        loop {
            write!(out, "  {}{default}: ", question.subject.trim_start_matches('-'))?;
            out.flush()?;
            let mut line = String::new();
            if answers.read_line(&mut line)? == 0 {
                let reason = "the question was not answered, so no file was written";
                return Err(Failure::new(FailureKind::CheckFailed, reason, ""));
            }
            let answer = match (line.trim(), &question.suggestion) {
                ("", Some(suggestion)) => suggestion,
                ("", None) => continue,
                (NOTHING, _) => "",
                (answer, _) => answer,
            };
            match accept(answer) {
                Ok(accepted) => return Ok(Some(accepted)),
                Err(problem) => writeln!(out, "  {problem}")?,
            }
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.open.is_empty()
    }

    /// Fails if a question could not be asked.
    pub(super) fn require_answers(&self) -> Fallible {
        if self.is_complete() { Ok(()) } else { Err(self.unanswered()) }
    }

    /// Returns the error that lists the open questions.
    pub(super) fn unanswered(&self) -> Failure {
        let mut remedy = "answer each with its option, and run this command again:".to_owned();
        for question in &self.open {
            let _ = write!(remedy, "\n- {}\n    {}", printable::line(&question.text), question.option());
        }
        Failure::new(FailureKind::Usage, "questions are open, and standard input is not a terminal", remedy)
    }
}
