//! Provides a command's standard output and its confirmation prompts.

use std::io::{self, BufRead, Write};

use crate::failure::{Failure, FailureKind, Fallible};

/// The output and input of a command. It ignores a closed pipe, so that a reader that exits cannot interrupt a change.
pub struct Console<'a> {
    pub out: &'a mut (dyn Write + Send),
    /// The user's answers, or `None` if standard input is not a terminal.
    pub answers: Option<&'a mut (dyn BufRead + Send)>,
}

impl Console<'_> {
    /// Runs a preview and its prompt. If the command's result is JSON, they go to standard error, so that standard
    /// output contains only that result.
    pub fn dialog<T>(&mut self, is_json: bool, dialog: impl FnOnce(&mut Console<'_>) -> T) -> T {
        let out: &mut (dyn Write + Send) = if is_json { &mut io::stderr() } else { self.out };
        dialog(&mut Console { out, answers: self.answers.as_mut().map(|answers| answers as _) })
    }

    /// Prompts `Type <word> to <action>: `, and fails on any other answer. The caller skips this if `--yes` is given.
    pub fn confirm(&mut self, word: &str, action: &str) -> Fallible {
        self.ask(&format!("Type {word} to {action}: "), &[word], action)
    }

    /// Prints a prompt, and fails unless the answer is one of `accepted`.
    pub fn ask(&mut self, prompt: &str, accepted: &[&str], action: &str) -> Fallible {
        let Some(answers) = &mut self.answers else {
            let reason = "confirmation is required, but standard input is not a terminal";
            return Err(Failure::new(FailureKind::Usage, reason, format!("pass --yes to {action}")));
        };
        write!(self.out, "{prompt}")?;
        self.out.flush()?;
        let mut answer = String::new();
        answers.read_line(&mut answer)?;
        if !accepted.contains(&answer.trim()) {
            let reason = format!("the answer was not {}, so nothing was changed", accepted.join(" or "));
            return Err(Failure::new(FailureKind::CheckFailed, reason, ""));
        }
        Ok(())
    }
}

impl Write for Console<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).or_else(|error| ignore_broken_pipe(error).map(|()| bytes.len()))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush().or_else(ignore_broken_pipe)
    }
}

/// Prints a warning to standard error.
pub(super) fn warn(text: &str) {
    let _ = writeln!(io::stderr(), "warning: {}", printable(text));
}

/// Escapes the characters that control a terminal or the direction of text, in a form that is also valid in JSON.
pub(super) fn printable(line: &str) -> String {
    let is_control = |it: char| {
        it.is_control() || matches!(it, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    line.chars().map(|it| if is_control(it) { format!("\\u{:04x}", u32::from(it)) } else { it.to_string() }).collect()
}

fn ignore_broken_pipe(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confirm(answer: Option<&str>) -> (Result<(), FailureKind>, String) {
        let mut out = Vec::new();
        let mut answer = answer.map(str::as_bytes);
        let mut console = Console { out: &mut out, answers: answer.as_mut().map(|answer| answer as _) };
        (console.confirm("orders", "drop it").map_err(|error| error.kind()), String::from_utf8(out).unwrap())
    }

    #[test]
    fn only_the_expected_answer_confirms() {
        assert_eq!(confirm(Some(" orders\n")), (Ok(()), "Type orders to drop it: ".to_owned()));
        assert_eq!(confirm(Some("yes\n")).0, Err(FailureKind::CheckFailed));
        assert_eq!(confirm(Some("")).0, Err(FailureKind::CheckFailed));
        assert_eq!(confirm(None), (Err(FailureKind::Usage), String::new()));
    }

    #[test]
    fn a_closed_pipe_is_ignored_and_a_full_output_is_not() {
        let (_, mut closed) = io::pipe().unwrap();
        assert!(writeln!(Console { out: &mut closed, answers: None }, "line").is_ok());
        assert!(writeln!(Console { out: &mut [0_u8; 2].as_mut_slice(), answers: None }, "line").is_err());
    }
}
