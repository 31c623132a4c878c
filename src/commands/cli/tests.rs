//! Tests the command line as a user types it.

use std::path::PathBuf;

use super::*;
use crate::config::settings::SETTINGS;

fn parse(line: &str) -> Result<ParsedArguments, clap::Error> {
    ParsedArguments::try_parse_from(std::iter::once("walpost").chain(line.split_ascii_whitespace()))
}

fn help_of(line: &str) -> String {
    let error = parse(line).unwrap_err();
    assert_eq!(error.exit_code(), 0, "{error}");
    error.to_string()
}

#[test]
fn clap_finds_the_command_line_consistent() {
    ParsedArguments::command().debug_assert();
    ParsedArguments::parser().debug_assert();
}

#[test]
fn setting_flags_are_accepted_before_or_after_the_command() {
    for line in ["--slot a --config f run", "run --slot a --config f", "--slot a run -c f"] {
        let cli = parse(line).unwrap();
        assert_eq!(cli.settings.values.get("postgres.slot").map(Secret::expose), Some("a"), "{line}");
        assert_eq!(cli.settings.config, Some(PathBuf::from("f")), "{line}");
    }
    assert_eq!(
        parse("config --slot a check").unwrap().settings.values.get("postgres.slot").map(Secret::expose),
        Some("a")
    );
    assert_eq!(
        parse("--slot a run --slot b").unwrap().settings.values.get("postgres.slot").map(Secret::expose),
        Some("b")
    );
}

#[test]
fn properties_before_and_after_the_command_add_up() {
    let cli = parse("-X linger.ms=1 config --kafka batch.size=2 show -X sasl.password=a=b").unwrap();
    let given: Vec<_> = cli.settings.kafka.iter().map(|flag| (flag.name.as_str(), flag.value.expose())).collect();
    assert_eq!(given, [("linger.ms", "1"), ("batch.size", "2"), ("sasl.password", "a=b")]);
    assert!(parse("run -X linger.ms").is_err());
}

#[test]
fn another_spelling_of_a_flag_is_an_error_that_names_the_right_one() {
    for (line, advice) in [
        ("--Slot a", "'--slot'"),
        ("--replication-slot a", "'--slot'"),
        ("--database_url=a", "'--database-url'"),
        ("--bootstrap-server h:1", "'--brokers'"),
        ("--kafka_brokers=h:1", "'--brokers'"),
        ("–slot a", "typographic dash"),
        ("-slot a", "'-s'"),
        ("--kafka.batch.size=7", "'--kafka batch.size=VALUE'"),
        ("-X client.id=a,security.protocol=ssl", "repeat the flag"),
        ("-X linger.ms:5", "name=value"),
        ("-X linger.ms 5", "unexpected argument"),
    ] {
        let error = parse(&format!("config show {line}")).unwrap_err();
        assert!(error.exit_code() == 2 && error.to_string().contains(advice), "{line}: {error}");
    }
    let error = load(&parse("config show -X linger_ms=5").unwrap(), &Environment::default()).unwrap_err();
    assert!(error.to_string().contains("did you mean linger.ms?"), "{error}");
    assert!(parse("run -X sasl.oauthbearer.extensions=logicalCluster=a,identityPoolId=b").is_ok());
}

#[test]
fn the_table_and_the_command_line_have_the_same_flags() {
    let command = ParsedArguments::command();
    let mut flags: Vec<String> = command.get_arguments().filter_map(|arg| arg.get_long()).map(str::to_owned).collect();
    flags.retain(|flag| flag != "kafka" && flag != "config");
    let mut table: Vec<String> = SETTINGS.iter().filter_map(|setting| setting.flag).map(str::to_owned).collect();
    flags.sort();
    table.sort();
    assert_eq!(flags, table);
}

