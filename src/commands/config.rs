//! `walpost config` validates and prints the settings, without connecting to any server.

use std::io::Write;

use crate::commands::cli::{self, ParsedArguments};
use crate::commands::import::ImportArgs;
use crate::commands::unread_file;
use crate::config::kafka::PROPERTIES;
use crate::config::{
    ConfigErrors, Environment, LoadedConfig, OnPoison, Outbox, Problem, reference, schema, show, template,
};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::properties::{self, InvalidKafkaSettings};
use crate::message::router::{Router, check_topic_name};
use crate::postgres::Connector;

/// The subcommands of `walpost config`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum ConfigCommand {
    /// Validate the settings and list every error
    ///
    /// The command does not connect to any server. It exits with code 78 if the configuration is invalid.
    Check {
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the effective settings and the source of each, with secrets hidden
    Show {
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Print a configuration file with every setting, its default and its description
    Template {
        /// Print the reference page in Markdown instead
        #[arg(long)]
        markdown: bool,
    },
    /// Print the JSON Schema of the configuration file
    Schema,
    /// Translate the configuration of a Debezium outbox connector into a walpost.toml
    ///
    /// FILE is a connector in the JSON or properties format of Kafka Connect, a Strimzi KafkaConnector, or the
    /// application.properties of Debezium Server. Each option is translated, listed in a comment, or rejected with a
    /// reason (exit code 78). Secrets are never copied.
    ///
    /// If table.include.list is a pattern, name the outbox table with --table, or pass --database-url so that walpost
    /// can look up the tables.
    Import(ImportArgs),
}

/// Runs one subcommand. `check` writes problems to `out`, because they are its result, and `show` writes them to `err`.
pub(crate) fn run(
    cli: &ParsedArguments,
    command: &ConfigCommand,
    environment: &Environment,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> Fallible {
    let text = match *command {
        ConfigCommand::Check { json } => return check(cli, json, environment, out),
        ConfigCommand::Show { json } => {
            if let Some(warning) = unread_file(cli) {
                writeln!(err, "warning: {warning}")?;
            }
            let loaded = cli::load(cli, environment).map_err(|errors| report(&errors, err))?;
            for warning in &loaded.warnings {
                writeln!(err, "warning: {warning}")?;
            }
            if json { format!("{:#}\n", show::json(&loaded)) } else { show::toml(&loaded) }
        }
        ConfigCommand::Template { markdown: true } => reference::markdown(),
        ConfigCommand::Template { markdown: false } => template::template(),
        ConfigCommand::Schema => format!("{:#}\n", schema::schema()),
        ConfigCommand::Import(_) => {
            unreachable!("`config import` is dispatched separately, because it may connect to the database")
        }
    };
    Ok(out.write_all(text.as_bytes())?)
}

pub(super) fn report(errors: &ConfigErrors, err: &mut dyn Write) -> Failure {
    let _ = writeln!(err, "{errors}");
    Failure::reported(FailureKind::Configuration)
}

fn check(cli: &ParsedArguments, json: bool, environment: &Environment, out: &mut dyn Write) -> Fallible {
    let (mut warnings, errors) = match load(cli, environment) {
        Ok(loaded) => {
            let problems = component_problems(&loaded);
            (loaded.warnings, (!problems.is_empty()).then_some(ConfigErrors { problems }))
        }
        Err(errors) => (Vec::new(), Some(errors)),
    };
    warnings.extend(unread_file(cli));
    if json {
        writeln!(out, "{:#}", check_json(&warnings, errors.as_ref()))?;
    } else {
        for warning in &warnings {
            writeln!(out, "warning: {warning}")?;
        }
        match &errors {
            None => writeln!(out, "OK")?,
            Some(errors) => writeln!(out, "{errors}")?,
        }
    }
    if errors.is_some() { Err(Failure::reported(FailureKind::Configuration)) } else { Ok(()) }
}

/// Loads the configuration, and rejects invalid librdkafka properties before any client is created.
pub(crate) fn load(cli: &ParsedArguments, environment: &Environment) -> Result<LoadedConfig, ConfigErrors> {
    let loaded = cli::load(cli, environment)?;
    match properties::parse(&loaded.settings) {
        Ok(()) => Ok(loaded),
        Err(refused) => Err(ConfigErrors { problems: vec![kafka_problem(&loaded, refused)] }),
    }
}

/// Returns the problems that only the component that uses a value can detect: an invalid topic template, dead-letter
/// topic, connection string or combination of Kafka properties.
fn component_problems(loaded: &LoadedConfig) -> Vec<Problem> {
    let template = Router::new(&Outbox::declared(&loaded.settings))
        .err()
        .map(|error| problem(loaded, "route.topic", error.text()));
    let dead_letter = check_topic_name(loaded.settings.dead_letter_topic().as_bytes())
        .err()
        .filter(|_| loaded.settings.on_poison == OnPoison::DeadLetter)
        .map(|why| problem(loaded, "dead_letter.topic", format!("this is not a valid topic name: {why}")));
    let address = Connector::new(&loaded.settings.postgres).err().map(|error| {
        let text = format!("{}: {}", error.text(), error.remedy());
        problem(loaded, "postgres.url", text)
    });
    let properties = properties::check(&loaded.settings).err().map(|refused| kafka_problem(loaded, refused));
    template.into_iter().chain(dead_letter).chain(address).chain(properties).collect()
}

fn kafka_problem(loaded: &LoadedConfig, refused: InvalidKafkaSettings) -> Problem {
    let key = refused.property.map_or_else(|| PROPERTIES.to_owned(), |property| format!("{PROPERTIES}.{property}"));
    problem(loaded, &key, format!("the Kafka client cannot be created: {}", refused.why))
}

fn problem(loaded: &LoadedConfig, key: &str, text: String) -> Problem {
    let effective = loaded.sources.iter().find(|effective| effective.key.trim_end_matches("_file") == key);
    Problem { source: effective.map(|effective| effective.source.clone()), key: Some(key.to_owned()), text }
}

fn check_json(warnings: &[String], errors: Option<&ConfigErrors>) -> serde_json::Value {
    let problems = errors.map(|errors| errors.problems.as_slice()).unwrap_or_default();
    let problems: Vec<serde_json::Value> = problems
        .iter()
        .map(|problem| {
            let source = problem.source.as_ref().map(ToString::to_string);
            let key = problem.key.as_deref().filter(|key| !key.is_empty());
            serde_json::json!({ "source": source, "key": key, "text": problem.text })
        })
        .collect();
    serde_json::json!({ "ok": problems.is_empty(), "problems": problems, "warnings": warnings })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::cli::Command;

    fn run_line(line: &str, environment: &Environment) -> (u8, String, String) {
        let cli = ParsedArguments::try_parse_from(line.split_ascii_whitespace()).unwrap();
        let Command::Config(command) = &cli.command else { panic!("{line}") };
        let mut out = Vec::new();
        let mut err = Vec::new();
        let code = run(&cli, command, environment, &mut out, &mut err)
            .map_or_else(|error| crate::commands::exit::code(error.kind()), |()| 0);
        (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    }

    #[test]
    fn check_reports_success_or_all_problems() {
        let good: Environment = [("DATABASE_URL", "postgres://h/d"), ("KAFKA_BROKERS", "h:9092")].into_iter().collect();
        assert_eq!(run_line("walpost config check", &good), (0, "OK\n".to_owned(), String::new()));
        let bad: Environment = [("WALPOST_SLOT", "My-Slot"), ("WALPOST_HTTP", "x")].into_iter().collect();
        let (code, out, _) = run_line("walpost config check", &bad);
        assert_eq!(code, 78);
        assert!(out.starts_with("the configuration has 4 problems:\n  "), "{out}");
        let (code, out, _) = run_line("walpost config check --json", &bad);
        let value: serde_json::Value = serde_json::from_str(&out).unwrap();
        assert_eq!((code, value["ok"].as_bool()), (78, Some(false)));
        assert_eq!(value["problems"][0]["source"], "WALPOST_SLOT");
        let line = "walpost config check --topic {unclosed --database-url postgres://u:hunter2@h:port/d";
        let (code, out, _) = run_line(line, &good);
        assert_eq!(code, 78);
        assert!(out.contains("\n  --topic: ") && out.contains("\n  --database-url: "), "{out}");
        assert!(!out.contains("hunter2"), "{out}");
        let line = "walpost config check -X linger.ms=99999999 --topic {a}";
        let (code, out, _) = run_line(line, &good);
        assert!(code == 78 && out.contains("--kafka linger.ms: ") && out.contains("0..900000"), "{out}");
        let (_, out, _) = run_line("walpost config check --database-url postgres://u:p@h/d --brokers h", &good);
        assert!(out.starts_with("warning: --database-url") && out.ends_with("OK\n"), "{out}");
    }

    #[test]
    fn check_rejects_an_invalid_dead_letter_topic_if_it_is_used() {
        let check = |policy| {
            let servers = [("DATABASE_URL", "postgres://h/d"), ("KAFKA_BROKERS", "h:9092")];
            let dead_letter = [("WALPOST_ON_POISON", policy), ("WALPOST_DEAD_LETTER_TOPIC", "dead letters")];
            run_line("walpost config check", &servers.into_iter().chain(dead_letter).collect())
        };
        let (code, out, _) = check("dead_letter");
        assert!(code == 78 && out.contains("WALPOST_DEAD_LETTER_TOPIC: this is not a valid"), "{out}");
        assert_eq!(check("park").0, 0);
    }

    #[test]
    fn show_prints_the_settings_without_secrets_or_the_problems() {
        let environment: Environment = [("WALPOST_DATABASE_URL", "postgres://u:hunter2@h/d")].into_iter().collect();
        let (code, out, err) = run_line("walpost config show --slot mine", &environment);
        assert_eq!((code, err.as_str()), (0, ""));
        let has = |start: &str, end: &str| out.lines().any(|line| line.starts_with(start) && line.ends_with(end));
        assert!(has("url = \"***\"", "# WALPOST_DATABASE_URL"), "{out}");
        assert!(has("slot = \"mine\"", "# --slot"), "{out}");
        assert!(!out.contains("hunter2"));
        let (_, json, _) = run_line("walpost config show --json", &environment);
        let value: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(value["postgres.url"]["value"], "***");
        let (code, out, err) = run_line("walpost config show --http x", &environment);
        assert_eq!((code, out.as_str()), (78, ""));
        assert!(err.contains("--http: "));
    }

    #[test]
    fn template_prints_a_file_that_check_accepts() {
        let (code, out, _) = run_line("walpost config template", &Environment::default());
        assert_eq!(code, 0);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("walpost.toml");
        std::fs::write(&path, out).unwrap();
        let line = format!("walpost config check -c {} --brokers h --database-url postgres://h/d", path.display());
        assert_eq!(run_line(&line, &Environment::default()).1, "OK\n");
    }
}
