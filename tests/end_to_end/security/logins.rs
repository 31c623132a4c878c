//! A login to Kafka that cannot succeed names the credential or the setting that is at fault.

use kit::*;

#[test]
fn doctor_and_the_relay_name_the_refused_credential_slow() {
    let (kafka, authority) = (Kafka::shared_with_scram(), CertificateAuthority::shared());
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let doctor = || fixture.walpost("doctor --json").scram_user(kafka, &authority);
    let without_protocol = |arguments| {
        let command = fixture.walpost(arguments).env("WALPOST_BROKERS", kafka.secure_bootstrap());
        command.env("WALPOST_KAFKA_SASL_USERNAME", SCRAM_USER).env("WALPOST_KAFKA_SASL_PASSWORD", SCRAM_PASSWORD)
    };
    // This endpoint accepts connections, but never responds.
    let endpoint = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint_url = format!("http://{}/token", endpoint.local_addr().expect("an address"));
    let oidc = doctor()
        .producer(Producer::Librdkafka)
        .args("-X sasl.mechanism=OAUTHBEARER -X sasl.oauthbearer.method=oidc -X sasl.oauthbearer.client.id=walpost")
        .env("WALPOST_KAFKA_SASL_OAUTHBEARER_CLIENT_SECRET", "planted-secret");
    let incomplete = oidc.output(seconds(30));
    assert!(incomplete.code == 78 && incomplete.stderr.contains("token.endpoint.url"), "{incomplete:?}");

    let stranger = CertificateAuthority::new("another");
    let cases = [
        (doctor().env("WALPOST_KAFKA_SASL_PASSWORD", "planted-secret"), "sasl.password", "sasl.password"),
        (doctor().env("WALPOST_KAFKA_SASL_MECHANISM", "PLAIN"), "sasl.mechanism PLAIN", "sasl.mechanism"),
        (doctor().env_path("WALPOST_KAFKA_SSL_CA_LOCATION", &stranger.path), "broker's certificate", "ssl.ca.location"),
        (doctor().env("WALPOST_KAFKA_SECURITY_PROTOCOL", "plaintext"), "closed the connection", "security.protocol"),
        (oidc.env("WALPOST_KAFKA_SASL_OAUTHBEARER_TOKEN_ENDPOINT_URL", &endpoint_url), &endpoint_url, &endpoint_url),
    ];
    std::thread::scope(|scope| {
        for (doctor, saw, remedy) in &cases {
            scope.spawn(move || {
                let output = doctor.output(seconds(60));
                let check = output.check("kafka.reach");
                assert!(
                    check.outcome == "fail" && check.saw.contains(saw) && check.remedy.contains(remedy),
                    "{check:?}"
                );
                assert!(
                    !["planted-secret", "advertised"].iter().any(|it| format!("{output:?}").contains(it)),
                    "{output:?}"
                );
            });
        }
    });
    for arguments in ["doctor", "run", "config check"] {
        let refused = without_protocol(arguments).output(seconds(30));
        assert!(refused.code == 78 && format!("{refused:?}").contains("security.protocol"), "{refused:?}");
    }
}
