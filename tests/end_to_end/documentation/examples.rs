//! The example producers record exactly what they commit, and the example consumers process each message once, even if
//! they are killed. `WALPOST_TEST_EXAMPLES` selects other languages than the usual ones, such as `rust`, whose example
//! takes minutes to build.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use kit::*;

const USUAL: &str = "python,node,go,java,laravel";

/// Runs a script in `examples/`. On its first run, the script builds what it needs.
fn script(path: &str, arguments: &[&str], environment: &[(&str, &str)]) -> Output {
    let program: PathBuf = repository().join("examples").join(path);
    let mut command = Command::new(program);
    command.args(arguments).envs(environment.iter().copied()).stdin(Stdio::null());
    command.output().expect("a script of the examples")
}

/// Returns the languages whose toolchains are installed.
fn installed_languages(kind: &str) -> Vec<String> {
    let wanted = std::env::var("WALPOST_TEST_EXAMPLES").unwrap_or_else(|_| USUAL.to_owned());
    let is_here = |language: &String| {
        // A check exits with 2 for a language that it does not know.
        let has_example = |kind: &str| script(&format!("{kind}/check"), &[language], &[]).status.code() != Some(2);
        if !has_example(kind) {
            assert!(has_example("consumers") || has_example("producers"), "there is no example in {language:?}");
            return false;
        }
        let check = script(&format!("{kind}/check"), &[language], &[]);
        let said = String::from_utf8_lossy(&check.stdout) + String::from_utf8_lossy(&check.stderr);
        if !check.status.success() {
            skip(&format!("the {kind} in {language} cannot be built: {}", said.trim()));
        }
        check.status.success()
    };
    wanted.split(',').map(str::to_owned).filter(is_here).collect()
}

/// Returns the cache directory that the scripts use.
fn cache() -> PathBuf {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let usual = || variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    variable("WALPOST_CACHE").or_else(|| Some(usual()?.join("walpost"))).expect("HOME or WALPOST_CACHE")
}

fn text(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout.clone()).expect("text")
}

/// Every third order is rolled back.
#[test]
fn producers_record_what_they_commit_and_nothing_else_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for language in installed_languages("producers") {
        let tables: &[(TablePreset, &str)] = match language.as_str() {
            "laravel" => &[(TablePreset::Laravel, "laravel"), (TablePreset::LaravelTopic, "laravel-topic")],
            _ => &[(TablePreset::Walpost, "")],
        };
        for (table, form) in tables {
            let fixture = OutboxFixture::without_setup(&postgres, kafka, *table);
            let install = if *table == TablePreset::Walpost { "setup --install record" } else { "setup" };
            fixture.walpost(install).succeeds(seconds(30));
            let arguments: Vec<&str> =
                [language.as_str(), "7", form].into_iter().filter(|word| !word.is_empty()).collect();
            let printed = text(&script("producers/run", &arguments, &[("DATABASE_URL", &fixture.url)]));
            let printed: BTreeSet<&str> = printed.lines().filter_map(|line| line.split_whitespace().next()).collect();
            assert_eq!(printed.len(), 5, "{language}: {printed:?}");
            let sql = fixture.sql();
            let rows = sql.rows("select message_id::text from outbox_messages");
            let rows: BTreeSet<&str> = rows.iter().filter_map(|row| row[0].as_deref()).collect();
            assert_eq!(rows, printed, "{language}");

            let topic = format!("examples.{}", fixture.name);
            fixture.walpost("run --until-caught-up --topic").arg(&topic).succeeds(seconds(60));
            let routed = match table {
                TablePreset::LaravelTopic => sql.value("select min(topic) from outbox_messages"),
                _ => topic,
            };
            let ids: Vec<String> = kafka.read(&[&routed]).iter().filter_map(|record| record.header("id")).collect();
            for id in &printed {
                assert_eq!(ids.iter().filter(|found| found == id).count(), 1, "{language}: {id} in {routed}");
            }
        }
    }
}

/// The consumer reads thirty payments. It is killed after its tenth database commit and before it commits the offset.
/// It is then restarted, and finally reads the same topic again.
#[test]
fn consumers_process_each_message_once_despite_a_kill_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let (topic, sql) = (format!("outbox.event.{}", fixture.name), fixture.sql());
    kafka.create_topic(&topic, 2, &[]);
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
         select '{}', 'account-' || n % 3, 'Paid', jsonb_build_object('amount', n) from generate_series(1, 30) n",
        fixture.name
    ));
    fixture.catch_up(seconds(60));
    let bootstrap = kafka.bootstrap();
    for (index, language) in installed_languages("consumers").iter().enumerate() {
        // The consumers alternate between the two deduplication methods.
        let way = if index % 2 == 0 { "ids" } else { "tokens" };
        let run = |group: &str, crash: &str| {
            let mut environment = vec![("DATABASE_URL", fixture.url.as_str()), ("KAFKA_BOOTSTRAP_SERVERS", &bootstrap)];
            environment.extend((!crash.is_empty()).then_some(("CRASH_AFTER", crash)));
            let group = format!("{}-{language}-{group}", fixture.name);
            script("consumers/run", &[language, &topic, &group, way, "0"], &environment)
        };
        assert!(!run("first", "10").status.success(), "{language} was to be killed");
        let rest = text(&run("first", ""));
        let again = text(&run("second", ""));
        assert_eq!(again.trim().lines().last(), Some("processed 0 skipped 30"), "{language}, {way}: {rest}");
        let sum = sql.value(&format!("select sum(amount) from balances_{language}"));
        assert_eq!(sum.split('.').next(), Some("465"), "{language}, {way}");
    }
}

