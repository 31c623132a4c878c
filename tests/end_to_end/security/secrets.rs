//! Secrets never appear in any output. Each test plants one wherever walpost accepts one and searches all output for
//! it: in normal operation, after a failed login, and when the secret was put in the wrong place.

use std::fs;

use openssl::pkey::PKey;
use openssl::symm::Cipher;

use kit::*;

/// A marker that every secret chosen by the test contains.
const MARK: &str = "hunter2";

const ROLE_PASSWORD: &str = "hunter2-of-the-role";
const KEY_PASSWORD: &str = "hunter2-of-the-key";

#[track_caller]
fn assert_silent(what: &str, said: &str) {
    let shown = said.lines().find(|line| line.contains(MARK) || line.contains(SCRAM_PASSWORD));
    assert!(shown.is_none(), "{what} shows a secret: {}", shown.unwrap_or_default());
}

/// Runs a command, and asserts that neither of its outputs contains a secret.
#[track_caller]
fn silent(placement: &str, command: &WalpostCommand) -> CommandOutput {
    let output = command.output(seconds(90));
    assert_silent(&format!("{placement}, stdout"), &output.stdout);
    assert_silent(&format!("{placement}, stderr"), &output.stderr);
    output
}

/// Postgres and Kafka servers that require passwords, with a password-protected client key, for checking that no secret
/// is printed.
struct SecuredServers {
    kafka: &'static Kafka,
    postgres: Postgres,
    fixture: OutboxFixture,
    /// The Kafka properties that are not secret.
    plain: Vec<(&'static str, String)>,
}

impl SecuredServers {
    fn new() -> SecuredServers {
        let (kafka, authority) = (Kafka::shared_with_scram(), CertificateAuthority::shared());
        let postgres = Postgres::builder(MAJOR).hba("host all relay 127.0.0.1/32 scram-sha-256").start();
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        fixture.sql().execute(&format!("create role relay login superuser password '{ROLE_PASSWORD}'"));
        let client = authority.issue(&["relay"]);
        let key = PKey::private_key_from_pem(client.key_pem.as_bytes()).expect("a key");
        let locked = key.private_key_to_pem_pkcs8_passphrase(Cipher::aes_256_cbc(), KEY_PASSWORD.as_bytes());
        fs::write(&client.key_path, locked.expect("a locked key")).expect("writing the key");
        let path = |path: &std::path::Path| path.to_str().expect("a plain path").to_owned();
        let plain = vec![
            ("security.protocol", "SASL_SSL".to_owned()),
            ("sasl.mechanism", "SCRAM-SHA-256".to_owned()),
            ("sasl.username", SCRAM_USER.to_owned()),
            ("ssl.ca.location", path(&authority.path)),
            ("ssl.certificate.location", path(&client.chain_path)),
            ("ssl.key.location", path(&client.key_path)),
        ];
        SecuredServers { kafka, postgres, fixture, plain }
    }

    fn url(&self, login: &str) -> String {
        format!("postgres://{login}@127.0.0.1:{}/{}", self.postgres.port, self.fixture.name)
    }

    /// Builds a command with all settings except the secrets, and with the most verbose logging.
    fn walpost(&self, arguments: &str) -> WalpostCommand {
        let command = walpost(arguments).slot(&self.fixture.name).env("WALPOST_BROKERS", self.kafka.secure_bootstrap());
        let command = command.env("WALPOST_LOG_LEVEL", "trace").env("WALPOST_KAFKA_DEBUG", "all");
        self.plain.iter().fold(command, |command, (name, value)| command.env(&variable(name), value))
    }

    fn insert(&self) {
        self.fixture.sql().execute(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers) values ('order', '1', 'e', \
             '1', '{\"traceparent\": \"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\"}')",
        );
    }
}

fn variable(property: &str) -> String {
    format!("WALPOST_KAFKA_{}", property.to_ascii_uppercase().replace('.', "_"))
}

/// A way of passing secrets to walpost: its name, and a function that builds the command.
type SecretPlacement<'a> = (&'static str, Box<dyn Fn(&str) -> WalpostCommand + 'a>);