#[test]
fn every_flag_of_a_setting_reaches_the_configuration() {
    for setting in SETTINGS {
        let Some(flag) = setting.flag else { continue };
        let value = match flag {
            "log-format" => "json",
            "log-level" => "debug",
            "topics-create" => "never",
            "http" => "off",
            "shard" => "1",
            _ => "other",
        };
        let flag = format!("--{flag}");
        let cli = ParsedArguments::try_parse_from(["walpost", "config", "show", &flag, value]).unwrap();
        let loaded = load(&cli, &Environment::default()).unwrap();
        let effective = loaded.sources.iter().find(|effective| effective.key == setting.key).unwrap();
        assert_eq!(effective.source, config::SettingSource::Flag(flag));
    }
    let cli = parse("setup --print --preset laravel").unwrap();
    let loaded = load(&cli, &Environment::default()).unwrap();
    assert_eq!(loaded.settings.main.preset, Some(config::Preset::Laravel));
}

#[test]
fn each_command_requires_only_the_servers_that_it_uses() {
    let complaints = |line| {
        let cli = parse(line).unwrap();
        match load(&cli, &Environment::default()) {
            Ok(_) => Vec::new(),
            Err(errors) => errors.problems.into_iter().filter_map(|problem| problem.key).collect(),
        }
    };
    for line in ["run", "doctor", "config check"] {
        assert_eq!(complaints(line), ["postgres.url", "kafka.brokers"], "{line}");
    }
    for line in ["setup", "status", "teardown"] {
        assert_eq!(complaints(line), ["postgres.url"], "{line}");
    }
    for line in ["setup --print", "config show", "config schema", "demo", "man", "version"] {
        assert!(complaints(line).is_empty(), "{line}");
    }
}

#[test]
fn an_invalid_command_line_is_a_usage_error() {
    for line in ["", "config", "--slot a", "start", "run --slto a", "setup --preset x", "run --slot a --slot b"] {
        assert_eq!(parse(line).unwrap_err().exit_code(), 2, "{line:?}");
    }
    assert!(parse("run --slto a").unwrap_err().to_string().contains("'--slot'"));
}

#[test]
fn the_help_contains_the_essential_information() {
    // Whitespace is normalized, because clap wraps lines at the terminal's width.
    let long = help_of("help").split_ascii_whitespace().collect::<Vec<_>>().join(" ");
    for line in [
        "Relays a transactional outbox from Postgres to Kafka",
        "Usage: walpost",
        "run Publish outbox rows to Kafka",
        "teardown Drop the slot",
        "Global settings (before or after the command):",
        "--database-url <URL>",
        "[env: WALPOST_DATABASE_URL, WALPOST_DATABASE_URL_FILE, DATABASE_URL]",
        "-X, --kafka <NAME=VALUE>",
        "-c, --config <FILE>",
        "Examples:",
        "Exit codes:",
        "78 A setting is invalid, or a precondition of the command is not met.",
    ] {
        assert!(long.contains(line), "{line}: {long}");
    }
    assert!(help_of("--help").lines().count() < 55, "{}", help_of("--help"));
    let demo = help_of("demo --help");
    assert!(demo.starts_with("Run a demonstration") && demo.contains("PG_BINDIR"), "{demo}");
    for wrong in
        ["--rate 1000001", "--rows 1000000001", "--rows-per-commit 0", "--keys 0", "--seconds 0", "--writers 0"]
    {
        assert!(parse(&format!("bench {wrong}")).is_err(), "{wrong}");
    }
    assert_eq!(help_of("--version"), format!("walpost {}\n", env!("CARGO_PKG_VERSION")));
}

/// Returns the full name of every command below `command`, such as `parked retry`.
fn command_paths(command: &clap::Command) -> Vec<String> {
    let mut paths = Vec::new();
    for below in command.get_subcommands() {
        paths.push(below.get_name().to_owned());
        paths.extend(command_paths(below).iter().map(|path| format!("{} {path}", below.get_name())));
    }
    paths
}

#[test]
fn the_main_help_lists_every_command_once_under_its_task() {
    for help in [help_of("--help"), help_of("help")] {
        let (commands, _) = help.split_once("Global settings").unwrap();
        for command in ParsedArguments::command().get_subcommands() {
            let name = command.get_name();
            let lines = Vec::from_iter(commands.lines().filter(|line| line.starts_with(&format!("  {name} "))));
            assert_eq!(lines.len(), 1, "{name}: {commands}");
            // clap does not wrap these lines.
            assert!(lines[0].len() <= 80, "{}", lines[0]);
        }
        let first = commands.split("\n\n").find_map(|group| group.strip_prefix("Getting started:\n")).unwrap();
        let names = Vec::from_iter(first.lines().filter_map(|line| line.split_whitespace().next()));
        assert_eq!(names, ["init", "take-over", "run"]);
    }
}

