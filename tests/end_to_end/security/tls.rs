//! TLS and authentication with both servers, using certificates that the test issues.

use kit::*;

const PASSWORD: &str = "p@ss wörd/#%";

/// The password in its percent-encoded form.
const PASSWORD_IN_URL: &str = "p%40ss%20w%C3%B6rd%2F%23%25";

/// A Postgres server with TLS, and the CA that issued its certificate.
struct SecuredPostgres {
    postgres: Postgres,
    authority: CertificateAuthority,
    fixture: OutboxFixture,
}

impl SecuredPostgres {
    /// Starts a Postgres server whose role `relay` must use TLS and SCRAM. Its certificate names only `localhost`.
    fn new(kafka: &Kafka, authority: CertificateAuthority) -> SecuredPostgres {
        let postgres = Postgres::builder(MAJOR)
            .tls(authority.issue(&["localhost"]))
            .hba("hostssl all relay 127.0.0.1/32 scram-sha-256")
            .hba("host all relay all reject")
            .start();
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        fixture.sql().execute(&format!("create role relay login superuser password '{PASSWORD}'"));
        fixture.walpost("setup").succeeds(seconds(30));
        SecuredPostgres { postgres, authority, fixture }
    }

    fn url(&self, host: &str, parameters: &str) -> String {
        let (port, database) = (self.postgres.port, &self.fixture.name);
        format!("postgres://relay:{PASSWORD_IN_URL}@{host}:{port}/{database}?{parameters}")
    }

    fn root(&self) -> String {
        format!("sslrootcert={}", self.authority.path.display())
    }
}