/// Returns each way of passing the correct secrets.
fn placements(servers: &SecuredServers) -> [SecretPlacement<'_>; 4] {
    let dir = new_dir("secrets");
    let (role, sasl, toml) = (dir.join("role"), dir.join("sasl"), dir.join("walpost.toml"));
    fs::write(&role, ROLE_PASSWORD).expect("a file for a secret");
    fs::write(&sasl, SCRAM_PASSWORD).expect("a file for a secret");
    let text = format!(
        "postgres.url = \"{}\"\npostgres.password = \"{ROLE_PASSWORD}\"\n[kafka.properties]\n\"sasl.password\" = \
         \"{SCRAM_PASSWORD}\"\nssl.key.password = \"{KEY_PASSWORD}\"\n",
        servers.url("relay:hunter2-not-used")
    );
    fs::write(&toml, text).expect("a file of settings");
    let path = |path: &std::path::Path| path.to_str().expect("a plain path").to_owned();
    let (role, sasl, toml) = (path(&role), path(&sasl), path(&toml));
    let with_login = servers.url(&format!("relay:{ROLE_PASSWORD}"));
    [
        (
            "variables",
            Box::new({
                let with_login = with_login.clone();
                move |arguments| {
                    servers
                        .walpost(arguments)
                        .env("WALPOST_DATABASE_URL", format!("{with_login}?sslpassword=hunter2"))
                        .env("PGPASSWORD", "hunter2-not-used")
                        .env("WALPOST_KAFKA_SASL_PASSWORD", SCRAM_PASSWORD)
                        .env("WALPOST_KAFKA_SSL_KEY_PASSWORD", KEY_PASSWORD)
                        .producer(Producer::Librdkafka)
                        .env("WALPOST_KAFKA_SSL_KEYSTORE_PASSWORD", "hunter2")
                        .env("WALPOST_KAFKA_SASL_OAUTHBEARER_CLIENT_SECRET", "hunter2")
                        // Nothing listens on this port, so every export fails.
                        .env("WALPOST_TRACES_ENDPOINT", "http://me:hunter2@127.0.0.1:9")
                        .env("OTEL_EXPORTER_OTLP_HEADERS", "authorization=hunter2")
                }
            }),
        ),
        ("a file of settings", Box::new(move |arguments| servers.walpost(arguments).env("WALPOST_CONFIG", &toml))),
        (
            "flags",
            Box::new(move |arguments| {
                let command = servers.walpost(arguments).args("--database-url").arg(&with_login);
                let command = command.args("-X").arg(format!("sasl.password={SCRAM_PASSWORD}"));
                command.args("-X").arg(format!("ssl.key.password={KEY_PASSWORD}"))
            }),
        ),
        (
            "files of secrets",
            Box::new(move |arguments| {
                servers
                    .walpost(arguments)
                    .env("DATABASE_URL", servers.url("relay"))
                    .env("WALPOST_POSTGRES_PASSWORD_FILE", &role)
                    .env("WALPOST_KAFKA_SASL_PASSWORD_FILE", &sasl)
                    .env("WALPOST_KAFKA_SSL_KEY_PASSWORD", KEY_PASSWORD)
            }),
        ),
    ]
}

#[test]
fn no_command_page_or_log_shows_a_secret_slow() {
    let servers = SecuredServers::new();
    for (index, (placement, command)) in placements(&servers).iter().enumerate() {
        servers.insert();
        let relay = command("run").spawn();
        relay.wait_published(1, seconds(60));
        for page in ["/", "/status", "/metrics", "/readyz", "/livez"] {
            assert_silent(&format!("{placement}, {page}"), &relay.get(page).expect("a page").1);
        }
        silent(placement, &command("status").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)));
        relay.stop();
        assert!(relay.log().len() > 10_000, "the log tells everything");
        assert_silent(&format!("{placement}, the relay's log"), &relay.log());
        let checked = silent(placement, &command("config check"));
        assert_eq!(checked.code, 0, "{}", checked.stdout);
        // Once it is loaded, a secret is handled the same way regardless of its source.
        let more = ["config show --json", "doctor --json", "status", "parked list"];
        let more = if index == 0 { &more[..] } else { &[] };
        for arguments in ["config show", "doctor"].iter().chain(more) {
            let said = silent(placement, &command(arguments));
            assert!(!said.stdout.is_empty(), "{arguments}: {}", said.stderr);
        }
    }

    // These cases have failing logins, or a key that cannot be decrypted.
    let right = &placements(&servers)[0].1;
    let wrong_role = |arguments: &str| right(arguments).env("WALPOST_POSTGRES_PASSWORD", "hunter2-wrong");
    let setup = silent("a wrong password of the role", &wrong_role("setup"));
    assert_eq!(setup.code, 77, "{}", setup.stderr);
    silent("a wrong password of the role", &wrong_role("doctor"));
    for (property, what) in [("sasl.password", "authentication"), ("ssl.key.password", "ssl.key.location")] {
        let doctor = silent(property, &right("doctor").env(&variable(property), "hunter2-wrong"));
        assert_eq!(doctor.code, 1, "{property}: {}", doctor.stdout);
        assert!(doctor.stdout.to_lowercase().contains(what), "{property}: {}", doctor.stdout);
    }
    let relay = right("run").env("WALPOST_KAFKA_SASL_PASSWORD", "hunter2-wrong").spawn();
    relay.wait_log("uthentication fail", seconds(40));
    relay.kill9();
    assert_silent("the log after a failed login", &relay.log());
}

