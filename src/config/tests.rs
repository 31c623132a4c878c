//! Tests the loader as a whole, with every setting from every source.

use super::problem::Problem;
use super::settings::{Kind, SETTINGS, Setting, find};
use super::*;

mod secrets;
mod written;

/// Returns a value other than the default, in the syntax of a variable and in that of the file.
fn other_value(setting: &Setting) -> (&'static str, &'static str) {
    match (&setting.kind, setting.key) {
        (_, "kafka.brokers") => ("other-1:9092,other-2:9092", "[\"other-1:9092\", \"other-2:9092\"]"),
        (_, "topics.create") => ("partitions=6,replication=3", "{ partitions = 6, replication = 3 }"),
        (_, "http.listen") => ("127.0.0.1:9999", "\"127.0.0.1:9999\""),
        (_, "log.level") => ("walpost=debug,warn", "\"walpost=debug,warn\""),
        (_, "postgres.aws_iam" | "kafka.aws_iam") => ("true", "true"),
        (_, "shard") => ("7", "7"),
        (_, "traces.endpoint") => ("http://other:4318", "\"http://other:4318\""),
        (_, "prune.older_than") => ("7d", "\"7d\""),
        (_, "route.row_filter") => ("other = 1", "\"other = 1\""),
        (_, "columns.time_zone") => ("Europe/Berlin", "\"Europe/Berlin\""),
        (Kind::Text(_) | Kind::Sql(_), _) => ("other", "\"other\""),
        (Kind::Secret(_), _) => ("host=other password=hunter2", "\"host=other password=hunter2\""),
        (Kind::Integer { .. }, _) => ("77", "77"),
        (Kind::Size { .. }, _) => ("77MB", "\"77MB\""),
        (Kind::Duration { .. }, _) => ("7s", "\"7s\""),
        (Kind::Switch(_), _) if setting.default == Some("false") => ("true", "true"),
        (Kind::Switch(_), _) => ("false", "false"),
        (Kind::List(_), _) => ("other, second", "[\"other\", \"second\"]"),
        (Kind::Map(_), _) => ("a=b,c=d", "{ a = \"b\", c = \"d\" }"),
        (Kind::Choice(choices), _) => {
            let name = choices.last().unwrap().0;
            (name, format!("{name:?}").leak())
        }
        (Kind::Path(_), _) => ("/other/file.pem", "\"/other/file.pem\""),
        (Kind::Joined(_), key) => panic!("no test value for {key}"),
    }
}

/// Shows secrets, so that two configurations can be compared.
fn everything(settings: &Settings) -> String {
    let secret =
        |source: &Option<SecretSource>| source.as_ref().map(|source| source.read().unwrap().expose().to_owned());
    let properties: Vec<_> =
        settings.kafka.properties.iter().map(|(k, v)| (k.clone(), v.expose().to_owned())).collect();
    let secrets =
        (secret(&settings.postgres.url), secret(&settings.postgres.password), secret(&settings.http.token), properties);
    format!("{settings:?} {secrets:?}")
}

fn environment<const N: usize>(variables: [(&str, &str); N]) -> Environment {
    variables.into_iter().collect()
}

struct File {
    directory: tempfile::TempDir,
}

impl File {
    fn new(text: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("walpost.toml"), text).unwrap();
        File { directory }
    }
    fn given(&self) -> CommandLineSettings {
        CommandLineSettings { file: Some(self.directory.path().join("walpost.toml")), ..CommandLineSettings::default() }
    }
}

fn from_file(text: &str) -> Result<LoadedConfig, ConfigErrors> {
    load(&File::new(text).given(), &Environment::default(), RequiredServers::default())
}

fn from_environment<const N: usize>(variables: [(&str, &str); N]) -> Result<LoadedConfig, ConfigErrors> {
    load(&CommandLineSettings::default(), &environment(variables), RequiredServers::default())
}

