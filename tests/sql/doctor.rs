//! Tests `doctor` on correctly and incorrectly configured databases.

use walpost::commands::doctor::{self, CheckResult, CheckSeverity, DoctorArgs, ServerCheckResults};
use walpost::commands::setup::SetupArgs;
use walpost::config::{Secret, SecretSource};
use walpost::postgres::Connector;
use walpost::postgres::replication::connection::Connection;

use super::database::*;

#[tokio::test]
async fn doctor_passes_after_setup_and_reports_later_problems() {
    let database = TestDatabase::new("doctor").await;
    let settings = database.settings();
    let names = |checks: &[CheckResult]| checks.iter().map(|check| (check.name, check.outcome)).collect::<Vec<_>>();
    let before = database.doctor(&settings).await;
    assert_eq!(
        names(&before),
        [
            ("table.exists", CheckSeverity::Fail),
            ("publication.exists", CheckSeverity::Fail),
            ("slot.position", CheckSeverity::Fail)
        ],
        "{before:#?}"
    );
    database.setup(create_table()).await;
    assert_eq!(database.doctor(&settings).await, []);
    let mut out = Vec::new();
    let kafka = async { vec![CheckResult::ok("kafka.brokers", "three")].into() };
    assert!(
        doctor::run(&settings, &DoctorArgs { json: true, ..DoctorArgs::default() }, kafka, &mut out).await.unwrap()
    );
    let json: serde_json::Value = serde_json::from_slice(&out).unwrap();
    assert_eq!(
        (&json["ok"], json["checks"].as_array().unwrap().last().unwrap()["name"].as_str()),
        (&true.into(), Some("kafka.brokers"))
    );

    database.sql("ALTER PUBLICATION walpost DROP TABLE outbox_messages").await;
    let checks = database.doctor(&settings).await;
    assert_eq!(names(&checks), [("publication.table", CheckSeverity::Fail), ("slot.position", CheckSeverity::Fail)]);
    // The script in the remedy corrects the problem.
    let script = checks[0].remedy.split_once("\n").unwrap().1;
    database.sql(script).await;
    assert_eq!(names(&database.doctor(&settings).await), [("slot.position", CheckSeverity::Fail)]);
    database.setup(accept_gap()).await;
    assert_eq!(database.doctor(&settings).await, []);

    let mut wrong = settings.clone();
    wrong.main.columns.payload = vec!["body".into()];
    assert_eq!(
        names(&database.doctor(&wrong).await),
        [("table.mapping", CheckSeverity::Fail), ("publication.columns", CheckSeverity::Skip)]
    );
    wrong.postgres.url = Some(SecretSource::Value(Secret::new("postgres://postgres@127.0.0.1:1/nowhere")));
    let mut out = Vec::new();
    assert!(
        !doctor::run(&wrong, &DoctorArgs::default(), async { ServerCheckResults::default() }, &mut out).await.unwrap()
    );
    let text = String::from_utf8(out).unwrap();
    assert!(text.contains("fail  connection.sql") && text.contains("skip  postgres"), "{text}");
    database.clean_up().await;
}

#[tokio::test]
async fn doctor_tells_a_role_without_privileges_what_to_grant() {
    let database = TestDatabase::new("doctor_rights").await;
    database.setup(create_table()).await;
    database.sql("DROP ROLE IF EXISTS walpost_sql_patient; CREATE ROLE walpost_sql_patient LOGIN PASSWORD 'x'").await;
    let mut settings = database.settings();
    let Some(SecretSource::Value(url)) = &settings.postgres.url else { panic!("no address") };
    let (_, server) = url.expose().split_once('@').expect("a user in the address");
    settings.postgres.url =
        Some(SecretSource::Value(Secret::new(format!("postgres://walpost_sql_patient:x@{server}"))));
    let checks = database.doctor(&settings).await;
    let of =
        |name: &str| checks.iter().find(|check| check.name == name).unwrap_or_else(|| panic!("{name}: {checks:#?}"));
    assert_eq!(of("connection.replication").outcome, CheckSeverity::Fail);
    assert!(of("rights.replication").remedy.contains("ALTER ROLE walpost_sql_patient REPLICATION"));
    assert_eq!(of("rights.table").outcome, CheckSeverity::Warn);
    assert_eq!(of("rights.checkpoint").outcome, CheckSeverity::Fail);
    database.sql("ALTER ROLE walpost_sql_patient REPLICATION").await;
    database.setup(SetupArgs { grants: Some("walpost_sql_patient".into()), ..SetupArgs::default() }).await;
    // Another role's logical client, which has no slot yet, is not a standby.
    let _other = Connection::connect(&Connector::new(&database.settings().postgres).unwrap(), "other").await.unwrap();
    assert_eq!(database.doctor(&settings).await, []);
    database.sql("DROP OWNED BY walpost_sql_patient").await;
    database.clean_up().await;
}
