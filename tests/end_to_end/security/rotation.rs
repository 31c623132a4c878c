//! Kafka's passwords and certificates are replaced while the relay runs.

use std::fs;

use openssl::pkcs12::Pkcs12;
use openssl::pkey::PKey;
use openssl::x509::X509;

use kit::*;

const ACCEPTED: &str = "Kafka has accepted the renewed credentials";
const UNUSABLE: &str = "cannot be used yet";

fn key_store(certificate: &Certificate, password: &str) -> Vec<u8> {
    let key = PKey::private_key_from_pem(certificate.key_pem.as_bytes()).expect("a key");
    let certificate = X509::from_pem(certificate.chain_pem.as_bytes()).expect("a certificate");
    Pkcs12::builder().pkey(&key).cert(&certificate).build2(password).and_then(|it| it.to_der()).expect("a key store")
}

/// Applies `change`, waits for one more log line that contains `line`, and then waits for newer rows.
#[track_caller]
fn after(relay: &Walpost, line: &str, change: impl FnOnce()) {
    let before = relay.log().matches(line).count();
    change();
    wait_for(seconds(40), line, || relay.log().matches(line).count() > before);
    relay.wait_published(relay.published() + 100, seconds(40));
}

#[track_caller]
fn wait_refused_certificate(relay: &Walpost) {
    wait_for(seconds(30), "the refused certificate to be named", || {
        relay.get("/readyz").is_ok_and(|(_, body)| body.contains("refused the client certificate"))
    });
}

#[test]
fn renewed_passwords_and_certificates_are_used_without_a_restart_or_a_stall_slow() {
    let authority = CertificateAuthority::new("walpost tests");
    let kafka = Kafka::builder()
        .secure(authority.issue(&["localhost"]), &authority)
        .property("listener.name.secure.ssl.client.auth=required\nconnections.max.reauth.ms=5000")
        .start();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    fixture.walpost("setup --shards 2").succeeds(seconds(30));
    let dir = new_dir("credentials");
    let write = |name: &str, contents: &[u8]| fs::write(dir.join(name), contents).expect("a writable folder");
    let write_pem = |certificate: &Certificate| {
        write("tls.crt", certificate.chain_pem.as_bytes());
        write("tls.key", certificate.key_pem.as_bytes());
    };
    let write_store = |certificate: &Certificate, password: &str| {
        write("user.p12", &key_store(certificate, password));
        write("user.password", password.as_bytes());
    };
    let run = |arguments| {
        fixture
            .walpost(arguments)
            .env("WALPOST_BROKERS", kafka.secure_bootstrap())
            .args("-X security.protocol=sasl_ssl -X sasl.mechanism=SCRAM-SHA-256")
            .env("WALPOST_KAFKA_SASL_USERNAME", SCRAM_USER)
            .env_path("WALPOST_KAFKA_SSL_CA_LOCATION", &authority.path)
            .env_path("WALPOST_KAFKA_SASL_PASSWORD_FILE", &dir.join("password"))
    };
    let expired = authority.issue_until(&["relay"], 2001);
    write("password", SCRAM_PASSWORD.as_bytes());
    write_pem(&expired);
    let workload = fixture.workload().transactions_per_second(20).largest_transaction(5);
    let relay = run("run")
        .env_path("WALPOST_KAFKA_SSL_CERTIFICATE_LOCATION", &dir.join("tls.crt"))
        .env_path("WALPOST_KAFKA_SSL_KEY_PEM_FILE", &dir.join("tls.key"))
        .spawn();
    wait_refused_certificate(&relay);
    write_pem(&authority.issue(&["relay"]));
    relay.wait_streaming();
    let load = workload.start();

    // The certificate is replaced, but not yet its key. New sessions need new producers, which use the previous pair.
    let renewed = authority.issue_until(&["relay"], 4001);
    let expiry = || relay.metric("walpost_certificate_not_after_timestamp_seconds", "kafka").expect("the metric");
    let first_expiry = expiry();
    after(&relay, UNUSABLE, || write("tls.crt", renewed.chain_pem.as_bytes()));
    assert_eq!(expiry(), first_expiry, "the metric shows the certificate that is in use");
    let walsenders = "select string_agg(pid::text, ',') from pg_stat_replication";
    let (sql, terminated) = (fixture.sql(), fixture.sql().value(walsenders));
    sql.execute("select pg_terminate_backend(pid) from pg_stat_replication");
    let replaced = format!("select count(*) = 2 from pg_stat_replication where pid not in ({terminated})");
    wait_for(seconds(40), "new sessions", || sql.is_true(&replaced));
    relay.wait_published(relay.published() + 100, seconds(40));
    after(&relay, ACCEPTED, || write_pem(&renewed));
    assert!(expiry() > first_expiry);

    // The file has the new password before the broker does. The broker then refuses the old one within five seconds.
    after(&relay, UNUSABLE, || write("password", b"planted-secret"));
    // From here on there is a moment without a valid password, and its length depends on the machine.
    relay.assert_never_stalled();
    after(&relay, ACCEPTED, || kafka.configure("users", SCRAM_USER, "SCRAM-SHA-256=[password=planted-secret]"));
    hold(seconds(6), "the relay runs", || relay.is_running());
    relay.wait_published(relay.published() + 100, seconds(40));
    assert!(relay.metric("walpost_retries_total", "credentials") >= Some(4.0), "each shard replaces its producer");
    relay.stop();
    assert!(!relay.log().contains("planted-secret"), "{}", relay.log());

    // Strimzi replaces a key store and its password together.
    write_store(&expired, "first");
    let with_store = |arguments| {
        run(arguments)
            .producer(Producer::Direct)
            .env_path("WALPOST_KAFKA_SSL_KEYSTORE_LOCATION", &dir.join("user.p12"))
            .env_path("WALPOST_KAFKA_SSL_KEYSTORE_PASSWORD_FILE", &dir.join("user.password"))
    };
    let expected = load.stop();
    let check = with_store("doctor --json").output(seconds(60)).check("certificates");
    assert!(check.outcome == "fail" && check.saw.contains("user.p12, which walpost presents to Kafka"), "{check:?}");
    let relay = with_store("run").spawn();
    wait_refused_certificate(&relay);
    write_store(&renewed, "second");
    relay.wait_streaming();
    kafka.wait_arrived(&workload, &expected, seconds(40));
    relay.stop();
    // After a new session, shards may publish a row twice.
    kafka.verify_shards(2, &workload, &expected).assert_at_least_once();
}
