//! Writes the two files of `walpost init`. It writes both or neither, and never replaces a file or follows a link.

use std::fs::{self, File};
use std::io::Write as _;

use crate::database::slot_admin::refuse;
use crate::failure::{Failure, FailureKind, Fallible};

pub(super) const SETTINGS_FILE: &str = "walpost.toml";
pub(super) const MIGRATION_FILE: &str = "walpost.sql";

/// Fails if one of the files exists, so that nobody answers the questions in vain.
pub(super) fn require_absent() -> Fallible {
    for name in [SETTINGS_FILE, MIGRATION_FILE] {
        if fs::symlink_metadata(name).is_ok() {
            return refuse(
                format!("./{name} exists, and this command overwrites no file"),
                format!("remove {SETTINGS_FILE} and {MIGRATION_FILE}, or run the command in another directory"),
            );
        }
    }
    Ok(())
}

pub(super) fn write(settings: &str, migration: &[u8]) -> Fallible {
    create(SETTINGS_FILE, settings.as_bytes())?;
    create(MIGRATION_FILE, migration).inspect_err(|_| drop(fs::remove_file(SETTINGS_FILE)))
}

fn create(name: &str, contents: &[u8]) -> Fallible {
    let failure = |error| {
        Failure::caused_by(FailureKind::Configuration, error)
            .context(format!("cannot write ./{name}"))
            .with_remedy("run the command in a directory in which you can create files")
    };
    let mut file = File::create_new(name).map_err(failure)?;
    file.write_all(contents).inspect_err(|_| drop(fs::remove_file(name))).map_err(failure)
}