/// librdkafka echoes its configuration in both errors: for an unreachable token endpoint, and for a value that it
/// cannot parse.
#[test]
fn oauth_errors_of_librdkafka_show_no_secret() {
    let doctor = |properties: &[(&str, &str)]| {
        let command =
            walpost("doctor").env("DATABASE_URL", "postgres://127.0.0.1:9/d").env("KAFKA_BROKERS", "127.0.0.1:9");
        let command = command.env("WALPOST_KAFKA_SECURITY_PROTOCOL", "SASL_PLAINTEXT");
        let command = command.env("WALPOST_KAFKA_SASL_MECHANISM", "OAUTHBEARER").producer(Producer::Librdkafka);
        let with = |command: WalpostCommand, (name, value): &(&str, &str)| command.env(&variable(name), *value);
        let output = silent("a token", &properties.iter().fold(command, with));
        assert!(output.stdout.contains("OAUTHBEARER token"), "{}", output.stdout);
        output.stderr
    };
    let log = doctor(&[
        ("sasl.oauthbearer.method", "oidc"),
        ("sasl.oauthbearer.client.id", "walpost"),
        ("sasl.oauthbearer.client.secret", "hunter2"),
        ("sasl.oauthbearer.token.endpoint.url", "http://me:hunter2@127.0.0.1:9/token"),
    ]);
    assert!(log.contains("http://***@127.0.0.1:9/token"), "{log}");
    doctor(&[("enable.sasl.oauthbearer.unsecure.jwt", "true"), ("sasl.oauthbearer.config", "hunter2=x")]);
}

#[test]
fn a_misplaced_secret_is_not_echoed() {
    let address = "postgres://me:hunter2@127.0.0.1:9/d";
    let arguments = [
        "run postgres://me:hunter2@127.0.0.1/d",
        "postgres://me:hunter2@127.0.0.1/d",
        "run --databse-url=postgres://me:hunter2@127.0.0.1/d",
        "run -X sasl.password:hunter2",
        "run -X sasl.password hunter2",
        "run -X sasl.pasword=hunter2",
        "run --password hunter2",
        "run -X hunter2",
        "run -X debug=hunter2",
        "setup --preset hunter2",
        "run --config postgres://me:hunter2@127.0.0.1/d",
    ];
    for arguments in arguments {
        let output = silent(arguments, &walpost(arguments));
        assert!([2, 78].contains(&output.code), "{arguments}: {}", output.stderr);
    }
    let variables = [
        ("WALPOST_DATABASE_URL_FILE", address),
        ("WALPOST_POSTGRES_PASSWORD_FILE", "hunter2"),
        ("WALPOST_POSTGRES_PASWORD", "hunter2"),
        ("WALPOST_BROKERS", "me:hunter2@127.0.0.1:9092"),
        ("WALPOST_BROKERS", address),
        ("WALPOST_TABLE", address),
        ("WALPOST_SLOT", address),
        ("WALPOST_HTTP", address),
        ("WALPOST_TRACES_ENDPOINT", address),
        ("WALPOST_LOG_LEVEL", address),
        ("WALPOST_CONFIG", address),
        ("WALPOST_WINDOW_BYTES", address),
        ("WALPOST_KAFKA_ACKS", address),
        ("WALPOST_KAFKA_DEBUG", "hunter2"),
        ("WALPOST_KAFKA_SSL_CA_LOCATION", "hunter2"),
        // These passwords contain characters that must be escaped or quoted in a connection string.
        ("WALPOST_DATABASE_URL", "postgres://me:hunter2%4@127.0.0.1/d"),
        ("WALPOST_DATABASE_URL", "host=127.0.0.1 password=two hunter2=="),
    ];
    for (name, value) in variables {
        let command = walpost("config check").env("DATABASE_URL", "postgres://127.0.0.1/d").env("KAFKA_BROKERS", "b");
        let output = silent(name, &command.env(name, value));
        assert_eq!(output.code, 78, "{name}={value}: {}", output.stdout);
    }
    let file = new_dir("settings").join("walpost.toml");
    for text in [
        "postgres.password = \"hunter2",
        "postgres.pasword = \"hunter2\"",
        "postgres.password = hunter2",
        "postgres.hunter2 = \"password\"",
        "postgres.password_file = \"hunter2\"",
        "[kafka.properties]\n\"sasl.password_file\" = \"hunter2/x\"",
        "postgres.password = [\"hunter2\"]",
        "kafka.properties.\"sasl.pasword\" = \"hunter2\"",
        "postgres.url = \"postgres://me:hunter2@127.0.0.1:port/d\"",
    ] {
        fs::write(&file, text).expect("a file of settings");
        let output = silent(text, &walpost("config check").env("WALPOST_CONFIG", file.to_str().expect("a plain path")));
        assert_eq!(output.code, 78, "{text}: {}", output.stdout);
    }
}