#[test]
fn global_settings_are_listed_once_and_accepted_by_every_command() {
    let flags = SettingFlags::arguments().map(|argument| format!("--{}", argument.get_long().unwrap()));
    let flags = Vec::from_iter(flags);
    let main_help = help_of("help");
    for flag in &flags {
        assert_eq!(main_help.matches(&format!("{flag} <")).count(), 1, "{flag}: {main_help}");
    }
    for path in command_paths(&ParsedArguments::command()) {
        let mut flags = flags.clone();
        if path.ends_with("find") || path.ends_with("replay") {
            assert!(help_of(&format!("{path} --help")).contains("Select the events of this topic"));
            flags.retain(|flag| flag != "--topic");
        }
        let all_flags = Vec::from_iter(flags.iter().map(|flag| format!("{flag} a=b"))).join(" ");
        // clap rejects an unknown flag before it reaches `--help`.
        let help = help_of(&format!("{path} {all_flags} --help"));
        assert!(flags.iter().all(|flag| !help.contains(&format!("{flag} <"))), "{help}");
        assert!(help.contains("Run `walpost help`"), "{help}");
    }
    assert!(help_of("run --help").contains("--until-caught-up"));
}

#[test]
fn completions_and_the_manual_offer_the_global_settings() {
    let mut script = Vec::new();
    completions::run(&completions::CompletionsArgs { shell: clap_complete::Shell::Fish }, &mut script).unwrap();
    let script = String::from_utf8(script).unwrap();
    assert!(script.lines().any(|line| line.contains("using_subcommand run\"") && line.contains("-l brokers")));

    let mut page = Vec::new();
    man::run(&man::ManArgs::default(), &mut page).unwrap();
    assert!(String::from_utf8(page).unwrap().contains(r"\-\-brokers\fR"));
}

#[test]
fn parked_messages_are_named_by_their_ids_or_all() {
    for right in
        ["parked list", "parked list --all --limit 5 --json", "parked show 3", "parked retry 1 2", "parked retry --all"]
    {
        assert!(parse(right).is_ok(), "{right}");
    }
    assert!(parse("parked discard 1 --yes --json").is_ok());
    for wrong in
        ["parked", "parked retry", "parked discard", "parked retry 1 --all", "parked show x", "parked list --limit 0"]
    {
        assert!(parse(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn debug_output_contains_no_secret() {
    let cli = parse("run --database-url postgres://u:hunter2@h/d -X sasl.password=hunter2").unwrap();
    assert!(!format!("{cli:?}").contains("hunter2"));
}

#[test]
fn an_unrecognized_argument_is_described_but_not_echoed() {
    let error = |line: &str| parse(line).unwrap_err().to_string();
    for line in [
        "run postgres://u:hunter2@h/d",
        "postgres://u:hunter2@h/d",
        "run -X hunter2",
        "run --password=hunter2",
        "run --hunter2",
        "run -phunter2",
        "setup --preset hunter2",
    ] {
        assert!(!error(line).contains("hunter2"), "{}", error(line));
    }
    assert!(error("run --password hunter2").contains("'--password'"));
    assert!(error("run fast").contains("4 characters"));
    assert!(error("run --on-poison=stop").contains("WALPOST_ON_POISON"));
    assert!(error("run --port 9464").contains("'--http'"));
    assert!(error("runs").contains("'runs'"));
}

#[test]
fn every_example_is_valid_and_a_bare_value_gets_a_tip() {
    for example in help::EXAMPLES {
        let parsed = ParsedArguments::try_parse_from(["walpost"].into_iter().chain(example.split(' ')));
        assert!(parsed.is_ok(), "{example}: {parsed:?}");
    }
    let error = ParsedArguments::try_parse_from(["walpost", "find", "4711"]).unwrap_err().to_string();
    assert!(error.contains("such as 'walpost find --key 4711 --since 2h'") && !error.contains("not shown"), "{error}");
}
