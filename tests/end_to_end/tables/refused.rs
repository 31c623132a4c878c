//! A table or publication that would publish something other than the events is refused before the first row, with a
//! remedy that works.

use kit::*;

/// Returns the part of a message from `begin` to `end`.
fn statement<'a>(said: &'a str, begin: &str, end: &str) -> &'a str {
    let from = said.find(begin).unwrap_or_else(|| panic!("no {begin:?} in {said}"));
    let length = said[from..].find(end).unwrap_or_else(|| panic!("no {end:?} after {begin:?} in {said}"));
    &said[from..from + length]
}

#[test]
fn large_objects_and_filtered_updates_are_refused_before_the_first_row_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let fixture = || OutboxFixture::without_setup(&postgres, Kafka::shared(), TablePreset::Walpost);
    let refuses = |fixture: &OutboxFixture, reason: &str| {
        let setup = fixture.walpost("setup --accept-gap").output(seconds(30));
        let doctor = fixture.walpost("doctor").output(seconds(60));
        let run = fixture.walpost("run --until-caught-up").output(seconds(60));
        for output in [&setup, &doctor, &run] {
            let said = format!("{}{}", output.stdout, output.stderr);
            assert!(output.code != 0 && said.contains(reason), "{said}");
        }
        setup.stderr
    };
    let insert = |fixture: &OutboxFixture, columns: &str, values: &str| {
        fixture.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, {columns}) values ('{}', 'a', 'n', {values})",
            fixture.name
        ));
    };
    let published = |fixture: &OutboxFixture| {
        let records = Kafka::shared().read(&[&format!("outbox.event.{}", fixture.name)]);
        records.iter().map(|record| record.value.as_deref().unwrap_or_default().to_vec()).collect::<Vec<_>>()
    };

    // An ORM maps large text to these types. The domain comes from the extension `lo`.
    for large_object in ["oid", "lo"] {
        let fixture = fixture();
        let sql = fixture.sql();
        sql.execute(&format!(
            "create domain lo as oid; alter table outbox_messages drop column payload, add column payload {large_object}"
        ));
        insert(&fixture, "payload", "lo_from_bytea(0, 'one')");
        let said = refuses(&fixture, "the identifier of a large object");
        sql.execute(statement(&said, "ALTER TABLE", ", and change"));
        fixture.walpost("setup --accept-gap").succeeds(seconds(30));
        assert_eq!(sql.value("select payload from outbox_messages"), "one");
        insert(&fixture, "payload", "'two'");
        fixture.catch_up(seconds(60));
        assert_eq!(published(&fixture), [b"two"]);
    }

    // Postgres sends an UPDATE that lets a row through the filter as an INSERT.
    let fixture = fixture();
    let sql = fixture.sql();
    sql.execute(
        "alter table outbox_messages add column state text not null, replica identity full;
         create publication walpost for table outbox_messages where (state = 'ready') with (publish = 'insert')",
    );
    fixture.walpost("setup").succeeds(seconds(30));
    sql.execute("alter publication walpost set (publish = 'insert, update')");
    // This simulates a relay that has already started with this publication.
    sql.execute(
        "update walpost.checkpoint set fingerprint = regexp_replace(fingerprint, 'publication=[^ ]+', \
         (select 'publication=' || oid || '/' || xmin from pg_publication))",
    );
    insert(&fixture, "payload, state", "'1', 'draft'");
    sql.execute("update outbox_messages set state = 'ready'");
    let said = refuses(&fixture, "publishes updates and has the row filter");
    sql.execute(statement(&said, "ALTER PUBLICATION", ", then"));
    fixture.walpost("recover --yes").succeeds(seconds(60));
    insert(&fixture, "payload, state", "'2', 'ready'");
    let relay = fixture.walpost("run --until-caught-up").env("WALPOST_ROUTE_ROW_FILTER", "state = 'ready'");
    relay.succeeds(seconds(60));
    assert_eq!(published(&fixture), [b"1", b"2"]);
}
