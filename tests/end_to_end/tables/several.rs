//! Several outboxes in one database, each with its own relay or all through one slot. A blocked outbox does not block
//! the others.

use std::fs;

use kit::*;

#[test]
fn a_stopped_outbox_does_not_block_another() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let database = format!("shop{}", unique());
    let sql = postgres.create_database(&database);
    let walpost = |outbox: &str, arguments: &str| {
        let slot = format!("{database}_{outbox}");
        let table = format!("{outbox}.outbox_messages");
        walpost(arguments)
            .postgres(&postgres, &database)
            .kafka(kafka)
            .slot(&slot)
            .env("WALPOST_TABLE", table)
            .env("WALPOST_PUBLICATION", &slot)
    };
    for outbox in ["orders", "billing"] {
        sql.execute(&format!("create schema {outbox}"));
        walpost(outbox, "setup --create-table").succeeds(seconds(30));
    }
    let insert = |outbox: &str, key: &str| {
        sql.execute(&format!(
            "insert into {outbox}.outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
             values ('{database}', '{key}', 'Placed', '1')"
        ));
    };
    let orders = walpost("orders", "run --topic").arg(format!("{database}.orders")).spawn();
    let billing =
        walpost("billing", "run --topic").arg(format!("{database}.billing")).env("WALPOST_ON_POISON", "stop").spawn();
    insert("billing", "");
    billing.wait_state("stopped", seconds(40));
    for number in 0..10 {
        insert("orders", &format!("key{number}"));
        insert("billing", &format!("key{number}"));
    }
    orders.wait_published(10, seconds(40));
    assert_eq!(orders.state(), "streaming");
    assert_eq!(kafka.count(&[&format!("{database}.orders")]), 10);
    // Tearing down one outbox does not affect the other.
    billing.stop();
    walpost("billing", "teardown --yes").succeeds(seconds(30));
    insert("orders", "last");
    orders.wait_published(11, seconds(40));
}

/// If the operator forgets to change the slot for a second outbox, every command reports it, and the first outbox loses
/// nothing.
#[test]
fn a_second_outbox_does_not_get_the_slot_of_the_first() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let mistaken = |arguments: &str| outbox.fixture.walpost(arguments).env("WALPOST_TABLE", "billing");
    outbox.sql.execute("create table billing (like outbox_messages including all)");
    outbox.insert([1]);
    outbox.fixture.catch_up(seconds(40));
    outbox.insert([2]);
    for publication in ["walpost", "billing"] {
        for arguments in ["setup", "setup --accept-gap", "recover --all-rows --yes", "teardown --yes"] {
            let refused = mistaken(arguments).env("WALPOST_PUBLICATION", publication).output(seconds(60));
            assert_eq!(refused.code, 78, "{arguments} with publication {publication}: {}", refused.stderr);
            assert!(refused.stderr.contains("postgres.slot"), "{arguments}, {publication}: {}", refused.stderr);
        }
    }
    outbox.fixture.catch_up(seconds(40));
    outbox.wait_arrived(&[1, 2]);
    let own = format!("{}_billing", outbox.fixture.name);
    mistaken("setup").slot(&own).env("WALPOST_PUBLICATION", &own).succeeds(seconds(30));
}

/// A table whose columns match no preset.
const ODD: &str = "create table odd (id bigserial primary key, message_id uuid not null default gen_random_uuid(), kind text, \
                   aggregate_id text, payload text)";

/// A fixture with three outbox tables that are relayed through one replication slot, each with its own settings.
struct TablesSharingSlot {
    postgres: Postgres,
    kafka: &'static Kafka,
    sql: Sql,
    name: String,
    settings: std::path::PathBuf,
}