/// The application checks its events inside the test's transaction, without Kafka.
#[test]
fn an_application_asserts_in_its_tests_what_it_recorded_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let sql = postgres.create_database("asserted");
    TablePreset::Walpost.create(&sql, "outbox_messages");
    sql.execute(&std::fs::read_to_string(repository().join("sql/assert_recorded.sql")).expect("the file"));
    sql.execute(
        "begin; insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('order', '4711', 'OrderPaid', '1')",
    );
    sql.execute("select assert_recorded('{\"event_type\": \"OrderPaid\", \"aggregate_id\": \"4711\"}')");
    let error = sql
        .try_execute("select assert_recorded('{\"event_type\": \"OrderShipped\"}')")
        .expect_err("nobody recorded it");
    assert!(explain(&error).contains("OrderPaid"), "it lists what was recorded instead: {}", explain(&error));
    sql.execute("rollback");
}

#[test]
fn cloudevents_arrive_in_their_binary_mode_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, created_at) \
         values ('{}', 'k', 'Placed', '{{}}', '2026-12-17 13:18:20.5+01')",
        fixture.name
    ));
    let run = fixture.walpost("run --until-caught-up").env("WALPOST_HEADERS_PROFILE", "cloudevents");
    run.env("WALPOST_HEADERS_FIXED", "ce_source=/shop/orders").succeeds(seconds(60));
    let records = kafka.read(&[&format!("outbox.event.{}", fixture.name)]);
    let header = |name: &str| records[0].header(name);
    for (name, value) in [
        ("ce_specversion", "1.0"),
        ("ce_type", "Placed"),
        ("ce_source", "/shop/orders"),
        ("ce_time", "2026-12-17T12:18:20.5Z"),
        ("content-type", "application/json"),
    ] {
        assert_eq!(header(name).as_deref(), Some(value), "{name}");
    }
    assert!(header("ce_id").is_some_and(|id| id.len() == 36) && header("id").is_none());
}

/// The prefix that walpost adds to a payload is the one that Schema Registry clients expect.
#[test]
fn a_schema_registry_client_decodes_the_framed_payload_slow() {
    if installed_languages("consumers").iter().all(|language| language != "python") {
        return skip("the example in Python is not among those that are tested");
    }
    let venv = cache().join("examples/schema_registry");
    let python = venv.join("bin/python");
    let run = |program: &str, arguments: &[&str]| {
        let output = Command::new(program).args(arguments).stdin(Stdio::null()).output().expect(program);
        text(&output)
    };
    let path = |path: &PathBuf| path.to_str().expect("a path in UTF-8").to_owned();
    if !venv.join("ready").exists() {
        run("python3", &["-m", "venv", &path(&venv)]);
        run(
            &path(&python),
            &[
                "-m",
                "pip",
                "install",
                "-q",
                "--disable-pip-version-check",
                "confluent-kafka[avro,schemaregistry]==2.16.2",
            ],
        );
        std::fs::write(venv.join("ready"), "").expect("a file in the cache");
    }
    let client = path(&repository().join("tests/fixtures/schema_registry/client.py"));
    let encoded = run(&path(&python), &[&client, "encode"]);
    let (schema_id, payload) = encoded.trim().split_once(' ').expect("an id and a payload");

    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let sql = fixture.sql();
    sql.execute("alter table outbox_messages add schema_id integer, drop payload, add payload bytea");
    let walpost = |arguments: &str| fixture.walpost(arguments).env("WALPOST_COLUMNS_SCHEMA_ID", "schema_id");
    walpost("setup").succeeds(seconds(30));
    sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, schema_id, payload) \
         values ('{}', 'k', 'Placed', {schema_id}, '\\x{payload}')",
        fixture.name
    ));
    walpost("run --until-caught-up").succeeds(seconds(60));
    let records = kafka.read(&[&format!("outbox.event.{}", fixture.name)]);
    let value: String = records[0].value.iter().flatten().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(run(&path(&python), &[&client, "decode", &value]).trim(), r#"{"id": 4711, "name": "Zo\u00eb"}"#);
}
