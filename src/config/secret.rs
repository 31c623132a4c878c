//! Defines secrets, which are never printed, and reads them from files.

use std::fmt;
use std::path::PathBuf;

use super::{normalize, redact};
use crate::files::{SECRET_BYTES_MAX, read_text};

/// A value that is never printed. Its `Debug` and `Display` implementations show `***`.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(value: impl Into<String>) -> Self {
        Secret(value.into())
    }
    /// Returns the value, for the code that passes it to a server.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// A secret that is given either as a value or as a file. The file is read whenever the secret is needed, so that it
/// can be rotated.
#[derive(Clone, Debug)]
pub enum SecretSource {
    Value(Secret),
    File(PathBuf),
}

impl SecretSource {
    /// Returns the current secret, without surrounding quotes or a trailing line break.
    pub fn read(&self) -> Result<Secret, SecretFileError> {
        let path = match self {
            SecretSource::Value(secret) => return Ok(secret.clone()),
            SecretSource::File(path) => path,
        };
        let text = read_text(path, SECRET_BYTES_MAX)
            .map_err(|source| SecretFileError::Unreadable { path: path.clone(), source })?;
        match normalize::secret(&text) {
            Ok("") => Err(SecretFileError::Empty { path: path.clone() }),
            Ok(secret) => Ok(Secret::new(secret)),
            Err(why) => Err(SecretFileError::Unclear { path: path.clone(), why }),
        }
    }
}

/// A secret file is unreadable or invalid. The error never includes the file's contents.
#[derive(Debug, thiserror::Error)]
pub enum SecretFileError {
    #[error("cannot read the secret file {}", redact::path(path))]
    Unreadable { path: PathBuf, source: std::io::Error },
    #[error("the secret file {} is empty", path.display())]
    Empty { path: PathBuf },
    #[error("the secret in the file {} {why}", path.display())]
    Unclear { path: PathBuf, why: &'static str },
}
