//! Checks that the commands in the documentation exist: make targets, scripts and `walpost` command lines, which the
//! binary itself parses. The end-to-end tests run the documentation's SQL on a real server.

use std::collections::BTreeSet;

use crate::{RepositoryFile, assert_no_violations, files, root};

/// The programs that a shell block may run in addition to walpost, make and the repository's scripts.
const KNOWN: &[&str] = &[
    "alembic",
    "apt-get",
    "cargo",
    "cd",
    "composer",
    "cp",
    "createdb",
    "curl",
    "docker",
    "echo",
    "eval",
    "export",
    "git",
    "go",
    "helm",
    "install",
    "java",
    "journalctl",
    "jq",
    "kafka-acls.sh",
    "kafka-console-consumer.sh",
    "kafka-topics.sh",
    "kcat",
    "kubectl",
    "ls",
    "mkdir",
    "mv",
    "mvn",
    "node",
    "npm",
    "npx",
    "php",
    "phpunit",
    "pip",
    "psql",
    "python3",
    "rails",
    "rm",
    "rustup",
    "source",
    "sudo",
    "supervisorctl",
    "systemctl",
    "tail",
    "tar",
    "unset",
    "watch",
];

#[test]
fn commands_in_the_documents_exist() {
    let targets = make_targets();
    let mut violations = Vec::new();
    for file in documents() {
        for (number, line) in shell_lines(&file.text) {
            for command in commands(&line) {
                if let Err(problem) = check(&command, &targets) {
                    violations.push(format!("{}:{number}: {problem}: {line}", file.path));
                }
            }
        }
    }
    assert_no_violations("a command in a document can be typed as it stands:", violations);
}

fn documents() -> Vec<RepositoryFile> {
    files(&["README.md", "CONTRIBUTING.md", "docs", "deploy", "examples"], &[".md"])
}

fn make_targets() -> BTreeSet<String> {
    let makefile = RepositoryFile::read("Makefile").text;
    let target = |line: &str| {
        let (name, _) = line.split_once(':')?;
        let plain = name.chars().all(|character| character.is_ascii_lowercase() || character == '-');
        (plain && !name.is_empty()).then(|| name.to_owned())
    };
    makefile.lines().filter_map(target).collect()
}

fn check(command: &[String], targets: &BTreeSet<String>) -> Result<(), String> {
    let Some((program, arguments)) = command.split_first() else {
        return Ok(());
    };
    match program.rsplit('/').next().unwrap_or_default() {
        "walpost" => parses(arguments),
        "make" => {
            let goals = arguments.iter().filter(|argument| !argument.starts_with('-') && !argument.contains('='));
            let unknown: Vec<&String> = goals.filter(|goal| !targets.contains(*goal)).collect();
            if unknown.is_empty() { Ok(()) } else { Err(format!("no such target: {unknown:?}")) }
        }
        _ if ["scripts/", "examples/", "./", ".ci/"].iter().any(|start| program.starts_with(start)) => {
            if root().join(program).is_file() { Ok(()) } else { Err("no such file".into()) }
        }
        name if KNOWN.contains(&name) => Ok(()),
        name => Err(format!("{name} is not on the list of known programs")),
    }
}

/// Checks a command line with clap, which is stricter than the program, so documents must spell flags exactly. Clap
/// parses from left to right, and rejects an unknown argument before it reaches `--help`.
fn parses(arguments: &[String]) -> Result<(), String> {
    let line = ["walpost"].into_iter().chain(arguments.iter().map(String::as_str)).chain(["--help"]);
    match walpost::commands::cli::ParsedArguments::command().try_get_matches_from(line) {
        Err(error) if error.exit_code() != 0 => Err(error.to_string().lines().next().unwrap_or_default().to_owned()),
        _ => Ok(()),
    }
}

/// Returns the lines of the `sh` code blocks, with continuation lines joined.
fn shell_lines(text: &str) -> Vec<(usize, String)> {
    let (mut lines, mut in_block, mut here) = (Vec::new(), false, None::<String>);
    let mut joined: Option<(usize, String)> = None;
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.starts_with("```") {
            in_block = line == "```sh";
            continue;
        }
        if !in_block {
            continue;
        }
        // The body of a here-document is data, not commands.
        if let Some(end) = &here {
            if line == end {
                here = None;
            }
            continue;
        }
        if let Some((_, word)) = line.split_once("<<") {
            here = Some(word.split_whitespace().next().unwrap_or_default().trim_matches(['-', '\'', '"']).to_owned());
        }
        let (start, before) = joined.take().unwrap_or((number + 1, String::new()));
        let whole = before + line;
        match whole.strip_suffix('\\') {
            Some(continued) => joined = Some((start, continued.to_owned())),
            None => lines.push((start, whole)),
        }
    }
    lines
}

