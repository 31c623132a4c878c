//! Checks the repository's conventions. These tests need no servers.
//!
//! `imports` checks the direction of imports, `sources` the source files, `docs` the commands and paths in the
//! documents, `cases` and `schedule` the names of tests in other files, `chart` and `compose` the deployment files,
//! `monitoring` the alert rules and the dashboard, `benchmark` the places of its tables in the manual,
//! `dependencies` the reason for each crate, and `toolchains` the versions of the examples' languages.

mod benchmark;
mod cases;
mod chart;
mod compose;
mod dependencies;
mod docs;
mod imports;
mod monitoring;
mod schedule;
mod sources;
mod toolchains;
mod workflows;

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// A text file of the repository, with its path relative to the root and its contents.
struct RepositoryFile {
    path: String,
    text: String,
}

impl RepositoryFile {
    fn read(path: &str) -> RepositoryFile {
        let text = fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        RepositoryFile { path: path.to_owned(), text }
    }
}

/// Returns the text files at or below `places`, sorted by path. If `ends` is not empty, the path must have one of these
/// suffixes.
fn files(places: &[&str], ends: &[&str]) -> Vec<RepositoryFile> {
    let mut found = Vec::new();
    for place in places {
        collect(&root().join(place), &mut found);
    }
    let relative =
        |path: PathBuf| path.strip_prefix(root()).expect("inside").to_str().expect("a plain name").to_owned();
    let mut paths: Vec<String> = found.into_iter().map(relative).collect();
    paths.retain(|path| ends.is_empty() || ends.iter().any(|end| path.ends_with(end)));
    paths.sort();
    let text = |path: &String| fs::read_to_string(root().join(path)).ok();
    paths.into_iter().filter_map(|path| text(&path).map(|text| RepositoryFile { path, text })).collect()
}

fn collect(path: &Path, found: &mut Vec<PathBuf>) {
    let name = path.file_name().unwrap_or_default();
    if path.is_file() {
        found.push(path.to_owned());
    } else if path.is_dir() && name != ".git" && name != "target" {
        for entry in fs::read_dir(path).expect("a readable folder").flatten() {
            collect(&entry.path(), found);
        }
    }
}

/// Fails with one line for each violation.
#[track_caller]
fn assert_no_violations(rule: &str, violations: Vec<String>) {
    assert!(violations.is_empty(), "{rule}\n  {}\n", violations.join("\n  "));
}

/// Returns the numbered lines of a Rust source file without comments and string literals.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, String)> {
    text.lines().enumerate().map(|(number, line)| (number + 1, without_texts(line)))
}

/// Returns the code of a source file up to its test module.
fn production_code(file: &RepositoryFile) -> String {
    let lines = code_lines(&file.text).map(|(_, code)| code);
    let lines = lines.take_while(|code| !file.path.contains("tests") && !code.ends_with("mod tests {"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Removes the string literals and the comment from a line. Multi-line literals are not recognized, but they are rare
/// and contain nothing that resembles an import.
fn without_texts(line: &str) -> String {
    let (mut code, mut in_text, mut escaped) = (String::new(), false, false);
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            _ if escaped => escaped = false,
            '\\' if in_text => escaped = true,
            '\'' if !in_text && characters.peek() == Some(&'"') => {}
            '"' => in_text = !in_text,
            '/' if !in_text && characters.peek() == Some(&'/') => break,
            _ if in_text => {}
            _ => code.push(character),
        }
    }
    code
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|character: char| !character.is_alphanumeric() && character != '_').filter(|word| !word.is_empty())
}