fn from_flag(key: &'static str, value: &str) -> Result<LoadedConfig, ConfigErrors> {
    let flag = format!("--{}", find(key).unwrap().flag.unwrap());
    let settings = vec![(key, flag, Secret::new(value))];
    load(
        &CommandLineSettings { settings, ..CommandLineSettings::default() },
        &Environment::default(),
        RequiredServers::default(),
    )
}

fn problems(result: Result<LoadedConfig, ConfigErrors>) -> Vec<String> {
    result.unwrap_err().problems.iter().map(Problem::to_string).collect()
}

fn in_section(setting: &Setting, value: &str) -> String {
    match setting.key.rsplit_once('.') {
        Some((section, leaf)) => format!("[{section}]\n{leaf} = {value}\n"),
        None => format!("{} = {value}\n", setting.key),
    }
}

#[test]
fn every_setting_is_taken_from_the_file_the_environment_and_its_flag() {
    let default = everything(&Settings::default());
    for setting in SETTINGS {
        let (text, toml) = other_value(setting);
        let variable = setting.variable();
        let by_variable = from_environment([(&variable, text)]).unwrap_or_else(|e| panic!("{}: {e}", setting.key));
        let by_file = from_file(&in_section(setting, toml)).unwrap_or_else(|e| panic!("{}: {e}", setting.key));
        assert_eq!(everything(&by_variable.settings), everything(&by_file.settings), "{}", setting.key);
        assert_ne!(everything(&by_variable.settings), default, "{} changes nothing", setting.key);
        if setting.flag.is_some() {
            let by_flag = from_flag(setting.key, text).unwrap();
            assert_eq!(everything(&by_flag.settings), everything(&by_file.settings), "{}", setting.key);
        }
    }
}

/// `docker --env-file` keeps quotes, Kubernetes secrets end with a line break, and Windows files end with a carriage
/// return.
#[test]
fn stray_characters_around_a_value_are_ignored_and_a_comment_is_refused() {
    for setting in SETTINGS {
        let (text, _) = other_value(setting);
        let variable = setting.variable();
        let expected = everything(&from_environment([(&variable, text)]).unwrap().settings);
        let quoted = format!("\"{text}\"");
        for written in [&quoted, &format!("'{text}'"), &format!(" {text}\r\n"), &format!("\u{feff}{text}\n\n")] {
            let loaded = from_environment([(&variable, written)])
                .unwrap_or_else(|errors| panic!("{variable}={written:?}: {errors}"));
            assert_eq!(everything(&loaded.settings), expected, "{variable}={written:?}");
        }
        let commented = problems(from_environment([(&variable, &format!("{text} # note"))]));
        assert!(commented[0].starts_with(&*variable) && commented[0].contains("comment"), "{commented:?}");
        if setting.flag.is_some() {
            assert_eq!(everything(&from_flag(setting.key, &quoted).unwrap().settings), expected, "{}", setting.key);
        }
    }
}

#[test]
fn a_flag_wins_over_the_environment_over_the_file_over_foreign_variables_over_the_default() {
    for setting in SETTINGS {
        let (text, toml) = other_value(setting);
        let key = setting.key;
        let source_of = |loaded: &LoadedConfig| loaded.sources.iter().find(|e| e.key == key).unwrap().source.clone();
        let file = File::new(&in_section(setting, toml));
        let mut given = file.given();
        let mut variables: Vec<(String, String)> = Vec::new();
        let empty = load(&CommandLineSettings::default(), &Environment::default(), RequiredServers::default()).unwrap();
        assert_eq!(source_of(&empty), SettingSource::Default, "{key}");

        variables.extend(setting.foreign.iter().map(|name| ((*name).to_owned(), text.to_owned())));
        if let Some(first) = setting.foreign.first() {
            let loaded = load(
                &CommandLineSettings::default(),
                &variables.clone().into_iter().collect(),
                RequiredServers::default(),
            )
            .unwrap();
            assert_eq!(source_of(&loaded), SettingSource::Foreign((*first).to_owned()), "{key}");
        }
        let loaded = load(&given, &variables.clone().into_iter().collect(), RequiredServers::default()).unwrap();
        assert!(matches!(source_of(&loaded), SettingSource::File { line: Some(1 | 2), .. }), "{key}");

        variables.push((setting.variable().into_owned(), text.to_owned()));
        let loaded = load(&given, &variables.clone().into_iter().collect(), RequiredServers::default()).unwrap();
        assert_eq!(source_of(&loaded), SettingSource::Variable(setting.variable().into_owned()), "{key}");

        if let Some(flag) = setting.flag {
            given.settings.push((key, format!("--{flag}"), Secret::new(text)));
            let loaded = load(&given, &variables.into_iter().collect(), RequiredServers::default()).unwrap();
            assert_eq!(source_of(&loaded), SettingSource::Flag(format!("--{flag}")), "{key}");
        }
    }
}

