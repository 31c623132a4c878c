//! On a managed server, `doctor` gives remedies in the provider's terms. No provider is available here, so a plain
//! server gets the roles, settings and functions by which each provider is recognized.

use serde_json::Value;

use kit::*;

#[test]
fn doctor_gives_remedies_in_the_providers_terms_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::builder(MAJOR).conf("wal_level = replica").start());
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let sql = fixture.sql();
    sql.execute("create role relay login");
    let set = |name: &str| format!("alter database {} set {name} = 'off'", fixture.name);
    let cases = [
        ("select".to_owned(), "", "ALTER SYSTEM SET wal_level", "ALTER ROLE relay REPLICATION"),
        ("create role supabase_admin".into(), "Supabase", "support", "as postgres"),
        ("create role neon_superuser".into(), "Neon", "project's settings", "console"),
        ("create role azure_pg_admin".into(), "Azure", "server parameters", "as the admin user"),
        (set("cloudsql.logical_decoding"), "Cloud SQL", "cloudsql.logical_decoding = on", "as the admin user"),
        (set("alloydb.logical_decoding"), "AlloyDB", "alloydb.logical_decoding = on", "as the admin user"),
        (
            set("rds.logical_replication"),
            "RDS",
            "rds.logical_replication = 1 in the instance",
            "GRANT rds_replication TO relay",
        ),
        (
            "create function aurora_version() returns text language sql as $$ select '17.4' $$".into(),
            "Aurora",
            "rds.logical_replication = 1 in the cluster",
            "GRANT rds_replication TO relay",
        ),
        (set("cnpg.config_sha256"), "CloudNativePG", "spec.postgresql.parameters", "spec.managed.roles"),
    ];
    // Each provider's marker takes precedence over the earlier ones, so those need not be removed.
    for (sign, name, wal_level, right) in cases {
        sql.execute(&sign);
        let url = postgres.url_as("relay", &fixture.name);
        let output = fixture.walpost("doctor --json").env("WALPOST_DATABASE_URL", url).output(seconds(60));
        let report: Value = serde_json::from_str(&output.stdout).expect("JSON");
        let checks = report["checks"].as_array().expect("checks");
        let of = |check: &str, field: &str| {
            let found = checks.iter().find(|found| found["name"] == check);
            found.and_then(|found| found[field].as_str()).unwrap_or_default().to_owned()
        };
        assert!(of("server.provider", "saw").contains(name), "{sign}: {report:#}");
        assert!(of("server.wal_level", "remedy").contains(wal_level), "{sign}: {report:#}");
        assert!(of("rights.replication", "remedy").contains(right), "{sign}: {report:#}");
        let refused = checks.iter().any(|check| {
            check["remedy"].as_str().is_some_and(|text| text.contains("ALTER SYSTEM") || text.contains("a superuser"))
        });
        assert_eq!(refused, name.is_empty(), "{sign}: {report:#}");
    }
    let refused = fixture.walpost("setup").env("WALPOST_DATABASE_URL", postgres.url_as("relay", &fixture.name));
    let refused = refused.output(seconds(30));
    assert!(refused.code == 78 && refused.stderr.contains("spec.postgresql.parameters"), "{}", refused.stderr);
}
