//! The direct producer writes the same records as librdkafka, on every supported broker, and can replace it at any time.

use std::process::{Command, Stdio};

use kit::*;

const CODECS: [&str; 5] = ["none", "gzip", "snappy", "lz4", "zstd"];
const ROWS: usize = 200;

/// Returns the key, the value and the headers of each record in partition order, without the token, which names the slot.
fn contents(mut records: Vec<ConsumedRecord>) -> Vec<ConsumedRecord> {
    records.sort_by_key(|record| (record.partition, record.offset));
    for record in &mut records {
        (record.topic, record.timestamp) = (String::new(), -1);
        record.headers.retain(|(name, _)| name != "token");
    }
    records
}

/// Publishes the same rows with librdkafka, and with the direct producer in each codec. Returns the latter's topics.
fn publish_in_every_codec(kafka: &Kafka, postgres: &Postgres) -> (Vec<String>, Vec<ConsumedRecord>) {
    let fixture = OutboxFixture::without_setup(postgres, kafka, TablePreset::Walpost);
    let name = |variant: &str| format!("{}_{variant}", fixture.name);
    let relay = |arguments: &str, variant: &str| {
        let command = fixture.walpost(arguments).slot(&name(variant)).env("WALPOST_ON_NULL_PAYLOAD", "tombstone");
        command.env("WALPOST_TOPIC", name(variant))
    };
    for variant in CODECS.into_iter().chain(["default"]) {
        // The last row fits into these topics only if it is compressed.
        let limit = if ["none", "default"].contains(&variant) { "1000000" } else { "100000" };
        kafka.create_topic(&name(variant), 4, &[("max.message.bytes", limit)]);
        relay("setup", variant).succeeds(seconds(30));
    }
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload, headers) \
         select 'a', 'schlüssel-' || n % 17, 'e', \
                case when n % 50 <> 1 then to_jsonb(repeat('x', case when n = {ROWS} then 300000 else n * 7 end)) end, \
                jsonb_build_object('empty', '', 'größe', n) \
         from generate_series(1, {ROWS}) n"
    ));
    relay("run --until-caught-up", "default").producer(Producer::Librdkafka).succeeds(seconds(60));
    let expected = contents(kafka.read(&[&name("default")]));
    assert_eq!((expected.len(), expected.iter().filter(|record| record.value.is_none()).count()), (ROWS, 4));
    let began = jiff::Timestamp::now().as_millisecond();
    for codec in CODECS {
        let run = relay("run --until-caught-up", codec).env("WALPOST_KAFKA_COMPRESSION_TYPE", codec);
        run.producer(Producer::Direct).succeeds(seconds(60));
        let records = kafka.read(&[&name(codec)]);
        let meanwhile = began..=jiff::Timestamp::now().as_millisecond();
        assert!(records.iter().all(|record| meanwhile.contains(&record.timestamp)), "{codec}");
        assert!(contents(records) == expected, "the records differ from librdkafka's with {codec}");
    }
    (CODECS.map(name).to_vec(), expected)
}

#[test]
fn other_clients_read_the_same_records_in_every_codec_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let (topics, expected) = publish_in_every_codec(kafka, &postgres);
    let topics = Vec::from_iter(topics.iter().map(String::as_str));

    let of_java = contents(kafka.read_with_second_client(&topics, ROWS * topics.len()));
    let for_each_codec = expected.iter().flat_map(|record| CODECS.map(|_| record));
    assert!(of_java.iter().eq(for_each_codec), "Java's console consumer reads other records");

    let line = |record: &ConsumedRecord| {
        let text = |bytes: &Option<Vec<u8>>| String::from_utf8(bytes.clone().unwrap_or_default()).expect("UTF-8");
        format!("{} {} {} {}", record.partition, record.offset, text(&record.key), text(&record.value))
    };
    let mut expected = Vec::from_iter(expected.iter().map(line));
    expected.sort();
    for topic in topics {
        let mut kcat = Command::new("kcat");
        kcat.args(["-C", "-e", "-q", "-X", "check.crcs=true", "-b", &kafka.bootstrap(), "-t", topic]);
        let Ok(output) = kcat.args(["-f", "%p %o %k %s\n"]).output() else { return skip("kcat is not installed") };
        let text = String::from_utf8(output.stdout).expect("UTF-8");
        let mut lines = Vec::from_iter(text.lines());
        lines.sort_unstable();
        assert!(lines == expected, "kcat reads other records from {topic}");
    }
}