#[test]
fn the_source_with_the_highest_precedence_provides_the_value() {
    let file = File::new("[postgres]\nslot = \"from_file\"\n[kafka.properties]\nlinger.ms = 3\nbatch.size = 9");
    let mut given = file.given();
    let variables = environment([("WALPOST_SLOT", "from_variable"), ("WALPOST_KAFKA_LINGER_MS", "4")]);
    let loaded = load(&given, &variables, RequiredServers::default()).unwrap();
    assert_eq!(loaded.settings.postgres.slot, "from_variable");
    assert_eq!(loaded.settings.kafka.properties["linger.ms"].expose(), "4");
    assert_eq!(loaded.settings.kafka.properties["batch.size"].expose(), "9");

    given.settings.push(("postgres.slot", "--slot".to_owned(), Secret::new("from_flag")));
    // This is the alias of linger.ms.
    given.properties.push(("queue.buffering.max.ms".to_owned(), Secret::new("5")));
    let loaded = load(&given, &variables, RequiredServers::default()).unwrap();
    assert_eq!(loaded.settings.postgres.slot, "from_flag");
    assert_eq!(loaded.settings.kafka.properties["linger.ms"].expose(), "5");
}

#[test]
fn foreign_variables_are_read_in_their_order_and_an_empty_one_counts_as_unset() {
    let both = from_environment([("KAFKA_BOOTSTRAP_SERVERS", "a:1"), ("KAFKA_BROKERS", "b:1")]).unwrap();
    assert_eq!(both.settings.kafka.brokers.as_deref(), Some("a:1"));
    let second = from_environment([("KAFKA_BOOTSTRAP_SERVERS", ""), ("KAFKA_BROKERS", "b:1")]).unwrap();
    assert_eq!(second.settings.kafka.brokers.as_deref(), Some("b:1"));
    // A variable of another program is validated only if it takes effect.
    assert!(from_environment([("RUST_LOG", "inof")]).is_err());
    assert!(from_environment([("RUST_LOG", "inof"), ("WALPOST_LOG_LEVEL", "info")]).is_ok());
}

#[test]
fn the_defaults_are_those_that_are_documented() {
    let settings = Settings::default();
    assert_eq!(settings.main.name, "outbox_messages");
    assert_eq!((settings.postgres.slot.as_str(), settings.postgres.publication.as_str()), ("walpost", "walpost"));
    assert_eq!(settings.main.topic, "outbox.event.{aggregate_type}");
    assert_eq!(settings.topics.create, TopicsCreate::Broker);
    assert_eq!((settings.window.messages, settings.window.bytes), (50_000, 32 << 20));
    assert_eq!(settings.feedback.interval, Duration::from_secs(1));
    assert_eq!(settings.shutdown.timeout, Duration::from_secs(25));
    assert_eq!(settings.http.listen, Some(([127, 0, 0, 1], 9464).into()));
    assert_eq!((settings.headers.id.as_str(), settings.headers.event_type.as_str()), ("id", "eventType"));
    assert_eq!((settings.headers.token.as_str(), settings.headers.created_at.as_str()), ("token", ""));
    assert_eq!((settings.on_poison, settings.on_route_error), (OnPoison::Park, OnRouteError::Wait));
    assert_eq!((settings.log.level.as_str(), settings.log.format), ("info", None));
    // Every default is a valid value of its setting.
    for setting in SETTINGS.iter().filter(|setting| setting.default.is_some()) {
        let text = accept::RawValue::Text(setting.default.unwrap().to_owned());
        assert!(setting.accept(&mut Settings::default(), &text).is_ok(), "{}", setting.key);
    }
}

