//! Whichever replica an operator asks, the answer says whether rows are published.

use kit::*;

fn status_of(fixture: &OutboxFixture, relay: &Walpost, arguments: &str) -> CommandOutput {
    fixture.walpost(arguments).env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).output(seconds(30))
}

fn wait_leader_state(standby: &Walpost, state: &str) {
    standby.wait_status(seconds(40), "the leader's state", |status| {
        (status["leader"]["state"] == state && status["reason"].as_str()?.contains(state)).then_some(())
    });
}

#[test]
fn a_standby_and_doctor_report_what_blocks_the_leader_slow() {
    let (kafka, postgres) = (Kafka::shared_without_auto_create(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let start = || fixture.walpost("run").env("WALPOST_TOPICS_CREATE", "never").spawn();
    let leader = start();
    leader.wait_streaming();
    let standby = start();
    let aggregate = format!("missing{}", unique());
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{aggregate}', '1', 'E', '{{}}')"
    ));
    let topic = format!("outbox.event.{aggregate}");
    wait_leader_state(&standby, "waiting_for_topic");

    let (is_ready, answer) = standby.readyz();
    assert!(is_ready && answer.contains(&topic), "a rollout may continue: {answer}");
    let status = status_of(&fixture, &standby, "status --check");
    assert_eq!(status.code, 1, "{status:?}");
    for part in [&topic, &format!("pid {})", leader.pid()), "/runbook#state-waiting_for_topic"] {
        assert!(status.stdout.contains(part), "{part} in\n{}", status.stdout);
    }
    let first_line = status.stdout.lines().next().unwrap_or_default();
    assert!(first_line.contains(&format!("`walpost status --http 127.0.0.1:{}`", leader.port)), "{status:?}");
    assert!(!status.stdout.contains("oldest row") && !status.stdout.contains("since startup"), "{status:?}");
    assert_eq!(status_of(&fixture, &standby, "status").code, 0);
    assert_eq!(status_of(&fixture, &leader, "status --check").code, 1);
    let (_, page) = standby.get("/").expect("the page");
    assert!(page.contains(&topic) && page.contains("state bad") && !page.contains("no row is in flight"), "{page}");
    assert!(standby.get("/runbook").expect("the runbook").1.contains("id=\"state-waiting_for_topic\""));
    let doctor = fixture.walpost("doctor --json").output(seconds(60));
    let check = doctor.check("slot.leader");
    assert!(doctor.code == 1 && check.outcome == "fail" && check.saw.contains(&topic), "{check:?}");

    kafka.create_topic(&topic, 1, &[]);
    wait_leader_state(&standby, "streaming");
    assert_eq!(status_of(&fixture, &standby, "status --check").code, 0);
    leader.stop();
    standby.wait_streaming();
    assert!(standby.status()["leader"].is_null());
}
