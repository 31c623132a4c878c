//! Reads tokens that another program provides, in a file or on its standard output.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use super::{AccessToken, format};
use crate::config::{Secret, redact};
use crate::diagnosis::Diagnosis;
use crate::files::{SECRET_BYTES_MAX, read_limited};
use crate::subprocess::output_limited;

const FORMATS: &str = "provide the token on one line, or a JSON object with the field access_token";
/// The number of characters of a failed command's standard error that are shown.
const MESSAGE_CHARACTERS_MAX: usize = 300;
/// A longer word, or an argument of at least the shorter length, may be a secret.
const WORD_LENGTH_MAX: usize = 24;
const ARGUMENT_LENGTH_MIN: usize = 6;

pub(crate) fn from_file(path: &Path) -> Result<AccessToken, Diagnosis> {
    let read = || {
        // Opening a named pipe would block until another process writes to it.
        let metadata = path.metadata()?;
        if !metadata.is_file() {
            return Err(std::io::Error::other("it is not a regular file"));
        }
        Ok((metadata.modified()?, read_limited(path, SECRET_BYTES_MAX)?))
    };
    let (written_at, bytes) = read().map_err(|error| {
        let remedy = "check the path, the file's permissions, and the program that writes it";
        Diagnosis::new(format!("cannot read {}: {error}", redact::path(path)), remedy)
    })?;
    format::parse(&bytes, written_at).map_err(|why| Diagnosis::new(format!("{} {why}", redact::path(path)), FORMATS))
}

pub(crate) fn from_command(words: &[Secret]) -> Result<AccessToken, Diagnosis> {
    const TRY_IT: &str = "run the command manually as walpost's operating system user";
    let (program, arguments) = words.split_first().expect("the settings require a program");
    let started_at = SystemTime::now();
    let output = output_limited(Command::new(program.expose()).args(arguments.iter().map(Secret::expose)));
    let output = output.map_err(|error| match error.kind() {
        ErrorKind::NotFound => Diagnosis::new("its program was not found", "install it, or give its full path"),
        _ => Diagnosis::new(format!("the command failed: {error}"), TRY_IT),
    })?;
    if !output.status.success() {
        let message = without_secrets(&output.stderr, arguments.iter().map(Secret::expose));
        let colon = if message.is_empty() { "" } else { ": " };
        return Err(Diagnosis::new(format!("the command failed ({}){colon}{message}", output.status), TRY_IT));
    }
    format::parse(&output.stdout, started_at).map_err(|why| Diagnosis::new(format!("its output {why}"), FORMATS))
}

/// Returns the start of a program's error message on one line, and masks words that could be a token or one of its
/// arguments.
pub(super) fn without_secrets<'a>(stderr: &[u8], arguments: impl Iterator<Item = &'a str>) -> String {
    let parts = arguments.flat_map(|argument| argument.split([' ', '=', ':', '\'', '"']).chain([argument]));
    // A short option can be joined to its value, as in `-pSECRET`. The name of a long option is no secret.
    let values = parts.filter_map(|part| match part.strip_prefix('-') {
        Some(option) if option.starts_with('-') => None,
        Some(option) => option.get(1..),
        None => Some(part),
    });
    let parts = Vec::from_iter(values.filter(|value| value.len() >= ARGUMENT_LENGTH_MIN));
    let is_safe = |word: &str| word.len() <= WORD_LENGTH_MAX && !parts.iter().any(|part| word.contains(part));
    let text = String::from_utf8_lossy(stderr);
    let words = Vec::from_iter(text.split_whitespace().map(|word| if is_safe(word) { word } else { "***" }));
    words.join(" ").chars().filter(|character| !character.is_control()).take(MESSAGE_CHARACTERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_command_is_quoted_without_its_arguments_and_without_tokens() {
        let script = r#"echo "Please log in; got $1, $(printf %040d 7)" >&2; echo partial; exit 4"#;
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("get"), script).unwrap();
        let words = ["sh", directory.path().join("get").to_str().unwrap(), "--secret=hunter2"].map(Secret::new);
        let reason = from_command(&words).unwrap_err().reason;
        assert_eq!(reason, "the command failed (exit status: 4): Please log in; got *** ***");
        assert!(!from_command(&[Secret::new("hunter2")]).unwrap_err().to_string().contains("hunter2"));
    }

    #[test]
    fn a_joined_value_and_an_argument_with_short_parts_are_masked() {
        let arguments = ["-phunter2", "--profile", "-v", "me:pw123"].into_iter();
        assert_eq!(without_secrets(b"not me:pw123", arguments.clone()), "not ***");
        assert_eq!(
            without_secrets(b"bad -phunter2 or hunter2 for --profile", arguments),
            "bad *** or *** for --profile"
        );
    }
}