#[test]
fn every_setting_is_explained_and_named_once() {
    for (position, setting) in SETTINGS.iter().enumerate() {
        assert!(!setting.help.is_empty() && !setting.help.ends_with('.'), "{}", setting.key);
        assert!(setting.default.is_some() || !setting.unset.is_empty(), "{}", setting.key);
        for other in &SETTINGS[..position] {
            assert_ne!(setting.key, other.key);
            assert_ne!(setting.variable(), other.variable());
            assert!(setting.flag.is_none() || setting.flag != other.flag);
        }
    }
}

#[test]
fn all_problems_are_reported_together_with_their_sources() {
    let file = File::new(
        "on_poison = \"pause\"\n[postgres]\ntabel = \"x\"\n[window]\nmessages = 0\n[kafka.properties]\nacks = 1\n\
         max.request.size = 5\n",
    );
    let mut given = file.given();
    given.settings.push(("postgres.slot", "--slot".to_owned(), Secret::new("My-Slot")));
    given.properties.push(("linger.mss".to_owned(), Secret::new("5")));
    let variables = environment([
        ("WALPOST_FEEDBACK_INTERVAL", "5"),
        ("WALPOST_SLOTT", "x"),
        ("WALPOST_KAFKA_GROUP_ID", "x"),
        ("WALPOST_PUBLICATION", ""),
    ]);
    let problems = problems(load(&given, &variables, RequiredServers { postgres: true, kafka: true }));
    let expected = [
        ("walpost.toml:1: on_poison: ", "park, stop, dead_letter or skip"),
        ("walpost.toml:3: postgres.tabel: ", "did you mean postgres.table?"),
        ("walpost.toml:5: window.messages: ", "1 to 10000000"),
        ("walpost.toml:7: kafka.properties.acks: ", "in-sync"),
        ("walpost.toml:8: kafka.properties.max.request.size: ", "message.max.bytes"),
        ("--slot: ", "1 to 63 lowercase letters"),
        ("--kafka: ", "did you mean linger.ms?"),
        ("WALPOST_FEEDBACK_INTERVAL: ", "5 has no unit"),
        ("WALPOST_SLOTT: ", "did you mean WALPOST_SLOT?"),
        ("WALPOST_KAFKA_GROUP_ID: ", "consumer property"),
        ("WALPOST_PUBLICATION: ", "is empty"),
        ("postgres.url: ", "WALPOST_DATABASE_URL"),
        ("kafka.brokers: ", "WALPOST_BROKERS"),
    ];
    for (place, right) in expected {
        assert!(problems.iter().any(|p| p.contains(place) && p.contains(right)), "{place} {right}: {problems:#?}");
    }
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
}

#[test]
fn a_missing_server_is_a_problem_only_if_it_is_required() {
    let needs = RequiredServers { postgres: true, kafka: false };
    assert!(load(&CommandLineSettings::default(), &Environment::default(), needs).is_err());
    assert!(load(&CommandLineSettings::default(), &environment([("PGHOST", "/run/postgresql")]), needs).is_ok());
    assert!(load(&CommandLineSettings::default(), &environment([("DATABASE_URL", "postgres://h/d")]), needs).is_ok());
    // The unreadable file might have named the servers, so it is the only problem.
    let given =
        CommandLineSettings { file: Some("/nonexistent/walpost.toml".into()), ..CommandLineSettings::default() };
    let problems = problems(load(&given, &Environment::default(), needs));
    assert!(matches!(problems.as_slice(), [one] if one.starts_with("--config: ")), "{problems:?}");
}

