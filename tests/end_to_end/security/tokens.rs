//! Short-lived tokens from a command or a file, for both servers.

use std::fs;

use kit::*;

/// Prints an unsigned JSON web token that is valid for six seconds, and notes it in the file `issued` beside the
/// script.
const KAFKA_TOKEN: &str = r#"
cd "$(dirname "$0")"
[ ! -e outage ] || { echo "the identity provider is down" >&2; exit 1; }
part() { printf %s "$1" | base64 -w 0 | tr -d = | tr +/ -_; }
now=$(date +%s)
echo "$(part '{"alg":"none"}').$(part "{\"sub\":\"relay\",\"iat\":$now,\"exp\":$((now + 6))}")." | tee -a issued
"#;

#[test]
fn tokens_are_renewed_under_load_without_a_stall_and_an_outage_of_their_source_is_named_slow() {
    let authority = CertificateAuthority::new("walpost tests");
    // The broker then ends each connection when its token expires, unless the client logs in again.
    let kafka = Kafka::builder()
        .secure(authority.issue(&["localhost"]), &authority)
        .property(OAUTHBEARER)
        .property("connections.max.reauth.ms=3600000")
        .start();
    let postgres = Postgres::builder(MAJOR)
        .tls(authority.issue(&["localhost"]))
        .hba("host all relay 127.0.0.1/32 password")
        .start();
    let fixture = OutboxFixture::without_setup(&postgres, &kafka, TablePreset::Walpost);
    let (dir, sql) = (new_dir("tokens"), fixture.sql());
    let write = |name: &str, contents: &str| fs::write(dir.join(name), contents).expect("a writable folder");
    sql.execute("create role relay login superuser password 'planted-0'; create table billing (like outbox_messages including all)");
    write("walpost.toml", "[tables.\"public.billing\"]\n");
    write("kafka-token", KAFKA_TOKEN);
    write("postgres-token", "planted-0\n");
    let command = |arguments| {
        fixture
            .walpost(arguments)
            .env_path("WALPOST_CONFIG", &dir.join("walpost.toml"))
            .env("WALPOST_LOG_LEVEL", "debug")
            .env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name))
            .env_path("WALPOST_POSTGRES_TOKEN_FILE", &dir.join("postgres-token"))
            .env("WALPOST_BROKERS", kafka.secure_bootstrap())
            .env_path("WALPOST_KAFKA_SSL_CA_LOCATION", &authority.path)
            .env("WALPOST_KAFKA_TOKEN_COMMAND", format!("sh {}", dir.join("kafka-token").display()))
            .env("WALPOST_KAFKA_SASL_OAUTHBEARER_EXTENSIONS", "logicalCluster=one,identityPoolId=two")
    };
    let issued = || fs::read_to_string(dir.join("issued")).unwrap_or_default();
    let without_tls = format!("{}?sslmode=disable", postgres.url_as("relay", &fixture.name));
    let refused = command("setup").env("WALPOST_DATABASE_URL", without_tls).output(seconds(30));
    assert!(refused.code == 78 && refused.stderr.contains("only over TLS"), "{refused:?}");
    command("setup").succeeds(seconds(30));

    let workload = fixture.workload().transactions_per_second(20).largest_transaction(5);
    let (relay, load) = (command("run").spawn(), workload.start());
    relay.wait_published(100, seconds(40));
    wait_count(seconds(30), "tokens", 5, || issued().lines().count() as u64);
    // A new session needs a new token for Postgres, and new clients for Kafka, among them one that reads the topics
    // back.
    let walsender = postgres.walsender(&fixture.name).expect("a walsender");
    write("postgres-token", r#"{"access_token": "planted-1", "expires_in": 3600}"#);
    sql.execute(&format!("alter role relay password 'planted-1'; select pg_terminate_backend({walsender})"));
    wait_for(seconds(40), "a new session", || postgres.walsender(&fixture.name).is_some_and(|pid| pid != walsender));
    relay.wait_published(relay.published() + 100, seconds(40));
    relay.assert_never_stalled();

    write("outage", "");
    relay.wait_log("the previous token is used until it expires", seconds(30));
    wait_for(seconds(60), "the outage to be named", || {
        relay.readyz().1.contains("kafka.token_command provides no token: the command failed")
    });
    let check = command("doctor --json").output(seconds(60)).check("kafka.reach");
    assert!(check.saw.contains("the identity provider is down"), "{check:?}");
    let expected = load.stop();
    fs::remove_file(dir.join("outage")).expect("the file");
    // The first row of a table, for a new topic, needs the admin client.
    let topic = format!("billing-{}", unique());
    sql.execute(&format!(
        "insert into billing (aggregate_type, aggregate_id, event_type, topic, payload) values ('a', 'k', 'e', '{topic}', '1')"
    ));
    kafka.wait_arrived(&workload, &expected, seconds(60));
    wait_for(seconds(40), "the row of the other table", || {
        kafka.topics().contains(&topic) && kafka.count(&[&topic]) == 1
    });
    relay.stop();
    kafka.verify(&workload, &expected).assert_exactly_once();
    let log = relay.log();
    assert!(!issued().lines().chain(["planted-"]).any(|token| log.contains(token)), "a token was logged");
}

/// The broker never asks a client to log in again, so a connection keeps the principal of its first token.
#[test]
fn a_denial_on_a_connection_with_an_old_token_is_not_believed_slow() {
    let authority = CertificateAuthority::new("walpost tests");
    let builder = Kafka::builder().secure(authority.issue(&["localhost"]), &authority);
    let kafka = builder.property(OAUTHBEARER).property(AUTHORIZER).start();
    let postgres = Postgres::start_major(MAJOR);
    let outbox = NumberedOutbox::new(&postgres, &kafka);
    let token = new_dir("tokens").join("token");
    let issue = |principal: &str| {
        let part = |json: &str| {
            let text = openssl::base64::encode_block(json.as_bytes());
            text.replace('=', "").replace('+', "-").replace('/', "_")
        };
        let now = std::time::UNIX_EPOCH.elapsed().expect("a time").as_secs();
        let claims = format!(r#"{{"sub":"{principal}","iat":{now},"exp":{}}}"#, now + 3_600);
        fs::write(&token, format!("{}.{}.", part(r#"{"alg":"none"}"#), part(&claims))).expect("a writable folder");
    };
    kafka.grant("old", "All", &outbox.topic);
    kafka.grant("new", "All", &outbox.topic);
    issue("old");
    let run = outbox.fixture.walpost("run").env("WALPOST_BROKERS", kafka.secure_bootstrap());
    let run =
        run.env_path("WALPOST_KAFKA_SSL_CA_LOCATION", &authority.path).env_path("WALPOST_KAFKA_TOKEN_FILE", &token);
    let relay = run.env("WALPOST_ON_ROUTE_ERROR", "stop").env("WALPOST_LOG_LEVEL", "walpost=debug").spawn();
    outbox.insert([1]);
    outbox.wait_arrived(&[1]);
    let tokens_read = || relay.log().matches("obtained a new token").count();
    let before = tokens_read();
    issue("new");
    wait_for(seconds(30), "the relay to read the new token", || tokens_read() > before);
    kafka.revoke("old", &outbox.topic);
    outbox.insert([2]);
    outbox.wait_arrived(&[1, 2]);
    assert_eq!(relay.metric("walpost_retries_total", r#"reason="route""#).map(|denials| denials > 0.0), Some(true));
    relay.stop();
}
