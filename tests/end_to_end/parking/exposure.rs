//! An event is visible neither to a role from which the outbox hides it, nor in the log or the admin server.

use kit::*;

const ROLES: &str = "create role owner login; create role app login; create role relay login replication;
                     create role services; grant services to app, relay";
const PRINT: &str = "setup --print --without-slot --create-table --partition-by ring --grants relay";

#[test]
fn default_privileges_open_neither_partitions_nor_parked_messages() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, ROLES);
    let url = |role| postgres.url_as(role, &outbox.name);
    let (owner_url, relay_url) = (url("owner"), url("relay"));
    outbox.sql.execute(&format!("alter database {} owner to owner", outbox.name));
    let owner = Sql::connect(&owner_url);
    for kind in ["tables", "sequences", "schemas"] {
        owner.execute(&format!("alter default privileges grant all on {kind} to services"));
    }
    let migration = outbox.set("DATABASE_URL", &relay_url).run(PRINT).stdout;
    owner.execute(&migration.repeat(2));
    outbox.run("setup");
    let open_to = |role: &str, privilege: &str| {
        outbox.sql.number(&format!(
            "select count(*) from pg_class where relkind = 'r' and has_table_privilege('{role}', oid, '{privilege}')
             and (relispartition or relname in ('parked_messages', 'joining_rows'))"
        ))
    };
    assert_eq!(open_to("app", "select, insert, update, delete, truncate"), 0);
    let insert = "insert into outbox_messages (aggregate_type, aggregate_id, event_type) values ('order', 'k', 'E')";
    Sql::connect(&postgres.url_as("app", &outbox.name)).execute(insert);

    // The grants for a dump stay, until the outbox has row security.
    let remedy = outbox.run("doctor --json").check("database.backups").remedy;
    owner.execute(&remedy[remedy.find("GRANT").unwrap()..]);
    let setup_as_owner = || outbox.walpost("setup").env("WALPOST_DATABASE_URL", &owner_url).succeeds(seconds(60));
    setup_as_owner();
    assert_eq!(open_to("app", "select"), 10);
    owner.execute(
        "alter table outbox_messages enable row level security;
         revoke all on walpost.parked_messages from relay; grant all on walpost.parked_messages to services",
    );
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("table.exposure").outcome, "warn");
    assert!(setup_as_owner().stdout.contains("`GRANT pg_read_all_data TO app`"));
    assert_eq!(open_to("app", "select, insert, update, delete"), 0);
    assert!(outbox.sql.is_true("select has_table_privilege('relay', 'walpost.parked_messages', 'insert')"));

    owner.execute("grant select on outbox_messages_r3, walpost.parked_messages to public");
    owner.execute(&migration);
    assert_eq!(open_to("app", "select"), 0);
}

#[test]
fn the_log_and_the_admin_server_identify_a_message_by_its_id() {
    let postgres = Postgres::start_major(MAJOR);
    for policy in ["park", "skip", "stop"] {
        let mut outbox = ShortPayloadOutbox::new(&postgres, "");
        outbox.sql.execute("alter table outbox_messages add headers text");
        outbox.set("ON_POISON", policy).run("setup");
        let relay = outbox.walpost("run").env("WALPOST_LOG_LEVEL", "info").spawn();
        relay.wait_streaming();
        outbox.sql.execute(
            r#"insert into outbox_messages (id, aggregate_id, payload, headers) values
               (4711, 'jane', 'jane' || (select string_agg(md5(n::text), '') from generate_series(1, 100000) n), '{"a": "jane"}');
               insert into outbox_messages (id, aggregate_id, payload, headers) values (4712, 'jane2', 'jane', '["jane"]')"#,
        );
        if policy == "stop" {
            relay.wait_state("stopped", seconds(40));
        } else {
            relay.wait_log("4711", seconds(40));
            relay.wait_log("4712", seconds(40));
        }
        let mut shown = relay.log() + &outbox.sql.value("select string_agg(c::text, '') from walpost.checkpoint c");
        for path in ["/", "/status", "/metrics", "/readyz"] {
            shown += &relay.get(path).expect("an answer").1;
        }
        assert!(!shown.contains("jane"), "{policy}: {shown}");
    }
}