impl TablesSharingSlot {
    fn new() -> TablesSharingSlot {
        let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
        let name = format!("shared{}", unique());
        let sql = postgres.create_database(&name);
        TablePreset::Walpost.create(&sql, "outbox_messages");
        sql.execute("create schema billing");
        TablePreset::Laravel.create(&sql, "billing.outbox_messages");
        sql.execute(ODD);
        let settings = new_dir("several").join("walpost.toml");
        let shared = TablesSharingSlot { postgres, kafka, sql, name, settings };
        shared.set("payload");
        shared
    }

    /// Writes the settings. `payload` names the payload column of the table `odd`.
    fn set(&self, payload: &str) {
        let name = &self.name;
        let text = format!(
            "after_publish = \"mark\"\n[route]\ntopic = \"{name}.main\"\n\
             [tables.\"billing.outbox_messages\"]\nafter_publish = \"delete\"\nroute.topic = \"{name}.billing.{{aggregate_type}}\"\n\
             [tables.\"public.odd\"]\nafter_publish = \"keep\"\nroute.topic = \"{name}.odd\"\n\
             columns = {{ aggregate_type = \"kind\", payload = \"{payload}\" }}\n"
        );
        fs::write(&self.settings, text).expect("a settings file");
    }

    fn walpost(&self, arguments: &str) -> WalpostCommand {
        let command = walpost(arguments).postgres(&self.postgres, &self.name).kafka(self.kafka).slot(&self.name);
        command.env("WALPOST_CONFIG", self.settings.to_str().expect("a path"))
    }

    /// Inserts one row into each table, in one transaction.
    fn insert(&self, number: u32, payload: &str) {
        self.sql.execute(&format!(
            "begin; \
             insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'k', 'e', '{number}'); \
             insert into billing.outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload) \
             values (gen_random_uuid(), 'invoice', 'k', 'e', '{number}'); \
             insert into odd (kind, aggregate_id, {payload}) values ('a', 'k', '{number}'); commit"
        ));
    }

    fn arrived(&self) -> [Vec<u32>; 3] {
        ["main", "billing.invoice", "odd"].map(|topic| {
            let seen = self.kafka.read(&[&format!("{}.{topic}", self.name)]);
            let number = |seen: ConsumedRecord| String::from_utf8(seen.value.expect("a value")).expect("text").parse();
            seen.into_iter().map(|seen| number(seen).expect("a number")).collect()
        })
    }

    fn wait_arrived(&self, expected: [&[u32]; 3]) {
        let mut arrived = self.arrived();
        let is_there =
            |arrived: &[Vec<u32>; 3]| arrived.iter().zip(expected).all(|(arrived, expected)| arrived == expected);
        wait_for(seconds(40), &format!("{expected:?} in the topics"), || {
            arrived = self.arrived();
            is_there(&arrived)
        });
    }
}

