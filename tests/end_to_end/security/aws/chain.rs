//! Which principal logs in, for each configuration in `tests/fixtures/aws/chain.toml`.
//!
//! `WALPOST_TEST_BINARY` tests another program, such as one that logs in with an SDK from AWS.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::services::{self, AcceptedLogins, IDENTITY, REGION, SECRET};
use kit::*;

/// A configuration, and either the access key that logs in or a part of the error.
#[derive(Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Case {
    variables: String,
    config: String,
    credentials: String,
    key: Option<String>,
    error: String,
}

#[test]
fn each_configuration_logs_in_as_its_own_principal_or_not_at_all() {
    let (postgres, logins) = (Postgres::start_major(MAJOR), AcceptedLogins::default());
    let certificate = CertificateAuthority::new("walpost tests").issue(&["localhost"]);
    let port = services::rds_proxy(postgres.port, &certificate, logins.clone());
    let (endpoints, home) = (services::credential_endpoints(), new_dir("home"));
    fs::create_dir_all(home.join(".aws/sso/cache")).expect("a folder");
    let write = |name: &str, text: &str| fs::write(home.join(name), text).expect("a file");
    write("identity", IDENTITY);
    write("the keys", &format!(r#"{{"Version": 1, "AccessKeyId": "PROCESS", "SecretAccessKey": "{SECRET}"}}"#));
    write(
        &format!(".aws/sso/cache/{}.json", hex::encode(openssl::sha::sha1(endpoints.as_bytes()))),
        &format!(r#"{{"accessToken": "{IDENTITY}", "expiresAt": "2099-01-01T00:00:00Z"}}"#),
    );
    let cases = fs::read_to_string(repository().join("tests/fixtures/aws/chain.toml")).expect("the cases");
    let cases = cases.replace("$HOME", &home.to_string_lossy()).replace("$AWS", &endpoints);
    let cases = cases.replace("$SECRET", SECRET).replace("$ROLE", "arn:aws:iam::123456789012:role");

    let mut wrong = Vec::new();
    for (name, case) in toml::from_str::<BTreeMap<String, Case>>(&cases).expect("TOML") {
        write(".aws/config", &case.config);
        write(".aws/credentials", &case.credentials);
        let command = walpost("parked list")
            .env_path("HOME", &home)
            .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", &endpoints)
            .env("AWS_EC2_METADATA_DISABLED", "false")
            .env("AWS_ENDPOINT_URL", &endpoints)
            .env("AWS_SSO_ENDPOINT", format!("{endpoints}/federation/credentials"))
            // A request that ignores these endpoints must not leave the machine either.
            .env("https_proxy", &endpoints)
            .env("AWS_DEFAULT_REGION", REGION)
            .env("WALPOST_DATABASE_URL", format!("postgres://postgres@localhost:{port}/postgres"))
            .env("WALPOST_POSTGRES_AWS_IAM", "true")
            .env("WALPOST_LOG_LEVEL", "trace");
        let command = std::env::var_os("WALPOST_TEST_BINARY").into_iter().fold(command, WalpostCommand::installed_at);
        let variables = case.variables.split_whitespace().map(|pair| pair.split_once('=').expect("NAME=value"));
        let output = variables.fold(command, |command, (name, value)| command.env(name, value)).output(seconds(60));
        let said = Vec::from_iter(output.stderr.split_whitespace()).join(" ");
        let keys = BTreeSet::from_iter(logins.lock().expect("no panic").drain(..).map(|(_, key)| key));
        if keys != BTreeSet::from_iter(case.key) || !said.contains(&case.error) || said.contains("planted") {
            wrong.push(format!("{name}: logged in as {keys:?}: {said}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
