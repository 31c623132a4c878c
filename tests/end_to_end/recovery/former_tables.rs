//! A recovery reads every table that the stream would have sent, and names those that it can no longer read.

use kit::*;

#[test]
fn a_renamed_tenant_is_recovered_under_its_former_name_and_a_dropped_one_is_reported() {
    let postgres = Postgres::start_major(MAJOR);
    for command in ["run --until-caught-up", "recover --yes"] {
        let mut outbox = ShortPayloadOutbox::with(&postgres, "");
        let topic = format!("{}.{{schema}}", outbox.name);
        outbox.set("TABLE", "tenant_*.outbox").set("TOPIC", &topic).set("AUTO_RECOVER", "always");
        let each = |statement: &str| ["a", "b", "c"].map(|name| outbox.sql.execute(&statement.replace('#', name)));
        each(&format!(
            "create schema tenant_#; create table tenant_#.outbox \
             (id bigserial primary key, message_id uuid not null default gen_random_uuid(), {EVENT_COLUMNS})"
        ));
        outbox.run("setup");
        outbox.catch_up();
        each("insert into tenant_#.outbox (payload) values ('#1'), ('#2')");
        outbox.sql.execute("alter schema tenant_b rename to suspended_b; drop schema tenant_c cascade");
        outbox.lose_slots();

        let log = outbox.run(command).stderr;
        let lost = Vec::from_iter(log.lines().filter(|line| line.contains("may never reach Kafka")));
        assert!(matches!(lost[..], [line] if line.contains("tenant_c.outbox")), "{log}");
        for name in ["a", "b"] {
            let records = Kafka::shared().read(&[&format!("{}.tenant_{name}", outbox.name)]);
            let values = Vec::from_iter(records.into_iter().filter_map(|record| record.value));
            assert_eq!(values, [format!("{name}1").into_bytes(), format!("{name}2").into_bytes()]);
        }
        outbox.sql.execute("alter schema suspended_b rename to tenant_b");
        outbox.catch_up();
    }
}