#[test]
fn tables_in_one_slot_have_their_own_settings_and_fail_independently() {
    let shared = TablesSharingSlot::new();
    let (sql, walpost) = (&shared.sql, |arguments: &str| shared.walpost(arguments));
    sql.execute("alter table odd rename kind to sort");
    let refused = walpost("setup").output(seconds(30));
    assert_eq!(refused.code, 78, "a table that is no outbox is refused where it can be: {}", refused.stderr);
    sql.execute("alter table odd rename sort to kind");
    walpost("setup").succeeds(seconds(30));
    let again = walpost("setup").succeeds(seconds(30)).stdout;
    assert!(again.contains("for table billing.outbox_messages: exists"), "{again}");

    let relay = walpost("run").spawn();
    shared.insert(1, "payload");
    shared.wait_arrived([&[1], &[1], &[1]]);
    // A required column vanishes. From then on, the rows of only this table are parked.
    sql.execute(&unfollowed_rename("odd", "payload", "body"));
    for number in 2..=4 {
        shared.insert(number, "body");
    }
    shared.wait_arrived([&[1, 2, 3, 4], &[1, 2, 3, 4], &[1]]);
    wait_for(seconds(40), "streaming beside the parked rows", || {
        relay.metric("walpost_parked_messages", "") == Some(3.0) && relay.state() == "streaming"
    });
    // Later rows wait behind the parked ones, even once they are readable again.
    sql.execute("alter table odd rename body to payload");
    shared.insert(5, "payload");
    shared.wait_arrived([&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[1]]);
    wait_for(seconds(40), "the parked rows", || relay.metric("walpost_parked_messages", "") == Some(4.0));
    assert_eq!(walpost("parked list --json").succeeds(seconds(30)).json()["messages"][0]["reason"], "bad_table");
    relay.stop();
    shared.set("payload,body");
    let relay = walpost("run").spawn();
    walpost("parked retry --all").succeeds(seconds(30));
    shared.insert(6, "payload");
    shared.wait_arrived([&[1, 2, 3, 4, 5, 6]; 3]);
    wait_for(seconds(40), "nothing to be parked", || relay.metric("walpost_parked_messages", "") == Some(0.0));
    shared.insert(7, "payload");
    shared.wait_arrived([&[1, 2, 3, 4, 5, 6, 7]; 3]);
    let left = || {
        sql.value(
            "select concat_ws(' ', (select count(*) from outbox_messages), (select count(*) from billing.outbox_messages), \
             (select count(*) from odd))",
        )
    };
    wait_for(seconds(60), "each table to be cleaned up according to its settings", || left() == "7 0 7");
    relay.stop();
}

/// If both tables used their column `id` instead, a consumer would discard one table's rows as duplicates.
#[test]
fn tables_that_lose_their_message_id_column_do_not_share_ids() {
    let shared = TablesSharingSlot::new();
    let (sql, walpost) = (&shared.sql, |arguments: &str| shared.walpost(arguments));
    walpost("setup").succeeds(seconds(30));
    let relay = walpost("run").spawn();
    relay.wait_streaming();
    sql.execute(&["outbox_messages", "odd"].map(|table| unfollowed_rename(table, "message_id", "renamed")).join(";"));
    shared.insert(1, "payload");
    shared.wait_arrived([&[], &[1], &[]]);
    wait_for(seconds(40), "the parked rows", || relay.metric("walpost_parked_messages", "") == Some(2.0));

    // A retry fails for the same reason, until the settings name the column.
    walpost("parked retry --all").succeeds(seconds(30));
    let parked = || walpost("parked list --json").succeeds(seconds(30)).json()["messages"][0].clone();
    wait_for(seconds(40), "the retry", || parked()["attempts"] == 1);
    assert_eq!(parked()["reason"], "bad_table");
    let error = parked()["error"].as_str().expect("a text").to_owned();
    assert!(error.contains("columns.message_id") && !error.contains('\n'), "{error}");
    relay.stop();
    let settings = fs::read_to_string(&shared.settings).expect("the settings");
    let names = "message_id = [\"renamed\", \"message_id\"]";
    let settings = settings.replace("columns = { ", &format!("columns = {{ {names}, "));
    fs::write(&shared.settings, format!("columns.{names}\n{settings}")).expect("a settings file");
    let relay = walpost("run").spawn();
    walpost("parked retry --all").succeeds(seconds(30));
    shared.wait_arrived([&[1], &[1], &[1]]);
    for (topic, table) in [("main", "outbox_messages"), ("odd", "odd")] {
        let records = shared.kafka.read(&[&format!("{}.{topic}", shared.name)]);
        assert_eq!(records[0].header("id"), Some(sql.value(&format!("select renamed from {table}"))));
    }
    relay.stop();
}

