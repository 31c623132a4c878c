//! The privileges and ACLs in the manual suffice for the whole life of a relay, whose role owns nothing.
//! If an ACL is missing, walpost names it with the command that grants it.

use std::fs;

use serde_json::Value;

use kit::*;

/// Returns the page's command lines that begin with `start`, with continuation lines joined.
fn documented(page: &str, start: &str) -> Vec<String> {
    let text = fs::read_to_string(repository().join("docs").join(page)).expect("a readable document");
    let text = text.replace("\\\n", " ");
    text.lines().filter_map(|line| line.strip_prefix(start)).map(str::to_owned).collect()
}

#[test]
fn the_documented_privileges_suffice_from_the_first_row_to_a_recovery_slow() {
    let kafka = Kafka::shared_with_scram();
    let user = kafka.add_user();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Laravel);
    let (sql, name) = (fixture.sql(), &fixture.name);
    // Other tests have topics with the document's prefix on this broker.
    let prefix = format!("{user}.");
    let (template, topic) = (format!("{prefix}{{aggregate_type}}"), format!("{prefix}{name}"));
    kafka.create_topic(&topic, 2, &[("max.message.bytes", "2000")]);

    // The application owns the table and runs the migration. The relay gets only the documented privileges.
    sql.execute("create role app login replication");
    sql.execute(&format!("grant create on database {name} to app; alter table outbox_messages owner to app"));
    let roles = documented("privileges.md", "CREATE ROLE relay ");
    assert_eq!(roles.len(), 1, "{roles:?}");
    sql.execute(&format!("CREATE ROLE relay {}", roles[0]));
    let setup =
        fixture.walpost("setup --grants relay").env("WALPOST_AFTER_PUBLISH", "mark").env("WALPOST_TOPIC", &template);
    setup.env("WALPOST_DATABASE_URL", postgres.url_as("app", name)).succeeds(seconds(30));
    let acls = documented("production.md", "kafka-acls.sh --bootstrap-server kafka.example:9092 ");
    let own = |acl: &String| acl.replace("User:relay", &format!("User:{user}")).replace("outbox.event.", &prefix);
    let acls = Vec::from_iter(acls.iter().map(own));
    let [on_topics] = acls.as_slice() else { panic!("{acls:?}") };
    kafka.acl(on_topics);

    let walpost = |arguments: &str| {
        let command = fixture.walpost(arguments).env("WALPOST_DATABASE_URL", postgres.url_as("relay", name));
        let command = command.env("WALPOST_TOPIC", &template);
        command.kafka_user(&user).env("WALPOST_AFTER_PUBLISH", "mark")
    };
    let insert = |aggregate: &str, key: &str, bytes: usize| {
        sql.execute(&format!(
            "insert into outbox_messages (message_id, aggregate_type, aggregate_id, event_type, payload) \
             values (gen_random_uuid(), '{aggregate}', '{key}', 'placed', '\"{}\"')",
            noise(&mut Random::new(1), bytes)
        ));
    };
    let marked = |count: i64| {
        let marked = "select count(*) from outbox_messages where published_at is not null";
        wait_for(seconds(60), &format!("{count} marks"), || sql.number(marked) == count);
    };

    let doctor = walpost("doctor").succeeds(seconds(60)).stdout;
    assert!(doctor.contains("max.message.bytes 2000"), "the topic's limits are not seen: {doctor}");
    let relay = walpost("run").spawn();
    for key in 0..20 {
        insert(name, &key.to_string(), 10);
    }
    relay.wait_published(20, seconds(60));
    marked(20);

    insert(name, "large", 5_000);
    insert(name, "large", 10);
    let wait_parked = |messages: f64| {
        wait_for(seconds(60), "parked messages", || relay.metric("walpost_parked_messages", "") == Some(messages));
    };
    wait_parked(2.0);
    let status = walpost("status").env("WALPOST_HTTP", format!("127.0.0.1:{}", relay.port)).succeeds(seconds(30));
    assert!(status.stdout.contains("streaming"), "{}", status.stdout);
    kafka.alter_topic(&topic, &[("max.message.bytes", "100000")]);
    walpost("parked retry --all").succeeds(seconds(30));
    wait_parked(0.0);
    wait_for(seconds(30), "the parked messages", || kafka.count(&[&topic]) == 22);

    // After a crash topics are read back; after the loss of the slot the table is read.
    insert(name, "again", 10);
    relay.wait_published(23, seconds(60));
    relay.kill9();
    let relay = walpost("run").spawn();
    relay.wait_streaming();
    relay.stop();
    assert!(!relay.log().contains("not allowed"), "{}", relay.log());
    assert_eq!(kafka.count(&[&topic]), 23, "a row repeated");
    sql.execute(&format!("select pg_drop_replication_slot('{name}')"));
    insert(name, "lost", 10);
    walpost("recover --yes").succeeds(seconds(60));

    kafka.acl(&format!("{on_topics} --operation Create"));
    let made = format!("{name}-made");
    insert(&made, "1", 10);
    let relay = walpost("run --topics-create partitions=3,replication=1").spawn();
    relay.wait_published(1, seconds(60));
    assert_eq!(kafka.partition_count(&format!("{prefix}{made}")), 3);
    let keys: Vec<_> = kafka.read(&[&topic]).into_iter().filter_map(|record| record.key).collect();
    assert!(keys.iter().any(|key| key == b"lost"), "what the slot lost was not published from the table");
    marked(25);
    let owned = "select count(*) from pg_shdepend where refobjid = 'relay'::regrole and deptype = 'o'";
    assert_eq!(sql.number(owned), 0, "the relay's role owns something");
    relay.stop();
}

