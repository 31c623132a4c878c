//! Provides a command's standard output and its confirmation prompts.

use std::io::{self, BufRead, Write};
use std::path::Path;

use crate::failure::{Failure, FailureKind, Fallible};
use crate::names::shell_word;
use crate::printable::{self, Printable};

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
        let out: &mut (dyn Write + Send) = if is_json { &mut Printable(io::stderr()) } else { self.out };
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
    let _ = writeln!(io::stderr(), "warning: {}", printable::line(text));
}

/// A writer that edits each line. A flush ends a line early, as after a prompt.
pub(super) struct LineEditor<W, F> {
    out: W,
    edit: F,
    line: Vec<u8>,
}

impl<W: Write, F: Fn(&str) -> String> LineEditor<W, F> {
    pub(super) fn new(out: W, edit: F) -> Self {
        LineEditor { out, edit, line: Vec::new() }
    }

    fn end_line(&mut self) -> io::Result<()> {
        let line = std::mem::take(&mut self.line);
        self.out.write_all((self.edit)(&String::from_utf8_lossy(&line)).as_bytes())
    }
}

impl<W: Write, F: Fn(&str) -> String> Write for LineEditor<W, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                self.end_line()?;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.end_line()?;
        self.out.flush()
    }
}

/// Adds `-c FILE` to each walpost command that `text` quotes in backticks, because walpost reads no file by itself.
pub(super) fn with_config_flag(text: &str, file: &Path) -> String {
    const START: &str = "`walpost ";
    let flag = format!(" -c {}", shell_word(&file.to_string_lossy()));
    let mut parts = text.split(START);
    let mut edited = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        edited += START;
        match part.split_once('`') {
            Some((command, rest)) => edited += &format!("{command}{flag}`{rest}"),
            None => edited += part,
        }
    }
    edited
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
    fn a_quoted_command_gets_the_flag_even_if_it_is_written_in_parts() {
        let mut out = Vec::new();
        let mut editor = LineEditor::new(&mut out, |line| with_config_flag(line, Path::new("my shop.toml")));
        for part in ["run `walpost ", "setup`, `ls` and `walpost run --dev`\nwalpost ", "asks: "] {
            editor.write_all(part.as_bytes()).unwrap();
        }
        editor.flush().unwrap();
        let expected = "run `walpost setup -c 'my shop.toml'`, `ls` and `walpost run --dev -c 'my shop.toml'`\n\
                        walpost asks: ";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn a_closed_pipe_is_ignored_and_a_full_output_is_not() {
        let (_, mut closed) = io::pipe().unwrap();
        assert!(writeln!(Console { out: &mut closed, answers: None }, "line").is_ok());
        assert!(writeln!(Console { out: &mut [0_u8; 2].as_mut_slice(), answers: None }, "line").is_err());
    }
}