/// The row is parked under its `id`, but has another message id once the settings name the renamed column.
#[test]
fn a_row_that_was_parked_without_its_message_id_is_not_pruned() {
    let shared = TablesSharingSlot::new();
    let (sql, walpost) = (&shared.sql, |arguments: &str| shared.walpost(arguments));
    sql.execute("alter table outbox_messages alter created_at set default now() - interval '1 day'");
    walpost("setup").succeeds(seconds(30));
    let relay = walpost("run").spawn();
    shared.insert(1, "payload");
    shared.wait_arrived([&[1], &[1], &[1]]);
    sql.execute(&unfollowed_rename("outbox_messages", "message_id", "renamed"));
    shared.insert(2, "payload");
    wait_for(seconds(40), "the parked row", || relay.metric("walpost_parked_messages", "") == Some(1.0));
    relay.stop();

    let settings = fs::read_to_string(&shared.settings).expect("the settings");
    let settings = format!("columns.message_id = [\"renamed\", \"message_id\"]\n{settings}");
    fs::write(&shared.settings, settings).expect("a settings file");
    let relay = walpost("run").spawn();
    sql.wait_horizon();
    relay.stop();
    for (option, deleted) in [("", 1), ("--include-earlier", 0)] {
        let pruned = walpost(&format!("prune --older-than 1m --yes --json {option}")).succeeds(seconds(30)).json();
        assert_eq!(pruned["deleted"], deleted, "{option}: {pruned}");
    }
    assert_eq!(sql.value("select string_agg(payload::text, ' ') from outbox_messages"), "2");
}

/// The rows of a parked table keep their order, even if one of them must wait for a message that was parked
/// individually before.
#[test]
fn a_parked_table_does_not_overtake_parked_messages_of_its_keys() {
    let shared = TablesSharingSlot::new();
    let (sql, walpost) = (&shared.sql, |arguments: &str| shared.walpost(arguments));
    let topic = format!("{}.odd", shared.name);
    shared.kafka.create_topic(&topic, 1, &[("max.message.bytes", "20000")]);
    walpost("setup").succeeds(seconds(30));
    let insert = |key: &str, column: &str, payload: &str| {
        sql.execute(&format!("insert into odd (kind, aggregate_id, {column}) values ('a', '{key}', '{payload}')"));
    };
    let relay = walpost("run").spawn();
    let wait_parked = |relay: &Walpost, messages: f64| {
        wait_for(seconds(40), &format!("{messages} parked messages"), || {
            relay.metric("walpost_parked_messages", "") == Some(messages)
        });
    };
    relay.wait_streaming();
    insert("early", "payload", &noise(&mut Random::new(1), 40_000));
    wait_parked(&relay, 1.0);
    sql.execute(&unfollowed_rename("odd", "payload", "body"));
    for (key, number) in [("other", "1"), ("early", "2"), ("other", "3"), ("early", "4")] {
        insert(key, "body", number);
    }
    wait_parked(&relay, 5.0);
    relay.stop();
    shared.set("payload,body");
    let relay = walpost("run").spawn();
    let listed = || -> Vec<serde_json::Value> {
        let output = walpost("parked list --all --json").succeeds(seconds(30)).stdout;
        let whole: serde_json::Value = serde_json::from_str(&output).expect("JSON");
        whole["messages"].as_array().expect("a list").clone()
    };
    let messages = listed();
    let first_of =
        |reason: &str| messages.iter().find(|message| message["reason"] == reason).expect("one")["id"].clone();
    let (large, table) = (first_of("too_large"), first_of("bad_table"));
    walpost(&format!("parked retry {table}")).succeeds(seconds(30));
    // The first row is not blocked. The second waits for a parked message of its key, and the third waits behind the
    // second.
    wait_parked(&relay, 4.0);
    wait_for(seconds(40), "the blocked row to report why it is waiting", || {
        listed().iter().any(|message| message.to_string().contains("publish or discard that message first"))
    });
    assert_eq!(shared.arrived()[2], [1]);
    walpost(&format!("parked discard {large} --yes")).succeeds(seconds(30));
    wait_parked(&relay, 3.0);
    walpost("parked retry --all").succeeds(seconds(30));
    shared.wait_arrived([&[], &[], &[1, 2, 3, 4]]);
    wait_parked(&relay, 0.0);
    relay.stop();
}

