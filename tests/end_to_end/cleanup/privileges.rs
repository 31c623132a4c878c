//! Every documented way of setting up leaves clean-up working, and clean-up that cannot work is reported.

use kit::*;

const MARK: &str = "published_at timestamptz";
const UNMARKED: &str = "published_at is null";

#[test]
fn an_owner_without_replication_and_a_relay_role_together_can_mark_slow() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, MARK);
    let (name, (role, url)) = (outbox.name.clone(), outbox.role(&postgres));
    outbox.sql.execute(&format!(
        "create role owner login; alter database {name} owner to owner; alter table outbox_messages owner to owner"
    ));
    outbox.add("earlier");
    outbox.set("AFTER_PUBLISH", "mark").set("DATABASE_URL", &postgres.url_as("owner", &name));
    outbox.refuses(&format!("setup --grants {role}"), 77);
    outbox.set("DATABASE_URL", &url).run("setup");
    outbox.run("backfill --where-unpublished --yes");
    let relay = outbox.walpost("run").spawn();
    outbox.add("a");
    outbox.wait_in_table(UNMARKED, "");
    assert_eq!(outbox.run("prune --older-than 1d --dry-run --json").json()["kept"]["unknown"], 0);
    assert_eq!(relay.metric("walpost_cleanup_failing", ""), Some(0.0));

    outbox.sql.execute(&format!("revoke update on outbox_messages from {role}"));
    outbox.add("b");
    let error =
        relay.wait_status(seconds(40), "the failure", |status| status["cleanup_error"].as_str().map(str::to_owned));
    assert!(error.contains(&format!("`walpost setup --grants {role}`")), "{error}");
    assert_eq!(relay.metric("walpost_cleanup_failing", ""), Some(1.0));
    let status = outbox.walpost("status").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).output(seconds(30));
    assert!(status.stdout.contains("failing: "), "{status:?}");
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("after_publish").outcome, "fail");
    assert!(outbox.refuses("prune --older-than 1d --yes", 77).contains("run this command as the owner"));
    outbox.set("DATABASE_URL", &postgres.url_as("owner", &name)).run(&format!("setup --grants {role}"));
    outbox.wait_in_table(UNMARKED, "");
    outbox.wait_horizon();
    outbox.run("prune --older-than 1d --yes");
    assert_eq!(outbox.in_table("true"), "");
}

#[test]
fn the_printed_statements_give_a_complete_installation() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, MARK);
    let (role, url) = outbox.role(&postgres);
    outbox.add("earlier");
    outbox.sql.execute("create table doctrine_migration_versions (version text)");
    let script = outbox.set("AFTER_PUBLISH", "mark").run(&format!("setup --print --grants {role}")).stdout;
    assert!(
        script.contains("Then run `walpost setup` as the relay's role") && script.contains("schema_filter"),
        "{script}"
    );
    let (objects, slot) = script.split_at(script.find("\n-- slot ").expect("a step for the slot"));
    outbox.sql.execute(objects);
    outbox.sql.execute(slot);

    outbox.set("DATABASE_URL", &url);
    assert_eq!(outbox.walpost("doctor --json").output(seconds(60)).check("table.backlog").outcome, "fail");
    let relay = outbox.walpost("run").spawn();
    relay.wait_log("walpost backfill", seconds(30));
    outbox.run("setup --accept-gap");
    outbox.add("a");
    outbox.wait_in_table(UNMARKED, "earlier");
    relay.stop();
    outbox.run("backfill --where-unpublished --yes");
    outbox.add("b");
    outbox.run("hand-back --yes");
    assert_eq!((&*outbox.published(), &*outbox.in_table(UNMARKED)), ("a earlier b", ""));
}

#[test]
fn row_security_that_hides_rows_is_reported_and_loses_no_receipt() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, MARK);
    let (role, url) = outbox.role(&postgres);
    outbox.sql.execute(
        "alter table outbox_messages enable row level security; create policy none on outbox_messages using (false)",
    );
    outbox.set("AFTER_PUBLISH", "mark").run(&format!("setup --grants {role}"));
    outbox.add("a");
    let relay = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
    outbox.wait_published("a");
    relay.wait_log("row security hides rows", seconds(30));
    for command in ["replay --all --dry-run", "prune --older-than 1d --yes", "hand-back --yes"] {
        assert!(outbox.refuses(command, 77).contains("row security"), "{command}");
    }
    outbox.sql.execute(&format!("create policy relay on outbox_messages to {role} using (true)"));
    outbox.wait_in_table(UNMARKED, "");

    // Such a policy does not suffice for a replay. With FORCE, neither does owning the table.
    outbox.sql.execute(&format!("alter table outbox_messages force row level security, owner to {role}"));
    let remedy = format!("ALTER ROLE {role} BYPASSRLS");
    assert!(outbox.refuses("replay --all --dry-run", 77).contains(&remedy));
    let check = outbox.walpost("doctor --json").output(seconds(60)).check("table.row_security");
    assert!(check.outcome == "warn" && check.remedy.contains("BYPASSRLS"), "{check:?}");
    outbox.sql.execute(&remedy);
    outbox.run("replay --all --dry-run");
}