#[test]
fn an_empty_variable_is_a_problem_unless_empty_has_a_meaning() {
    for setting in SETTINGS {
        let variable = setting.variable();
        let loaded = from_environment([(&variable, "")]);
        assert_eq!(loaded.is_ok(), setting.empty.is_some(), "{}", setting.key);
    }
    assert_eq!(from_environment([("WALPOST_HEADERS_TOKEN", "")]).unwrap().settings.headers.token, "");
    assert!(from_environment([("WALPOST_CONFIG", "")]).is_err());
    assert!(from_environment([("WALPOST_DATABASE_URL_FILE", "")]).is_err());
}

#[test]
fn an_invalid_value_is_reported_with_the_expected_type_or_range() {
    let cases = [
        ("name = 5", "put it in quotes"),
        ("[window]\nmessages = 10000001", "1 to 10000000"),
        ("[window]\nbytes = 5", "1MiB to 1GiB"),
        ("[window]\nbytes = \"32 megs\"", "32MiB, 64MB"),
        ("[window]\nbytes = true", "a size"),
        ("[shutdown]\ntimeout = 25", "25 has no unit"),
        ("[feedback]\ninterval = \"5ms\"", "10ms to 1h"),
        ("[topics]\ncreate = { partitions = 6 }", "replication is missing"),
        ("[topics]\ncreate = \"nevre\"", "did you mean never?"),
        ("[columns]\nid = 5", "an array of strings"),
        ("[columns]\nid = [[\"x\"]]", "an array of strings"),
        ("[headers]\ncolumns = \"x\"", "name=value"),
        ("[kafka]\nbrokers = \"https://h:9092\"", "security.protocol"),
        ("[http]\nlisten = \"example.org:80\"", "127.0.0.1:9464"),
        ("preset = \"larvael\"", "did you mean laravel?"),
        ("[log]\nlevel = \"inof\"", "did you mean info?"),
        ("[kafka.properties]\n\"linger.ms\" = 2020-01-01", "a string, a number"),
    ];
    for (text, right) in cases {
        let problems = problems(from_file(text));
        assert!(matches!(problems.as_slice(), [one] if one.contains(right)), "{text}: {problems:?}");
    }
}

#[test]
fn a_profile_provides_the_header_names_that_are_not_set() {
    let loaded = from_file("[headers]\nevent_type = \"kind\"\nprofile = \"plain\"\ncolumns = { a = \"b\" }").unwrap();
    let headers = &loaded.settings.headers;
    assert_eq!((headers.id.as_str(), headers.event_type.as_str()), ("message_id", "kind"));
    assert_eq!(loaded.settings.main.header_columns["a"], "b");
    assert!(show::toml(&loaded).contains("id = \"message_id\""));
}