#[test]
fn tables_in_one_slot_are_recovered_together_slow() {
    let shared = TablesSharingSlot::new();
    let (sql, walpost) = (&shared.sql, |arguments: &str| shared.walpost(arguments));
    sql.execute("alter table outbox_messages add if not exists published_at timestamptz");
    walpost("setup").succeeds(seconds(30));
    shared.insert(1, "payload");
    walpost("run --until-caught-up").succeeds(seconds(60));
    shared.wait_arrived([&[1]; 3]);
    // One table has a parked row, and the slot is lost.
    sql.execute(&unfollowed_rename("odd", "payload", "body"));
    shared.insert(2, "body");
    walpost("run --until-caught-up").succeeds(seconds(60));
    sql.execute("alter table odd rename body to payload");
    shared.insert(3, "payload");
    sql.execute(&format!("select pg_drop_replication_slot('{}')", shared.name));
    shared.insert(4, "payload");
    let preview = walpost("recover --dry-run").succeeds(seconds(60)).stdout;
    let summary = preview.lines().find(|line| line.starts_with("rows of ")).expect("a summary");
    assert!(summary.contains("public.odd") && !summary.contains("from id"), "{preview}");
    let details = walpost("recover --dry-run --json").succeeds(seconds(60)).json();
    let queries = details["tables"].as_array().expect("a list").iter().filter_map(|table| table["select"].as_str());
    assert_eq!(queries.filter(|query| query.contains("SELECT ")).count(), 3, "{details}");
    let result = walpost("recover --yes --json").succeeds(seconds(60)).json();
    assert_eq!(result["healed"], true);
    let tables: Vec<_> = result["tables"].as_array().expect("a list").iter().map(|entry| &entry["table"]).collect();
    assert!(tables.len() == 3 && tables.iter().any(|name| *name == "public.odd"), "{result}");
    shared.insert(5, "payload");
    shared.set("payload,body");
    let relay = walpost("run").spawn();
    let first_arrivals = || {
        shared.arrived().map(|arrived| {
            let mut first: Vec<u32> = Vec::new();
            arrived.into_iter().for_each(|number| {
                if !first.contains(&number) {
                    first.push(number)
                }
            });
            first
        })
    };
    wait_for(seconds(40), "the rows of two tables", || first_arrivals()[..2] == [[1, 2, 3, 4, 5], [1, 2, 3, 4, 5]]);
    assert_eq!(first_arrivals()[2], [1], "what came later for the table waits behind its parked row");
    walpost("parked retry --all").succeeds(seconds(30));
    wait_for(seconds(40), "the rows of the third table", || first_arrivals()[2] == [1, 2, 3, 4, 5]);
    relay.stop();
    // A recreated table is no longer in the publication, so walpost must not continue as if it were.
    sql.execute(
        "drop table odd; create table odd (id bigserial primary key, kind text, aggregate_id text, payload text)",
    );
    let relay = walpost("run").spawn();
    relay.wait_state("publication_changed", seconds(40));
    relay.stop();
}

#[test]
fn added_tables_bring_the_rows_since_setup_saw_them() {
    add_tables_beside_a_relay_without_them(true, "run --setup");
}

#[test]
fn added_tables_bring_the_rows_since_a_standby_saw_them() {
    add_tables_beside_a_relay_without_them(false, "run");
}