/// Returns the arguments of the `kafka-acls.sh` command in a remedy, without the broker address.
fn grant(remedy: &str) -> &str {
    let (_, command) = remedy.split_once("kafka-acls.sh --bootstrap-server ").expect("a command");
    let command = command.split(';').next().unwrap_or_default();
    command.split_once(' ').expect("an address and arguments").1
}

#[test]
fn each_missing_acl_is_named_with_the_command_that_grants_it_slow() {
    let kafka = Kafka::shared_with_scram();
    let user = kafka.add_user();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let walpost = |arguments: &str| fixture.walpost(arguments).kafka_user(&user);
    let lacking = |template: &str, remedies: &mut Vec<String>| {
        let output = walpost("doctor --json").env("WALPOST_TOPIC", template).output(seconds(60));
        let report: Value = serde_json::from_str(&output.stdout).expect("JSON");
        let checks = report["checks"].as_array().expect("checks").iter();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let found = checks.filter(|check| text(&check["saw"]).contains("lacks the ACL"));
        found
            .map(|check| {
                remedies.push(text(&check["remedy"]));
                let saw = text(&check["saw"]);
                let (_, right) = saw.split_once("lacks the ACL ").expect("an ACL");
                format!("{} {}", text(&check["outcome"]), right.split(' ').next().unwrap_or_default())
            })
            .collect::<Vec<String>>()
    };

    let [none, reads, writes] = ["none", "reads", "writes"].map(|name| format!("{name}-{}.", unique()));
    let template = |prefix: &str| format!("{prefix}{{aggregate_type}}");
    let check = |prefix: &str, operations: &str, expected: &[&str]| {
        kafka.create_topic(&format!("{prefix}order"), 1, &[]);
        kafka.grant(&user, operations, &format!("{prefix}*"));
        let mut remedies = Vec::new();
        // A broker that is still warming up may not respond within doctor's timeout, and doctor then names no ACL.
        let found = wait_some(seconds(60), "doctor to name a missing ACL", || {
            Some(lacking(&template(prefix), &mut remedies)).filter(|found| !found.is_empty())
        });
        assert_eq!(found, expected, "{prefix}: {remedies:?}");
        assert!(remedies.iter().all(|remedy| remedy.contains(&user) && remedy.contains(prefix)), "{remedies:?}");
    };
    check(&none, "", &["fail Describe"]);
    // A user who may not write to any topic gets no producer id, which causes a different error.
    check(&reads, "Read DescribeConfigs", &["fail Write", "warn Create"]);

    let insert = |aggregate: &str| {
        fixture.sql().execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('{aggregate}', '1', 'E', '{{}}')"
        ));
    };
    let waits_for = |relay: &Walpost, operation: &str| {
        relay.wait_status(seconds(40), &format!("a remedy that grants {operation}"), |status| {
            let remedy = status["remedy"].as_str().filter(|_| status["state"] == "waiting_for_topic")?;
            let remedy = remedy.rsplit("if the name is right, ").next()?;
            remedy.contains(&format!("--operation {operation} ")).then(|| remedy.to_owned())
        })
    };
    insert("order");
    // The relay will park the event, and `find` then needs no topic to answer.
    let find = |topic: &str| walpost("find --key 1").env("WALPOST_TOPIC", topic).succeeds(seconds(60)).stdout;
    let unreadable = find(&template(&none));
    assert!(unreadable.contains("an ACL does not allow reading"), "{unreadable}");
    let relay = walpost("run").env("WALPOST_TOPIC", template(&reads)).spawn();
    let remedy = waits_for(&relay, "Write");
    hold(seconds(8), "there is a pause between attempts", || {
        relay.metric("walpost_retries_total", "kafka").unwrap_or_default() < 10.0
    });
    kafka.acl(grant(&remedy));
    relay.wait_published(1, seconds(40));
    assert!(find(&template(&reads)).contains("published: "));
    insert("made-by-the-broker");
    let remedy = waits_for(&relay, "Create");
    relay.stop();
    // The same ACL is needed if walpost creates the topic itself.
    let relay =
        walpost("run --topics-create partitions=3,replication=1").env("WALPOST_TOPIC", template(&reads)).spawn();
    assert_eq!(waits_for(&relay, "Create"), remedy);
    kafka.acl(grant(&remedy));
    // The Write ACL has not been granted for that topic.
    let remedy = waits_for(&relay, "Write");
    kafka.acl(grant(&remedy));
    relay.wait_published(1, seconds(40));
    assert_eq!(kafka.partition_count(&format!("{reads}made-by-the-broker")), 3);
    relay.stop();
    // Doctor follows the last relay, which was told to create its topics.
    check(&writes, "Write", &["warn Read", "warn DescribeConfigs", "fail Create"]);

    // A new relay that may not read an existing topic says so, and publishes.
    for is_written in [false, true] {
        let new = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        new.sql().execute("insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('a', '1', 'E', '1')");
        let run = new.walpost(&format!("run --until-caught-up --topic {writes}order")).kafka_user(&user);
        let log = run.succeeds(seconds(60)).stderr;
        assert_eq!(log.contains("could not check") && log.contains("lacks the Read privilege"), is_written, "{log}");
    }
}