#[test]
fn every_secret_can_be_read_from_a_file_without_its_trailing_newline() {
    for (variable, text, secret) in [
        ("WALPOST_DATABASE_URL_FILE", "[postgres]\nurl_file = \"secret\"", "postgres.url_file"),
        ("WALPOST_POSTGRES_PASSWORD_FILE", "[postgres]\npassword_file = \"secret\"", "postgres.password_file"),
        (
            "WALPOST_KAFKA_SASL_PASSWORD_FILE",
            "[kafka.properties]\nsasl.password_file = \"secret\"",
            "kafka.properties.sasl.password_file",
        ),
        (
            "WALPOST_KAFKA_SASL_OAUTHBEARER_CLIENT_SECRET_FILE",
            "[kafka.properties]\n\"sasl.oauthbearer.client.secret_file\" = \"secret\"",
            "kafka.properties.sasl.oauthbearer.client.secret_file",
        ),
    ] {
        // A path in the file is relative to the file's directory.
        let file = File::new(text);
        let path = file.directory.path().join("secret");
        std::fs::write(&path, "hunter2\n\n").unwrap();
        let by_file = load(&file.given(), &Environment::default(), RequiredServers::default()).unwrap();
        let by_variable = from_environment([(variable, path.to_str().unwrap())]).unwrap();
        for loaded in [by_file, by_variable] {
            let config = everything(&loaded.settings);
            assert!(config.contains("\"hunter2\""), "{variable}: {config}");
            assert!(loaded.sources.iter().any(|effective| effective.key == secret), "{variable}");
        }
        std::fs::remove_file(&path).unwrap();
        let missing = problems(from_environment([(variable, path.to_str().unwrap())]));
        assert!(matches!(missing.as_slice(), [one] if one.contains("No such file")), "{missing:?}");
    }
}

#[test]
fn a_setting_may_appear_only_once_in_each_source() {
    let twice = [
        problems(from_environment([("WALPOST_DATABASE_URL", "x"), ("WALPOST_DATABASE_URL_FILE", "/etc/hostname")])),
        problems(from_file("[postgres]\nurl = \"x\"\nurl_file = \"/etc/hostname\"")),
        problems(from_environment([
            ("WALPOST_KAFKA_SASL_PASSWORD", "x"),
            ("WALPOST_KAFKA_SASL_PASSWORD_FILE", "/etc/hostname"),
        ])),
        problems(from_file("[kafka.properties]\n\"linger.ms\" = 1\n\"queue.buffering.max.ms\" = 2")),
    ];
    for problems in twice {
        assert!(matches!(problems.as_slice(), [one] if one.contains("specified twice")), "{problems:?}");
    }
    // Different sources do not conflict, and a secret file that is overridden need not exist.
    let file =
        File::new("[postgres]\nurl_file = \"nowhere\"\n[kafka.properties]\n\"sasl.password_file\" = \"nowhere\"");
    let variables = environment([("WALPOST_DATABASE_URL", "x"), ("WALPOST_KAFKA_SASL_PASSWORD", "y")]);
    assert!(load(&file.given(), &variables, RequiredServers::default()).is_ok());
}

#[test]
fn a_queue_below_the_window_is_refused_with_its_source() {
    let problems = problems(from_file("[kafka.properties]\nqueue.buffering.max.messages = 100"));
    assert!(
        matches!(problems.as_slice(), [one] if one.contains("walpost.toml:2: ") && one.contains("window.messages")),
        "{problems:?}"
    );
}

#[test]
fn a_password_on_the_command_line_is_accepted_with_a_warning() {
    let visible = ["postgres://u:pw@h/d", "host=h password = pw", "postgres://h/d?password=pw"];
    for address in visible {
        let loaded = from_flag("postgres.url", address).unwrap();
        assert!(matches!(loaded.warnings.as_slice(), [one] if one.contains("other users")), "{address}");
    }
    for address in ["postgres://u@h/d", "postgres://u:@h/d", "host=h user=password", "postgres://h/d?sslmode=require"] {
        assert!(from_flag("postgres.url", address).unwrap().warnings.is_empty(), "{address}");
    }
    let properties = vec![("sasl.password".to_owned(), Secret::new("pw"))];
    let given = CommandLineSettings { properties, ..CommandLineSettings::default() };
    let loaded = load(&given, &Environment::default(), RequiredServers::default()).unwrap();
    assert!(loaded.warnings.iter().any(|warning| warning.contains("WALPOST_KAFKA_SASL_PASSWORD_FILE")));
    assert!(from_environment([("WALPOST_DATABASE_URL", visible[0])]).unwrap().warnings.is_empty());
}