/// Kafka 2.8 assigns producer ids only if it runs with ZooKeeper.
#[test]
fn the_oldest_supported_broker_accepts_a_login_and_every_codec_slow() {
    let builder = Kafka::builder().version("2.8.2");
    let port = free_port();
    let mut zookeeper = builder.java();
    zookeeper.args(["-Dzookeeper.admin.enableServer=false", "org.apache.zookeeper.server.ZooKeeperServerMain"]);
    let settings = new_dir("zookeeper").join("zookeeper.properties");
    let data = new_dir("zookeeper");
    let text = format!("dataDir={}\nclientPort={port}\nclientPortAddress=127.0.0.1\n", data.display());
    std::fs::write(&settings, text).expect("a writable folder");
    let _zookeeper = Process::spawn("ZooKeeper", zookeeper.arg(settings).stdout(Stdio::null()).stderr(Stdio::null()));
    let kafka = builder
        .zookeeper(port)
        .proxied()
        .property("listener.security.protocol.map=PLAINTEXT:PLAINTEXT,PROXIED:SASL_PLAINTEXT")
        .property("sasl.enabled.mechanisms=PLAIN")
        .property(
            "listener.name.proxied.plain.sasl.jaas.config=\
             org.apache.kafka.common.security.plain.PlainLoginModule required user_relay=\"secret\";",
        )
        .start();
    let postgres = Postgres::start_major(MAJOR);
    publish_in_every_codec(&kafka, &postgres);

    let outbox = NumberedOutbox::new(&postgres, &kafka);
    outbox.insert([1, 2]);
    let login = "-X security.protocol=sasl_plaintext -X sasl.mechanism=PLAIN -X sasl.username=relay";
    let run = outbox.fixture.walpost("run --until-caught-up").args(login).env("WALPOST_KAFKA_SASL_PASSWORD", "secret");
    run.env("WALPOST_BROKERS", kafka.proxied_bootstrap()).producer(Producer::Direct).succeeds(seconds(60));
    outbox.wait_arrived(&[1, 2]);
}

#[test]
fn each_producer_continues_after_the_other_was_killed() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let workload = fixture.workload().transactions_per_second(40).largest_transaction(10);
    let load = workload.start();
    for producer in [Producer::Librdkafka, Producer::Direct, Producer::Librdkafka] {
        let relay = fixture.walpost("run").producer(producer).spawn();
        relay.wait_published(200, seconds(40));
        assert_eq!(relay.status()["producers"]["direct"], matches!(producer, Producer::Direct));
        relay.kill9();
    }
    let expected = load.stop();
    fixture.walpost("run --until-caught-up").producer(Producer::Direct).succeeds(seconds(60));
    kafka.verify(&workload, &expected).assert_exactly_once();
}

#[test]
fn a_property_that_it_does_not_honor_is_refused_at_the_start() {
    let run = || {
        walpost("run").env("WALPOST_DATABASE_URL", "postgres://127.0.0.1:1/app").env("WALPOST_BROKERS", "127.0.0.1:1")
    };
    for (property, remedy) in
        [("ssl.curves.list=P-256", "remove"), ("sasl.oauthbearer.config=principal=relay", "kafka.token_command")]
    {
        let refused = run().producer(Producer::Direct).arg("-X").arg(property).output(seconds(30));
        let (name, _) = property.split_once('=').expect("a name");
        assert!(refused.code == 78 && refused.stderr.contains(name) && refused.stderr.contains(remedy), "{refused:?}");
    }
}

#[test]
fn a_misspelled_or_misplaced_choice_of_the_producer_names_the_variable() {
    for command in [walpost("run").env("WALPOST_KAFKA_PRODUCR", "direct"), walpost("run -X producer=direct")] {
        let refused = command.output(seconds(30));
        assert!(refused.code == 78 && refused.stderr.contains("WALPOST_KAFKA_PRODUCER"), "{refused:?}");
    }
}