#[test]
fn row_security_that_is_enabled_later_or_passes_only_select_loses_no_receipt() {
    let postgres = Postgres::start_major(MAJOR);
    let table =
        format!("create table outbox_messages (id uuid primary key default gen_random_uuid(), {EVENT_COLUMNS})");
    let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
    let (role, url) = outbox.role(&postgres);
    outbox.set("AFTER_PUBLISH", "delete").run(&format!("setup --grants {role}"));
    let relay = outbox.set("DATABASE_URL", &url).walpost("run").spawn();
    outbox.add("a");
    outbox.wait_in_table("true", "");
    outbox.sql.execute(
        "alter table outbox_messages enable row level security; create policy reads on outbox_messages for select using (true)",
    );
    outbox.add("b");
    relay.wait_status(seconds(40), "the failure", |status| {
        status["cleanup_error"].as_str()?.contains("security").then_some(())
    });
    assert!(outbox.refuses("prune --older-than 1d --yes", 77).contains("for SELECT and DELETE"));
    outbox.sql.execute("create policy deletes on outbox_messages for delete using (true)");
    outbox.wait_in_table("true", "");
}

#[test]
fn a_constraint_that_rejects_the_mark_fails_doctor_and_shows_no_payload() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, &format!("{MARK} check (published_at is null)"));
    let (role, url) = outbox.role(&postgres);
    outbox.run(&format!("setup --grants {role}"));
    let hand_back = outbox.walpost("hand-back --yes").env("WALPOST_DATABASE_URL", &url).output(seconds(30));
    assert!(hand_back.code == 77 && hand_back.stderr.contains("--grants"), "{hand_back:?}");

    let relay = outbox.set("AFTER_PUBLISH", "mark").walpost("run").spawn();
    outbox.add("confidential");
    relay.wait_log("violates check constraint", seconds(40));
    // Doctor reads the error from the status, not from the log.
    relay.wait_status(seconds(40), "the failure of cleanup", |status| status["cleanup_error"].as_str().map(drop));
    let doctor =
        outbox.walpost("doctor --json").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).output(seconds(60));
    assert_eq!(doctor.check("after_publish").outcome, "fail");
    assert!(!doctor.stdout.contains("confidential") && !relay.log().contains("confidential"), "{doctor:?}");
}

#[test]
fn no_relay_streams_logical_messages_while_any_role_can_write_one() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    let (name, (role, url)) = (outbox.name.clone(), outbox.role(&postgres));
    outbox.sql.execute(&format!("alter database {name} owner to {role}; grant create on schema public to {role}"));
    let is_public = "select bool_or(has_function_privilege('public', oid, 'execute')) from pg_proc \
                     where proname = 'pg_logical_emit_message'";
    outbox.set("MESSAGES_PREFIX", "events").set("DATABASE_URL", &url);
    let printed = outbox.run("setup --create-table --install emit").stdout;
    assert!(printed.contains("may not revoke") && !printed.contains("requires a grant"), "{printed}");
    assert!(outbox.sql.is_true(is_public));
    assert!(outbox.refuses("run --until-caught-up", 78).contains("any role that can connect"));
    let doctor = || outbox.walpost("doctor --json").output(seconds(60));
    let check = doctor().check("rights.messages");
    assert_eq!(check.outcome, "fail");
    // A managed service has no superuser.
    outbox.sql.execute(&format!("revoke connect on database {name} from public"));
    outbox.run("run --until-caught-up");
    outbox.sql.execute(&format!("create role analyst login; grant connect on database {name} to analyst"));
    assert_eq!(doctor().check("rights.messages").outcome, "fail");
    for statement in check.remedy.split('`').skip(1).step_by(2) {
        outbox.sql.execute(&statement.replace("your_application", &role));
    }
    assert!(!doctor().stdout.contains("rights.messages"));
    outbox.sql.execute(&check.remedy.split('`').nth(1).unwrap().replace("your_application", "public"));

    outbox.set("DATABASE_URL", &postgres.url_as("postgres", &name));
    let printed = outbox.run("setup --install emit").stdout;
    assert!(!printed.contains("may not revoke") && printed.contains("requires a grant"), "{printed}");
    assert!(!outbox.sql.is_true(is_public));
}

#[test]
fn objects_for_the_application_are_printed_and_installed_for_any_mapping() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    let script = outbox.run("setup --print --create-table --partition-by ring --install record").stdout;
    assert!(script.contains("FUNCTION walpost.record("), "{script}");
    outbox.sql.execute(script.split("\n-- slot ").next().expect("the statements before the slot"));
    outbox.sql.execute("select walpost.record('order', '1', 'Placed', '{}')");
    outbox.set("COLUMNS_PAYLOAD", "payload->'data'").set("MESSAGES_PREFIX", "events");
    assert!(outbox.run("setup --install emit").stdout.contains("function walpost.emit(): created"));
    assert!(outbox.refuses("setup --install payload-limit", 78).contains("not a plain column"));
}

#[test]
fn a_table_that_is_created_for_marking_has_the_mark() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::with(&postgres, "");
    let (role, _) = outbox.role(&postgres);
    outbox.set("AFTER_PUBLISH", "mark").run(&format!("setup --create-table --grants {role}"));
    assert!(
        outbox
            .sql
            .is_true(&format!("select has_column_privilege('{role}', 'outbox_messages', 'published_at', 'update')"))
    );
}