/// Splits a line into commands at pipes and other operators, and removes variable assignments, redirections and
/// comments.
fn commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = vec![Vec::new()];
    let mut skip_next = false;
    for word in shell_words(line) {
        let command: &mut Vec<String> = commands.last_mut().expect("there is one");
        let is_assignment = word.split_once('=').is_some_and(|(name, _)| {
            !name.is_empty()
                && name.chars().all(|character| character.is_ascii_uppercase() || "_0123456789".contains(character))
        });
        match word.as_str() {
            _ if skip_next => skip_next = false,
            "|" | "&&" | "||" | ";" | "&" => commands.push(Vec::new()),
            ">" | ">>" | "<" | "2>" | "<<" => skip_next = true,
            _ if word.starts_with("<<") || word.starts_with("2>") => {}
            "sudo" | "exec" | "$" => {}
            _ if is_assignment && command.is_empty() => {}
            _ => command.push(word),
        }
    }
    commands.retain(|command| !command.is_empty());
    commands
}

fn shell_words(line: &str) -> Vec<String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None::<char>);
    for character in line.chars() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (Some(_), _) => word.get_or_insert_default().push(character),
            (None, '\'' | '"') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, ' ' | '\t') => words.extend(word.take()),
            (None, ';') => {
                words.extend(word.take());
                words.push(";".into());
            }
            (None, _) => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    words
}

/// The decisions are listed in `docs/architecture.md` instead.
#[test]
fn the_indexes_list_every_page_once() {
    let manual = RepositoryFile::read("docs/README.md").text;
    let development = RepositoryFile::read("docs/development/README.md").text;
    let rows_with = |page: &str| {
        let from_development = page.strip_prefix("development/").map_or(format!("../{page}"), str::to_owned);
        manual.matches(&format!("]({page}) |")).count()
            + development.matches(&format!("]({from_development}) |")).count()
    };
    let pages = files(&["docs"], &[".md"]).into_iter();
    let pages = pages.filter_map(|page| Some(page.path.strip_prefix("docs/")?.to_owned()));
    let wrong =
        pages.filter(|page| !page.ends_with("README.md") && !page.starts_with("decisions/") && rows_with(page) != 1);
    assert_no_violations("docs/README.md or docs/development/README.md has one row for each page:", wrong.collect());
}

#[test]
fn the_documents_name_files_that_exist() {
    let mut violations = Vec::new();
    for file in documents() {
        let is_path = |span: &&str| {
            ["src/", "tests/", "sql/"].iter().any(|top| span.starts_with(top)) && !span.contains([' ', ':'])
        };
        let missing = file.text.split('`').filter(is_path).filter(|path| !root().join(path).exists());
        violations.extend(missing.map(|path| format!("{}: {path}", file.path)));
    }
    assert_no_violations("a path in a document exists:", violations);
}

/// The documented GRANT statements must match those of `setup --grants`.
#[test]
fn the_documented_grants_are_those_of_setup() {
    let (document, statements) =
        (RepositoryFile::read("docs/privileges.md").text, RepositoryFile::read("sql/003_grants.sql").text);
    let grants = statements.lines().filter(|line| line.starts_with("GRANT"));
    let missing = grants.filter_map(|line| line.split(" -- ").next()).filter(|line| !document.contains(line));
    assert_no_violations("docs/privileges.md has each grant:", missing.map(str::to_owned).collect());
}

#[test]
fn the_check_detects_known_violations() {
    let text = "```sh\n# a comment\nA=1 walpost run \\\n  --setup | tail -n 1; make test # and so on\n\
                cat <<'EOF'\nmake nothing\nEOF\n```\n";
    let lines = shell_lines(text);
    assert_eq!(lines.len(), 3);
    assert_eq!(
        commands(&lines[1].1),
        [vec!["walpost", "run", "--setup"], vec!["tail", "-n", "1"], vec!["make", "test"]]
    );
    assert_eq!(shell_words("a 'b c' \"d\"e # f"), ["a", "b c", "de"]);
    let targets = make_targets();
    let checked = |words: &[&str]| check(&words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>(), &targets);
    assert_eq!(checked(&["make", "test"]), Ok(()));
    assert!(checked(&["make", "tests"]).is_err());
    assert_eq!(checked(&["walpost", "run", "--setup"]), Ok(()));
    assert!(checked(&["walpost", "run", "--set-up"]).is_err());
    assert!(checked(&["walpost", "runs"]).is_err());
    assert!(checked(&["scripts/stacks"]).is_err());
}