#[test]
fn it_logs_in_with_each_mechanism_and_each_form_of_certificate_slow() {
    let authority = CertificateAuthority::new("walpost tests");
    // The certificate does not name 127.0.0.1, which the listener without SASL advertises.
    let kafka = Kafka::builder()
        .secure(authority.issue(&["localhost"]), &authority)
        .proxied()
        .property("listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PROXIED:SSL,SECURE:SASL_SSL")
        .property("listener.name.proxied.ssl.client.auth=required")
        .property("sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512")
        .property(
            "listener.name.secure.scram-sha-512.sasl.jaas.config=\
             org.apache.kafka.common.security.scram.ScramLoginModule required;\n\
             listener.name.secure.plain.sasl.jaas.config=\
             org.apache.kafka.common.security.plain.PlainLoginModule required user_relay=\"plain secret\";",
        )
        .start();
    kafka.configure("users", "second", "SCRAM-SHA-512=[password=another-secret]");
    let postgres = Postgres::start_major(MAJOR);
    let outbox = NumberedOutbox::new(&postgres, &kafka);
    let run = || outbox.fixture.walpost("run --until-caught-up").producer(Producer::Direct);

    let sasl = |mechanism: &str, user: &str, password: &str| {
        let command = run().scram_user(&kafka, &authority).env("WALPOST_KAFKA_SASL_MECHANISM", mechanism);
        command.env("WALPOST_KAFKA_SASL_USERNAME", user).env("WALPOST_KAFKA_SASL_PASSWORD", password)
    };
    let client = authority.issue(&["relay"]);
    let key = openssl::pkey::PKey::private_key_from_pem(client.key_pem.as_bytes()).expect("a key");
    let encrypted = key.private_key_to_pem_pkcs8_passphrase(openssl::symm::Cipher::aes_256_cbc(), b"key secret");
    let encrypted = String::from_utf8(encrypted.expect("an encrypted key")).expect("PEM");
    let encrypted_path = new_dir("key").join("encrypted.pem");
    std::fs::write(&encrypted_path, &encrypted).expect("a writable folder");
    let tls = || {
        let command = run().env("WALPOST_BROKERS", kafka.proxied_bootstrap()).args("-X security.protocol=ssl");
        command.env("WALPOST_KAFKA_SSL_KEY_PASSWORD", "key secret")
    };
    let with_files = || {
        let command = tls().env_path("WALPOST_KAFKA_SSL_CERTIFICATE_LOCATION", &client.chain_path);
        command.env_path("WALPOST_KAFKA_SSL_KEY_LOCATION", &encrypted_path)
    };
    let logins = [
        sasl("PLAIN", "relay", "plain secret"),
        sasl("SCRAM-SHA-256", SCRAM_USER, SCRAM_PASSWORD),
        sasl("SCRAM-SHA-512", "second", "another-secret"),
        with_files().args("-X enable.ssl.certificate.verification=false"),
        with_files().args("-X ssl.endpoint.identification.algorithm=none").env_path("SSL_CERT_FILE", &authority.path),
        tls()
            .args("-X ssl.endpoint.identification.algorithm=none")
            .env("WALPOST_KAFKA_SSL_CA_PEM", authority.pem())
            .env("WALPOST_KAFKA_SSL_CERTIFICATE_PEM", &client.chain_pem)
            .env("WALPOST_KAFKA_SSL_KEY_PEM", encrypted),
    ];
    for (row, login) in (0..).zip(logins) {
        outbox.insert([row]);
        login.succeeds(seconds(60));
        outbox.wait_arrived(&Vec::from_iter(0..=row));
    }

    let refused = [
        (sasl("SCRAM-SHA-512", "second", "planted-secret"), "refused sasl.username and sasl.password"),
        (sasl("PLAIN", "relay", "planted-secret"), "refused sasl.username and sasl.password"),
        (with_files().env_path("WALPOST_KAFKA_SSL_CA_LOCATION", &authority.path), "certificate cannot be verified"),
    ];
    for (command, reason) in refused {
        let relay = command.spawn();
        wait_for(seconds(30), reason, || relay.get("/readyz").is_ok_and(|(_, body)| body.contains(reason)));
        assert!(!relay.log().contains("planted-secret"), "a secret was shown");
        relay.kill9();
    }
}

/// The bootstrap address works, but the advertised one accepts each connection and closes it. The other broker stays
/// reachable, because librdkafka may drop its bootstrap connection before the earlier checks have the metadata.
#[test]
fn doctor_connects_to_each_advertised_broker_slow() {
    let kafka = Kafka::builder().brokers(2).heap("256m").proxied().start();
    let postgres = Postgres::start_major(MAJOR);
    let proxy = kafka.brokers()[1].proxy.as_ref().expect("a proxy");
    let mut fixture = OutboxFixture::new(&postgres, &kafka, TablePreset::Walpost);
    fixture.brokers = format!("127.0.0.1:{}", proxy.upstream);
    let check =
        || fixture.walpost("doctor --json").producer(Producer::Direct).output(seconds(90)).check("kafka.producer");
    assert_eq!(check().outcome, "ok");
    proxy.lead_to(free_port());
    let failed = check();
    assert!(failed.outcome == "fail" && failed.saw.contains(&proxy.port.to_string()), "{failed:?}");
}
