//! The likely mistakes of a switch from a polling relay are named in the status.

use serde_json::Value;

use kit::*;

const MARK_ALL: &str = "update outbox_messages set published_at = now() where published_at is null";

fn warning(relay: &Walpost, name: &str) -> String {
    relay.wait_status(seconds(60), name, |status| reason(status, name))
}

fn reason(status: &Value, name: &str) -> Option<String> {
    let warning = status["warnings"].as_array()?.iter().find(|warning| warning["name"] == name)?;
    Some(warning["reason"].as_str()?.to_owned())
}

#[test]
fn a_relay_without_the_file_of_the_backfill_says_so() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    let folder = new_dir("team");
    std::fs::write(folder.join("walpost.toml"), "after_publish = 'mark'\nheaders.id = 'message_id'").expect("a file");
    // A program that is installed elsewhere runs in its folder.
    std::os::unix::fs::symlink(binary(), folder.join("walpost")).expect("a link");
    let in_folder = |arguments| outbox.walpost(arguments).installed_at(folder.join("walpost"));
    outbox.add("sent");
    outbox.sql.execute(MARK_ALL);
    outbox.add("left");
    let setup = outbox.run("setup").stdout;
    assert!(setup.contains("after_publish = \"mark\"") && !setup.contains("Doctrine"), "{setup}");
    let backfill = in_folder("backfill --where-unpublished --yes -c walpost.toml").succeeds(seconds(60));
    assert!(backfill.stdout.contains("`walpost run -c walpost.toml`"), "{backfill:?}");

    let bare = walpost("run --until-caught-up").postgres(&postgres, &outbox.name).kafka(Kafka::shared());
    let refused = bare.slot(&outbox.name).installed_at(folder.join("walpost")).output(seconds(60));
    let missing = ["settings of the backfill are missing", "./walpost.toml exists, but is not read"];
    assert!(refused.code == 78 && missing.iter().all(|text| refused.stderr.contains(text)), "{refused:?}");
    let warns = |arguments| {
        let output = in_folder(arguments).succeeds(seconds(30));
        (output.stdout + &output.stderr).contains("./walpost.toml exists, but is not read")
    };
    assert!(warns("config check") && warns("config check --json") && warns("config show"));
    assert!(!warns("config check -c walpost.toml"));

    let relay = in_folder("run").env("WALPOST_HEADERS_ID", "id").spawn();
    let changed = warning(&relay, "settings_changed");
    assert!(changed.ends_with(r#"of the backfill: headers.id was "message_id" and is now "id""#), "{changed}");
    assert!(warning(&relay, "unmarked_rows").contains("published_at"));
    relay.wait_streaming();
    relay.stop();

    let corrected = || in_folder("run --until-caught-up -c walpost.toml").succeeds(seconds(60)).stderr;
    assert!(corrected().contains("differ from those of the previous relay"));
    let log = corrected();
    assert!(["differ from", "is not read", "after_publish"].iter().all(|warning| !log.contains(warning)), "{log}");
}

#[test]
fn a_polling_relay_that_returns_is_reported_whether_or_not_walpost_marks_rows_slow() {
    let postgres = Postgres::start_major(MAJOR);
    for (after_publish, id) in
        [("keep", "bigserial"), ("keep", "uuid default gen_random_uuid()"), ("mark", "bigserial")]
    {
        let table =
            format!("create table outbox_messages (id {id} primary key, {EVENT_COLUMNS}, published_at timestamptz)");
        let mut outbox = ShortPayloadOutbox::with(&postgres, &table);
        outbox.set("AFTER_PUBLISH", after_publish).run("setup");
        let relay = outbox.walpost("run").spawn();
        relay.wait_streaming();
        assert_eq!(relay.metric("walpost_warning", "polling_relay"), Some(0.0));
        wait_for(seconds(60), "the warning", || {
            // A session reports its statistics when it ends.
            let poller = postgres.sql(&outbox.name);
            poller.execute(&format!("insert into outbox_messages (payload) values ('twice'); {MARK_ALL}"));
            reason(&relay.status(), "polling_relay").is_some()
        });
        assert_eq!(relay.metric("walpost_warning", "polling_relay"), Some(1.0));
        let stored = "select leader_status::text like '%polling_relay%' is true from walpost.checkpoint";
        wait_for(seconds(60), "the leader's report", || outbox.sql.is_true(stored));
        let check = outbox.walpost("doctor --json").output(seconds(60)).check("slot.warning");
        assert!(check.outcome == "warn" && check.remedy.contains("stop that relay"), "{check:?}");
    }
}

#[test]
fn other_updates_are_not_blamed_on_a_polling_relay() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.add("sent");
    outbox.sql.execute(MARK_ALL);
    outbox.set("AFTER_PUBLISH", "keep").run("setup");
    let relay = outbox.walpost("run").env("WALPOST_LOG_LEVEL", "debug").spawn();
    outbox.add("new");
    wait_for(seconds(60), "the relay to look for marks", || {
        postgres.sql(&outbox.name).execute("update outbox_messages set payload = 'new' where published_at is null");
        relay.log().contains("no polling relay has marked")
    });
    assert!(!relay.status()["warnings"].to_string().contains("polling_relay"), "{}", relay.status());
}

#[test]
fn the_marks_of_replayed_rows_are_not_blamed_on_a_polling_relay() {
    let postgres = Postgres::start_major(MAJOR);
    let mut outbox = ShortPayloadOutbox::new(&postgres, "published_at timestamptz");
    outbox.set("AFTER_PUBLISH", "mark").run("setup");
    let relay = outbox.walpost("run").spawn();
    outbox.add("1");
    outbox.wait_in_table("published_at is not null", "1");
    let receipts = "select count(*) from walpost.receipts";
    wait_for(seconds(60), "the receipt to be applied", || outbox.sql.number(receipts) == 0);
    // These are the receipts that replays leave. Each is applied in a pass of its own.
    relay.stop();
    outbox.run("replay --key k --yes");
    outbox.sql.execute("create table replayed as table walpost.receipts; delete from walpost.receipts");
    assert_eq!(outbox.sql.number("select count(*) from replayed"), 1);
    let relay = outbox.walpost("run").spawn();
    for _ in 0..4 {
        outbox.sql.execute("insert into walpost.receipts overriding user value table replayed");
        wait_for(seconds(60), "the receipt to be applied", || outbox.sql.number(receipts) == 0);
    }
    assert_eq!(reason(&relay.status(), "polling_relay"), None);
}