#[test]
fn rows_arrive_with_tls_and_scram_on_both_sides() {
    let (kafka, authority) = (Kafka::shared_with_scram(), CertificateAuthority::shared());
    let secured = SecuredPostgres::new(kafka, authority);
    let workload = secured.fixture.workload().rows(1_000);
    let expected = workload.run();
    let password_file = new_dir("secret").join("password");
    std::fs::write(&password_file, format!("{SCRAM_PASSWORD}\n")).expect("a file for the password");
    let run = secured
        .fixture
        .walpost("run --until-caught-up")
        .env("WALPOST_DATABASE_URL", secured.url("localhost", &format!("sslmode=verify-full&{}", secured.root())))
        .env("WALPOST_BROKERS", kafka.secure_bootstrap())
        .env("WALPOST_KAFKA_SECURITY_PROTOCOL", "SASL_SSL")
        .env("WALPOST_KAFKA_SASL_MECHANISM", "SCRAM-SHA-256")
        .env("WALPOST_KAFKA_SASL_USERNAME", SCRAM_USER)
        .env("WALPOST_KAFKA_SSL_CA_LOCATION", secured.authority.path.to_str().expect("a plain path"));
    let output = run
        .clone()
        .env("WALPOST_KAFKA_SASL_PASSWORD_FILE", password_file.to_str().expect("a plain path"))
        .succeeds(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
    for secret in [PASSWORD, PASSWORD_IN_URL, SCRAM_PASSWORD] {
        assert!(!output.stderr.contains(secret) && !output.stdout.contains(secret), "a secret was shown");
    }

    workload.run();
    let refused = run.env("WALPOST_KAFKA_SASL_PASSWORD", "wrong").spawn();
    refused.wait_log("SASL", seconds(30));
    refused.sigterm();
    assert_eq!(refused.wait_exit(seconds(40)), 75, "the relay has not caught up");
    let topics = workload.topics();
    assert_eq!(kafka.count(&topics.each_ref().map(String::as_str)), expected.len() as u64);
}

#[test]
fn each_sslmode_does_what_libpq_does() {
    let secured = SecuredPostgres::new(Kafka::shared(), CertificateAuthority::new("walpost tests"));
    let (right, wrong) =
        (secured.root(), format!("sslrootcert={}", CertificateAuthority::new("another").path.display()));
    let cases = [
        // The server rejects connections without TLS.
        ("localhost", "sslmode=disable".to_owned(), false),
        ("localhost", "sslmode=allow".to_owned(), true),
        ("localhost", "sslmode=prefer".to_owned(), true),
        ("localhost", "sslmode=require".to_owned(), true),
        // As in libpq, a root certificate makes `require` verify.
        ("localhost", format!("sslmode=require&{wrong}"), false),
        ("localhost", format!("sslmode=verify-ca&{right}"), true),
        ("localhost", format!("sslmode=verify-ca&{wrong}"), false),
        ("127.0.0.1", format!("sslmode=verify-ca&{right}"), true),
        ("localhost", format!("sslmode=verify-full&{right}"), true),
        ("localhost", format!("sslmode=verify-full&{wrong}"), false),
        // The certificate does not name the address.
        ("127.0.0.1", format!("sslmode=verify-full&{right}"), false),
    ];
    for (host, parameters, accepted) in cases {
        let setup = secured.fixture.walpost("setup").env("WALPOST_DATABASE_URL", secured.url(host, &parameters));
        let output = setup.output(seconds(30));
        assert_eq!(output.code == 0, accepted, "{host} {parameters}: {output:?}");
        assert!(
            !output.stderr.contains(PASSWORD) && !output.stderr.contains(PASSWORD_IN_URL),
            "the password was shown"
        );
    }
}

/// Channel binding ties SCRAM to the server's certificate, so an intermediary with another certificate is detected.
#[test]
fn channel_binding_can_be_demanded() {
    let secured = SecuredPostgres::new(Kafka::shared(), CertificateAuthority::new("walpost tests"));
    let parameters = format!("sslmode=verify-full&{}&channel_binding=require", secured.root());
    let url = secured.url("localhost", &parameters);
    secured.fixture.walpost("run --until-caught-up").env("WALPOST_DATABASE_URL", url).succeeds(seconds(40));
}

/// No password is used. The servers authenticate the relay by its client certificate, and by a token from a token
/// endpoint.
#[test]
fn client_certificates_and_oauth_tokens_replace_passwords_slow() {
    let authority = CertificateAuthority::new("walpost tests");
    let relay = authority.issue(&["relay"]);
    let [chain, key, root] =
        [&relay.chain_path, &relay.key_path, &authority.path].map(|path| path.to_str().expect("a path"));
    let postgres = Postgres::builder(MAJOR)
        .tls(authority.issue(&["localhost"]))
        .conf(&format!("ssl_ca_file = '{root}'"))
        .hba("hostssl all relay 127.0.0.1/32 cert")
        .hba("host all relay all reject")
        .start();
    let kafka = Kafka::builder()
        .secure(authority.issue(&["localhost"]), &authority)
        .property("listener.name.secure.ssl.client.auth=required")
        .property(OAUTHBEARER)
        .start();
    let fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    fixture.sql().execute("create role relay login superuser");
    fixture.walpost("setup").succeeds(seconds(30));
    let workload = fixture.workload().rows(100);
    let expected = workload.run();
    let tokens = serve(|request| {
        let body = String::from_utf8_lossy(&request.body);
        assert!(request.line.starts_with("POST /token") && body.contains("grant_type=client_credentials"));
        token_response()
    });
    let address = format!(
        "postgres://relay@localhost:{}/{}?sslmode=verify-full&sslrootcert={root}&sslcert={chain}&sslkey={key}",
        postgres.port, fixture.name
    );
    let run = fixture
        .walpost("run --until-caught-up")
        .env("WALPOST_DATABASE_URL", address)
        .env("WALPOST_BROKERS", kafka.secure_bootstrap())
        .env("WALPOST_KAFKA_SECURITY_PROTOCOL", "SASL_SSL")
        .env("WALPOST_KAFKA_SSL_CA_LOCATION", root)
        .env("WALPOST_KAFKA_SSL_CERTIFICATE_LOCATION", chain)
        .env("WALPOST_KAFKA_SSL_KEY_LOCATION", key)
        .env("WALPOST_KAFKA_SASL_MECHANISM", "OAUTHBEARER")
        .producer(Producer::Direct)
        .env("WALPOST_KAFKA_SASL_OAUTHBEARER_METHOD", "oidc")
        .env("WALPOST_KAFKA_SASL_OAUTHBEARER_CLIENT_ID", "walpost")
        .env("WALPOST_KAFKA_SASL_OAUTHBEARER_CLIENT_SECRET", "planted-secret")
        .env("WALPOST_KAFKA_SASL_OAUTHBEARER_TOKEN_ENDPOINT_URL", format!("{tokens}/token"));
    let output = run.succeeds(seconds(60));
    assert!(!output.stderr.contains("planted-secret"), "a secret was shown");
    kafka.verify(&workload, &expected).assert_exactly_once();
}

fn token_response() -> String {
    let now = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_secs();
    let part = |json: String| {
        let text = openssl::base64::encode_block(json.as_bytes());
        text.trim_end_matches('=').replace('+', "-").replace('/', "_")
    };
    let claims = format!("{{\"sub\":\"relay\",\"iat\":{now},\"exp\":{}}}", now + 300);
    let token = format!("{}.{}.", part("{\"alg\":\"none\"}".to_owned()), part(claims));
    format!("{{\"access_token\":\"{token}\",\"token_type\":\"Bearer\",\"expires_in\":300}}")
}

#[test]
fn a_token_endpoint_is_verified_against_the_system_or_configured_ca_certificates_slow() {
    let authority = CertificateAuthority::new("walpost tests");
    let root = authority.path.to_str().expect("a path");
    let kafka = Kafka::builder().secure(authority.issue(&["localhost"]), &authority).property(OAUTHBEARER).start();
    let postgres = Postgres::start_major(MAJOR);
    let outbox = NumberedOutbox::new(&postgres, &kafka);
    let run = || {
        let endpoint = serve_tls(&authority.issue(&["localhost"]), |_| token_response());
        outbox
            .fixture
            .walpost("run --until-caught-up")
            .env("WALPOST_BROKERS", kafka.secure_bootstrap())
            .env("WALPOST_KAFKA_SECURITY_PROTOCOL", "SASL_SSL")
            .env("WALPOST_KAFKA_SSL_CA_LOCATION", root)
            .env("WALPOST_KAFKA_SASL_MECHANISM", "OAUTHBEARER")
            .env("WALPOST_KAFKA_SASL_OAUTHBEARER_METHOD", "oidc")
            .env("WALPOST_KAFKA_SASL_OAUTHBEARER_CLIENT_ID", "walpost")
            .env("WALPOST_KAFKA_SASL_OAUTHBEARER_CLIENT_SECRET", "secret")
            .env("WALPOST_KAFKA_SASL_OAUTHBEARER_TOKEN_ENDPOINT_URL", format!("{endpoint}/token"))
    };

    // The system's CA certificates are found, or the error would differ, and they do not include the test's CA.
    outbox.insert([0]);
    let distrusting = run().producer(Producer::Librdkafka).spawn();
    distrusting.wait_log("unable to get local issuer certificate", seconds(30));
    distrusting.kill9();
    assert!(outbox.arrived().is_empty());

    let variables = ["WALPOST_KAFKA_HTTPS_CA_LOCATION", "SSL_CERT_FILE"];
    let cases = [Producer::Librdkafka, Producer::Direct].map(|producer| variables.map(|variable| (producer, variable)));
    for (row, (producer, variable)) in (1..).zip(cases.concat()) {
        outbox.insert([row]);
        run().producer(producer).env(variable, root).succeeds(seconds(60));
        outbox.wait_arrived(&Vec::from_iter(0..=row));
    }
}