fn add_tables_beside_a_relay_without_them(begins_with_setup: bool, run: &str) {
    let shared = TablesSharingSlot::new();
    let walpost = |arguments: &str| shared.walpost(arguments);
    let settings = fs::read_to_string(&shared.settings).expect("the settings");
    let (first, _) = settings.split_once("[tables").expect("tables");
    fs::write(&shared.settings, first.replace("mark", "keep")).expect("a settings file");
    walpost("setup").succeeds(seconds(30));
    let relay = walpost("run").spawn();
    // An added table with an older row would wait for a decision.
    shared.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', 'k', 'e', '1')",
    );
    shared.wait_arrived([&[1], &[], &[]]);
    shared.sql.wait_horizon();
    fs::write(&shared.settings, settings.replace("mark", "keep")).expect("a settings file");
    let standby = || {
        let new = walpost(run).spawn();
        new.wait_state("standby", seconds(40));
        new
    };
    let early = (!begins_with_setup).then(standby);
    if begins_with_setup {
        walpost("setup").succeeds(seconds(30));
    }
    assert_eq!(shared.sql.number(PUBLISHED_TABLES), 1, "the relay does not know the tables");
    shared.insert(2, "payload");
    shared.sql.wait_horizon();
    let new = early.unwrap_or_else(standby);
    shared.wait_arrived([&[1, 2], &[], &[]]);
    relay.stop();
    new.wait_state("streaming", seconds(40));
    shared.insert(3, "payload");
    shared.wait_arrived([&[1, 2, 3], &[2, 3], &[2, 3]]);
    new.stop();
}

#[test]
fn a_renamed_or_removed_table_loses_and_misroutes_no_row_slow() {
    let shared = TablesSharingSlot::new();
    let (sql, walpost) = (&shared.sql, |arguments: &str| shared.walpost(arguments));
    let settings = fs::read_to_string(&shared.settings).expect("the settings").replace("mark", "keep");
    fs::write(&shared.settings, &settings).expect("a settings file");
    walpost("setup").succeeds(seconds(30));
    let relay = walpost("run").spawn();
    shared.insert(1, "payload");
    shared.wait_arrived([&[1]; 3]);
    // Another table takes the name. Its rows are not published, so walpost must neither continue nor delete them.
    sql.execute(
        "create table billing.newer (like billing.outbox_messages including all); \
         insert into billing.newer select 100 + n, gen_random_uuid(), 'invoice', 'k', 'e', '0' from generate_series(1, 3) n",
    );
    shared.insert(2, "payload");
    shared.wait_arrived([&[1, 2]; 3]);
    let left = || sql.value("select count(*)::text from billing.outbox_messages");
    wait_for(seconds(60), "published rows to be deleted", || left() == "0");
    sql.execute(
        "begin; alter table billing.outbox_messages rename to former; alter table billing.newer rename to outbox_messages; commit",
    );
    relay.wait_state("publication_changed", seconds(90));
    assert_eq!(left(), "3", "rows that were never published");
    relay.stop();
    sql.execute("drop table billing.outbox_messages; alter table billing.former rename to outbox_messages");
    walpost("setup --accept-gap").succeeds(seconds(30));

    // A row waits in the WAL under the table's old name.
    shared.insert(3, "payload");
    sql.execute("alter table odd rename to even");
    fs::write(&shared.settings, settings.replace("public.odd", "public.even")).expect("a settings file");
    walpost("setup --accept-gap").succeeds(seconds(30));
    walpost("run --until-caught-up").succeeds(seconds(60));
    shared.wait_arrived([&[1, 2, 3]; 3]);

    // A row is parked, and its table is removed from the settings. The row must not be attributed to another table.
    sql.execute(&unfollowed_rename("even", "payload", "body"));
    sql.execute("insert into even (kind, aggregate_id, body) values ('a', 'k', '4')");
    walpost("run --until-caught-up").succeeds(seconds(60));
    sql.execute("alter publication walpost drop table even");
    let (without, _) = settings.split_once("[tables.\"public.odd\"]").expect("the table");
    fs::write(&shared.settings, without).expect("a settings file");
    walpost("setup --accept-gap").succeeds(seconds(30));
    let relay = walpost("run").spawn();
    relay.wait_streaming();
    walpost("parked retry --all").succeeds(seconds(30));
    wait_for(seconds(40), "the row to be refused", || {
        walpost("parked list").succeeds(seconds(30)).stdout.contains("no longer a configured table")
    });
    shared.wait_arrived([&[1, 2, 3]; 3]);
    relay.stop();
}