#[test]
fn batches_shrink_for_a_topic_whose_limit_may_not_be_read_slow() {
    let kafka = Kafka::shared_with_scram();
    let user = kafka.add_user();
    let postgres = Postgres::start_major(MAJOR);
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let aggregate_type = format!("small{}", unique());
    let topic = &format!("outbox.event.{aggregate_type}");
    kafka.create_topic(topic, 1, &[("max.message.bytes", "100000")]);
    kafka.grant(&user, "Write Read", topic);
    fixture.sql().execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) \
         select '{aggregate_type}', n, 'e', to_jsonb(repeat('x', 1000)) from generate_series(1, 3000) n"
    ));
    let relay = fixture.walpost("run -X linger.ms=500").kafka_user(&user).spawn();
    relay.wait_published(3000, seconds(120));
    relay.wait_log("batch.size is lowered to 64000", seconds(10));
    // Each rejected batch is followed by a thousand single records.
    assert_eq!(relay.metric("walpost_retries_total", "isolation_over"), Some(1.0), "{}", relay.log_tail());
    let mut keys = Vec::new();
    kafka.scan(&[topic], |record| keys.push(record.key.expect("a key")));
    assert_eq!(keys, Vec::from_iter((1..=3000).map(|n| n.to_string().into_bytes())));
}
