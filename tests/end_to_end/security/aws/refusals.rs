//! A real broker refuses logins with the messages of MSK, or because the principal has changed.

use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use super::services::{self, IDENTITY, REGION};
use kit::*;

#[test]
#[ignore = "slow: waits for the timeout of a refused command, and for tokens to expire"]
fn temporary_refusals_are_not_blamed_on_the_policy_and_lose_nothing() {
    let refusal = Arc::new(Mutex::new(None::<&str>));
    let current = refusal.clone();
    let validator = serve(move |_| {
        let now = UNIX_EPOCH.elapsed().expect("a clock").as_millis();
        // As with EKS Pod Identity, each renewal has another session name.
        current
            .lock()
            .expect("no panic")
            .map_or_else(|| format!("{} session-{now}", now + 8000), |it| format!("0 {it}"))
    });
    let authority = CertificateAuthority::new("walpost tests");
    let kafka = Kafka::builder()
        .secure(authority.issue(&["localhost"]), &authority)
        .token_validator(&validator)
        .property("connections.max.reauth.ms=3600000")
        .start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    fixture.walpost("setup").succeeds(seconds(30));
    let (endpoints, home) = (services::credential_endpoints(), new_dir("home"));
    let command = |arguments| {
        fixture
            .walpost(arguments)
            .env_path("HOME", &home)
            .env("AWS_CONTAINER_CREDENTIALS_FULL_URI", format!("{endpoints}/container"))
            .env("AWS_CONTAINER_AUTHORIZATION_TOKEN", IDENTITY)
            .env("AWS_ENDPOINT_URL", &endpoints)
            .env("AWS_REGION", REGION)
            .env("WALPOST_BROKERS", kafka.secure_bootstrap())
            .env_path("WALPOST_KAFKA_SSL_CA_LOCATION", &authority.path)
            .env("WALPOST_KAFKA_AWS_IAM", "true")
            // The direct producer never logs in again on the same connection, so its principal cannot change.
            .env("WALPOST_KAFKA_PRODUCER", "librdkafka")
    };
    for (text, explanation) in [("Session too short", "about to expire"), ("Too many connects", "reconnect.backoff")] {
        *refusal.lock().expect("no panic") = Some(text);
        let check = command("doctor --json").output(seconds(60)).check("kafka.reach");
        assert!(check.saw.contains(explanation) && !check.remedy.contains("policy"), "{check:?}");
    }

    let (relay, workload) =
        (command("run").spawn(), fixture.workload().transactions_per_second(20).largest_transaction(5));
    let load = workload.start();
    relay.wait_log("Too many connects", seconds(40));
    *refusal.lock().expect("no panic") = None;
    relay.wait_log("Cannot change principals", seconds(60));
    relay.wait_published(relay.published() + 100, seconds(40));
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    relay.stop();
    assert!(!relay.log().contains("IAM policy"), "{}", relay.log());
    kafka.verify(&workload, &expected).assert_at_least_once();
}
