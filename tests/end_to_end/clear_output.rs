//! What commands print is true, is printed once, and is grammatical.

use crate::kit::*;

const LARAVEL_ROW: &str = "insert into outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload) \
                           values (gen_random_uuid(), current_database(), 'a', 'Placed', '{}')";

fn drop_slot(case: &Case) {
    case.sql.execute(&format!("select pg_drop_replication_slot('{}')", case.scene.name));
}

#[test]
fn doctor_names_a_last_relay_only_after_one_has_run() {
    let postgres = Postgres::start_major(MAJOR);
    let scene = Scene::new(&postgres, Kafka::shared(), Table::Walpost);
    let before = scene.walpost("doctor").output(seconds(60)).stdout;
    assert!(before.contains("no relay has streamed") && !before.contains("the last relay"), "{before}");
    scene.catch_up(seconds(60));
    let after = scene.walpost("doctor").output(seconds(60)).stdout;
    assert!(!after.contains("no relay has streamed") && after.contains("the last relay"), "{after}");
}

#[test]
fn a_run_until_caught_up_prints_its_error_once() {
    let postgres = Postgres::start_major(MAJOR);
    let case = Case::new(&postgres, Kafka::shared());
    drop_slot(&case);
    let run = case.scene.walpost("run --until-caught-up");
    let failures = [
        (run.clone(), "is gone"),
        (run.clone().env("WALPOST_TABLE", "missing"), "there is no table"),
        (run.postgres(&postgres, "missing"), "does not exist"),
    ];
    for (command, cause) in failures {
        let output = command.output(seconds(60));
        assert_ne!(output.code, 0);
        assert_eq!(output.stderr.lines().filter(|line| line.contains(cause)).count(), 1, "{}", output.stderr);
    }
}

#[test]
fn the_log_does_not_name_another_preset_for_a_laravel_table() {
    let postgres = Postgres::start_major(MAJOR);
    let scene = Scene::new(&postgres, Kafka::shared(), Table::Laravel);
    scene.sql().execute(LARAVEL_ROW);
    let log = scene.walpost("run --until-caught-up").succeeds(seconds(60)).stderr;
    assert!(log.lines().filter(|line| line.contains("preset")).all(|line| line.contains("laravel")), "{log}");
}

#[test]
fn a_comparison_and_its_log_line_count_the_same_messages() {
    let postgres = Postgres::start_major(MAJOR);
    let scene = Scene::new(&postgres, Kafka::shared(), Table::Laravel);
    let sql = scene.sql();
    let output = std::thread::scope(|scope| {
        let tail = scope.spawn(|| scene.walpost("tail --compare --seconds 6").output(seconds(60)));
        // Rows also commit while the comparison is being finished.
        wait_for(seconds(60), "the end of the comparison", || {
            sql.execute(LARAVEL_ROW);
            tail.is_finished()
        });
        tail.join().expect("a run of walpost")
    });
    let count = output.stdout.lines().find_map(|line| line.split_once(" in the ")).expect("a summary").0;
    assert!(output.stderr.contains(&format!("\"{count};")), "{output:?}");
}

#[test]
fn a_prompt_shows_the_word_to_type_and_explains_a_wrong_answer() {
    let postgres = Postgres::start_major(MAJOR);
    let case = Case::new(&postgres, Kafka::shared());
    case.insert([1]);
    drop_slot(&case);
    let slot = &case.scene.name;
    for command in ["recover", "teardown"] {
        let wrong = case.scene.walpost(command).typing("y\n", seconds(60));
        assert_eq!(wrong.code, 1, "{wrong:?}");
        assert!(wrong.stdout.replace('`', "").contains(&format!("Type {slot} to ")), "{wrong:?}");
        assert!(wrong.stderr.contains(&format!("the answer was not {slot}")), "{wrong:?}");
        let right = case.scene.walpost(command).typing(&format!("{slot}\n"), seconds(60));
        assert_eq!(right.code, 0, "{right:?}");
    }
    assert_eq!(case.arrived(), [1]);
}

#[test]
fn one_refused_message_is_reported_in_the_singular() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let mut case = Case::new(&postgres, kafka);
    case.topic = format!("small-{}", unique());
    kafka.create_topic(&case.topic, 1, &[("max.message.bytes", "5000")]);
    let relay = case.scene.walpost("run").spawn();
    let payload = format!("{{\"noise\": \"{}\"}}", noise(&mut Random::new(1), 20_000));
    case.sql.execute(&case.row("k", [1]).replace("{\"n\": 1}", &payload));
    let attempts = |count| format!("select count(*) = 1 from walpost.parked_messages where attempts = {count}");
    wait_for(seconds(60), "a parked message", || case.sql.is_true(&attempts(0)));
    let mut printed = case.scene.walpost("parked retry --all").succeeds(seconds(30)).stdout;
    wait_for(seconds(60), "a second refusal", || case.sql.is_true(&attempts(1)));
    for command in ["parked list", "status", "doctor", "replay --all --dry-run"] {
        let command = case.scene.walpost(command).env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port));
        printed += &command.output(seconds(60)).stdout;
    }
    relay.stop();
    printed += &relay.log();
    assert!(printed.contains("1 message") && printed.contains("1 broker"), "{printed}");
    let words: Vec<&str> = printed.split([' ', '\n', ',', ':', ';', '"', '(', ')']).collect();
    let plurals = ["messages", "rows", "records", "keys", "times", "brokers", "partitions", "replicas", "topics"];
    for pair in words.windows(2) {
        assert!(pair[0] != "1" || !plurals.contains(&pair[1]), "{pair:?} in {printed}");
    }
    assert!(!printed.contains("which hold ") && !printed.contains("publishes them"), "{printed}");
}

#[test]
fn a_restart_of_the_kafka_client_is_called_that() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let case = Case::new(&postgres, kafka);
    let relay = case.scene.walpost("run").spawn();
    case.insert([1]);
    case.wait_arrived(&[1]);
    // The relay does not know the new limit, so a delivery fails.
    kafka.alter_topic(&case.topic, &[("max.message.bytes", "100")]);
    wait_for(seconds(60), "a log line about the restart", || {
        case.insert([2]);
        relay.log().contains("the Kafka client is restarted")
    });
    relay.stop();
}