#[test]
fn a_long_feedback_interval_is_warned_about() {
    assert!(from_environment([("WALPOST_FEEDBACK_INTERVAL", "20s")]).unwrap().warnings.is_empty());
    let loaded = from_environment([("WALPOST_FEEDBACK_INTERVAL", "21s")]).unwrap();
    assert!(loaded.warnings.iter().any(|warning| warning.contains("wal_sender_timeout")));
}

#[test]
fn the_example_file_loads() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/walpost.example.toml");
    // The example's password files do not exist here, so their paths serve as the passwords.
    from_file(&std::fs::read_to_string(path).unwrap().replace("password_file", "password")).unwrap();
}

#[test]
fn the_template_lists_every_setting_and_loads() {
    let example = template::template();
    let loaded = from_file(&example).unwrap();
    assert_eq!(everything(&loaded.settings), everything(&Settings::default()), "as it is, it changes nothing");
    for setting in SETTINGS {
        let leaf = setting.key.rsplit('.').next().unwrap();
        assert!(example.lines().any(|line| line.starts_with(&format!("#{leaf} = "))), "{}", setting.key);
        assert!(example.contains(&*setting.variable()), "{}", setting.key);
        assert!(setting.flag.is_none_or(|flag| example.contains(&format!("--{flag}"))), "{}", setting.key);
    }
}

#[test]
fn every_line_of_the_template_is_valid_when_uncommented() {
    let uncommented: String = template::template()
        .lines()
        .filter(|line| !line.contains("_file") && !line.starts_with("#token_command"))
        .map(|line| match line.strip_prefix('#') {
            Some(setting) if !setting.starts_with(' ') => format!("{setting}\n"),
            _ => format!("{line}\n"),
        })
        .collect();
    let loaded = from_file(&uncommented).unwrap_or_else(|errors| panic!("{errors}\n{uncommented}"));
    // The sources of a token exclude each other, and the password.
    for setting in SETTINGS.iter().filter(|setting| !setting.key.contains(".token_")) {
        let effective = loaded.sources.iter().find(|effective| effective.key == setting.key).unwrap();
        assert!(matches!(effective.source, SettingSource::File { .. }), "{}", setting.key);
        // A default that is written out is the default.
        if let (Some(default), false) = (setting.default, setting.is_secret()) {
            let shown = effective.value.as_ref().unwrap();
            let shown = shown.as_str().map_or_else(|| shown.to_string(), str::to_owned);
            assert_eq!(shown, default, "{}", setting.key);
        }
    }
}

#[test]
fn show_prints_loadable_toml_with_sources() {
    let file = File::new("[window]\nbytes = \"64MB\"\n[kafka.properties]\nlinger.ms = 3");
    let variables = environment([("WALPOST_TOPICS_CREATE", "partitions=6,replication=3")]);
    let loaded = load(&file.given(), &variables, RequiredServers::default()).unwrap();
    let shown = show::toml(&loaded);
    assert!(shown.lines().any(|line| line.starts_with("bytes = \"64MB\"") && line.ends_with("walpost.toml:2")));
    assert!(shown.lines().any(|line| line.starts_with("create = ") && line.ends_with("# WALPOST_TOPICS_CREATE")));
    assert!(shown.lines().any(|line| line.starts_with("slot = \"walpost\"") && line.ends_with("# default")));
    assert!(shown.contains("# preset is not set: walpost detects the layout"));
    let again = from_file(&shown).unwrap_or_else(|errors| panic!("{errors}\n{shown}"));
    // The file also spells out the defaults, so it differs in which settings were given.
    let values =
        |settings: &Settings| everything(&Settings { record_settings: Default::default(), ..settings.clone() });
    assert_eq!(values(&again.settings), values(&loaded.settings));
    let json = show::json(&loaded);
    assert_eq!(json["window.bytes"]["value"], "64MB");
    assert_eq!(json["window.messages"], serde_json::json!({ "value": 50000, "source": "default" }));
    assert_eq!(json["preset"]["value"], serde_json::Value::Null);
}
