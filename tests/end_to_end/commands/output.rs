//! The output of commands is accurate and is printed only once.

use kit::*;

const LARAVEL_ROW: &str = "insert into outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload) \
                           values (gen_random_uuid(), current_database(), 'a', 'Placed', '{}')";

fn drop_slot(outbox: &NumberedOutbox) {
    outbox.sql.execute(&format!("select pg_drop_replication_slot('{}')", outbox.fixture.name));
}

#[test]
fn doctor_names_a_last_relay_only_after_one_has_run() {
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, Kafka::shared(), TablePreset::Walpost);
    let before = fixture.walpost("doctor").output(seconds(60)).stdout;
    assert!(before.contains("no relay has streamed") && !before.contains("the last relay"), "{before}");
    fixture.catch_up(seconds(60));
    let after = fixture.walpost("doctor").output(seconds(60)).stdout;
    assert!(!after.contains("no relay has streamed") && after.contains("the last relay"), "{after}");
}

#[test]
fn a_run_until_caught_up_prints_its_error_once() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
    drop_slot(&outbox);
    let run = outbox.fixture.walpost("run --until-caught-up");
    let failures = [
        (run.clone(), "no longer exists"),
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
    let fixture = OutboxFixture::new(&postgres, Kafka::shared(), TablePreset::Laravel);
    fixture.sql().execute(LARAVEL_ROW);
    let log = fixture.walpost("run --until-caught-up").succeeds(seconds(60)).stderr;
    assert!(log.lines().filter(|line| line.contains("preset")).all(|line| line.contains("laravel")), "{log}");
}

#[test]
fn a_comparison_and_its_log_line_count_the_same_messages() {
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, Kafka::shared(), TablePreset::Laravel);
    let sql = fixture.sql();
    let output = std::thread::scope(|scope| {
        let tail = scope.spawn(|| fixture.walpost("tail --compare --seconds 6").output(seconds(60)));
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
    let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
    outbox.insert([1]);
    drop_slot(&outbox);
    let slot = &outbox.fixture.name;
    for command in ["recover", "teardown"] {
        let wrong = outbox.fixture.walpost(command).typing("y\n", seconds(60));
        assert_eq!(wrong.code, 1, "{wrong:?}");
        assert!(wrong.stdout.replace('`', "").contains(&format!("Type {slot} to ")), "{wrong:?}");
        assert!(wrong.stderr.contains(&format!("the answer was not {slot}")), "{wrong:?}");
        let right = outbox.fixture.walpost(command).typing(&format!("{slot}\n"), seconds(60));
        assert_eq!(right.code, 0, "{right:?}");
    }
    assert_eq!(outbox.arrived(), [1]);
}

#[test]
fn a_prompt_stays_out_of_the_json_result() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "");
    outbox.run("setup");
    assert_eq!(outbox.run("replay --all --json").json()["published"], 0);
    assert_eq!(outbox.run("prune --older-than 0s --json").json()["deleted"], 0);
    outbox.add("a b");
    // Pruning needs the horizon, which a run can leave behind its last rows if it ends as soon as it has caught up.
    let relay = outbox.walpost("run").spawn();
    outbox.wait_horizon();
    relay.stop();
    let confirmed = |command: &str| {
        let output = outbox.walpost(command).typing("yes\n", seconds(60));
        assert!(
            output.code == 0 && ["Type yes to", "[y/N]"].iter().any(|prompt| output.stderr.contains(prompt)),
            "{output:?}"
        );
        output.json()
    };
    assert_eq!(confirmed("replay --all --json")["published"], 2);
    assert_eq!(confirmed("prune --older-than 0s --include-earlier --json")["deleted"], 2);
    outbox.add_too_large();
    outbox.catch_up();
    assert_eq!(confirmed("parked discard --all --json")["ids"].as_array().map(Vec::len), Some(1));
}

#[test]
fn a_restart_of_the_kafka_client_is_logged() {
    let kafka = Kafka::shared();
    let postgres = Postgres::start_major(MAJOR);
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let relay = outbox.fixture.walpost("run").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    // The relay does not know the new limit, so a delivery fails.
    kafka.alter_topic(&outbox.topic, &[("max.message.bytes", "100")]);
    wait_for(seconds(60), "a log line about the restart", || {
        outbox.insert([2]);
        relay.log().contains("walpost restarts the Kafka producer")
    });
    relay.stop();
}
