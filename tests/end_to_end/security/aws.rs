//! IAM logins to a real broker and a real Postgres, with each source of the AWS credential chain.

use std::collections::BTreeSet;
use std::fs;

use kit::*;

mod chain;
mod refusals;
mod services;

use services::{AcceptedLogins, IDENTITY, REGION, SECRET, SESSION};

#[test]
fn iam_tokens_are_signed_with_each_source_of_credentials_and_renewed_under_load_slow() {
    let (authority, logins) = (CertificateAuthority::new("walpost tests"), AcceptedLogins::default());
    let certificate = authority.issue(&["localhost"]);
    let kafka = Kafka::builder()
        .secure(certificate.clone(), &authority)
        .token_validator(&services::msk_validator(logins.clone()))
        .property("connections.max.reauth.ms=3600000")
        .start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    fixture.walpost("setup --shards 2").succeeds(seconds(30));
    let (port, endpoints) =
        (services::rds_proxy(postgres.port, &certificate, logins.clone()), services::credential_endpoints());
    let home = new_dir("home");
    fs::write(home.join("identity"), IDENTITY).expect("a writable folder");
    let profile = format!("[shop]\naws_access_key_id = PROFILE\naws_secret_access_key = {SECRET}\n");
    fs::write(home.join("credentials"), profile).expect("a writable folder");
    // The instance metadata service is the last source. Every case uses the imitation of it.
    let command = |arguments| {
        fixture
            .walpost(arguments)
            .env_path("HOME", &home)
            .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &endpoints)
            .env("AWS_EC2_METADATA_DISABLED", "false")
            .env("AWS_ENDPOINT_URL_STS", &endpoints)
            .env("AWS_REGION", REGION)
            .env("WALPOST_DATABASE_URL", format!("postgres://postgres@localhost:{port}/{}", fixture.name))
            .env("WALPOST_POSTGRES_AWS_IAM", "true")
            .env("WALPOST_BROKERS", kafka.secure_bootstrap())
            .env_path("WALPOST_KAFKA_SSL_CA_LOCATION", &authority.path)
            .env("WALPOST_KAFKA_AWS_IAM", "true")
    };
    let take_logins = || BTreeSet::from_iter(std::mem::take(&mut *logins.lock().expect("no panic")));
    let doctor = || command("doctor --json").env("WALPOST_LOG_LEVEL", "trace");
    let variables = |secret| doctor().env("AWS_ACCESS_KEY_ID", "VARIABLE").env("AWS_SECRET_ACCESS_KEY", secret);
    let web = |file| {
        doctor()
            .env("AWS_ROLE_ARN", "arn:aws:iam::1:role/relay")
            .env_path("AWS_WEB_IDENTITY_TOKEN_FILE", &home.join(file))
    };
    for (key, doctor) in [
        ("VARIABLE", variables(SECRET)),
        (
            "PROFILE",
            doctor().env("AWS_PROFILE", "shop").env_path("AWS_SHARED_CREDENTIALS_FILE", &home.join("credentials")),
        ),
        ("WEB", web("identity")),
        ("INSTANCE", doctor()),
    ] {
        let output = doctor.output(seconds(60));
        assert_eq!(take_logins(), [("kafka-cluster", key.to_owned()), ("rds-db", key.to_owned())].into(), "{output:?}");
        assert_eq!(output.check("kafka.reach").outcome, "ok");
        assert!(!format!("{output:?}").contains("planted"), "a secret was shown: {output:?}");
    }
    let refused = variables("wrong").output(seconds(60));
    assert!(refused.check("kafka.reach").remedy.contains("kafka-cluster:Connect"), "{refused:?}");
    assert!(refused.stdout.contains("rds-db:connect"), "{refused:?}");
    // A source that fails is not replaced by the next one, which has another role.
    let check = web("missing").output(seconds(60)).check("kafka.reach");
    assert!(check.saw.contains("from the web identity"), "{check:?}");
    std::fs::write(home.join("process"), "[default]\ncredential_process = /bin/echo nothing\n").expect("a file");
    let check = doctor().env_path("AWS_CONFIG_FILE", &home.join("process")).output(seconds(60)).check("kafka.reach");
    assert!(check.saw.contains("credential_process printed no valid credentials"), "{check:?}");
    assert_eq!(take_logins(), BTreeSet::new());

    let workload = fixture.workload().transactions_per_second(20).largest_transaction(5);
    let relay = command("run")
        .env("AWS_CONTAINER_CREDENTIALS_FULL_URI", format!("{endpoints}/container"))
        .env_path("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &home.join("identity"))
        .spawn();
    let load = workload.start();
    let keys = |service| {
        let logins = logins.lock().expect("no panic");
        BTreeSet::from_iter(logins.iter().filter(|(to, _)| *to == service).map(|(_, key)| key.clone())).len() as u64
    };
    wait_count(seconds(40), "credentials in logins to Kafka", 4, || keys("kafka-cluster"));
    let before = keys("rds-db");
    fixture.sql().execute("select pg_terminate_backend(pid) from pg_stat_replication");
    wait_for(seconds(40), "a login to Postgres with new credentials", || keys("rds-db") > before);
    relay.wait_published(relay.published() + 100, seconds(40));
    let expected = load.stop();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    relay.stop();
    assert!(take_logins().iter().all(|(_, key)| key.starts_with("CONTAINER")));
    assert!(![SECRET, SESSION].iter().any(|it| relay.log().contains(it)), "{}", relay.log());
    relay.assert_never_stalled();
    // After a new session, shards may publish a row twice.
    kafka.verify_shards(2, &workload, &expected).assert_at_least_once();
}
