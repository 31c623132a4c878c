//! With shards, each row passes through exactly one shard and each key keeps its order, despite kills and resharding.

use serde_json::Value;

use kit::*;

/// Returns the slots in this fixture's database.
fn slots(fixture: &OutboxFixture) -> Vec<String> {
    let sql = "select slot_name::text from pg_replication_slots where database = current_database() order by 1";
    fixture.sql().rows(sql).into_iter().flatten().flatten().collect()
}

fn publications(fixture: &OutboxFixture) -> i64 {
    fixture.sql().number("select count(*) from pg_publication")
}

/// Runs the shards until every row is acknowledged by Kafka and confirmed to Postgres.
fn catch_up(fixture: &OutboxFixture) {
    fixture.walpost("run --until-caught-up").succeeds(seconds(60));
}

#[test]
fn one_process_relays_all_shards_and_continues_after_a_kill_slow() {
    let kafka = Kafka::shared();
    for major in [15, 18] {
        let postgres = Postgres::start_major(major);
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        fixture.walpost("setup --shards 2").succeeds(seconds(30));
        assert_eq!(slots(&fixture), [format!("{}_1_0", fixture.name), format!("{}_1_1", fixture.name)]);
        let relay = fixture.walpost("run").spawn();
        relay.wait_streaming();
        let workload = fixture.workload().transactions_per_second(40);
        let load = workload.start();
        relay.wait_published(400, seconds(30));
        relay.wait_status(seconds(30), "both shards to stream and to publish", |status| {
            let shards = status["shards"].as_array().expect("the status of each shard");
            assert_eq!(shards.len(), 2);
            let at_work = |shard: &Value| shard["state"] == "streaming" && shard["published"].as_u64() > Some(50);
            shards.iter().all(at_work).then_some(())
        });
        assert!(relay.metric("walpost_messages_published_total", "shard=\"1\"").unwrap() > 50.0);
        relay.kill9();
        let again = fixture.walpost("run").spawn();
        again.wait_published(400, seconds(40));
        let expected = load.stop();
        again.stop();
        catch_up(&fixture);
        // Shards write to the same partitions, and one shard's read-back ends at any shard's record below the confirmed
        // position. A row may therefore be duplicated after a kill.
        kafka.verify_shards(2, &workload, &expected).assert_at_least_once();
    }
}

#[test]
fn resharding_under_load_publishes_each_row_once_and_in_order() {
    let kafka = Kafka::shared();
    for major in [15, 17] {
        let postgres = Postgres::start_major(major);
        let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
        let relay = fixture.walpost("run").spawn();
        relay.wait_streaming();
        let workload = fixture.workload().transactions_per_second(60);
        let load = workload.start();
        relay.wait_published(200, seconds(30));
        for (count, slot) in [(3, "_1_2"), (2, "_2_1"), (1, "")] {
            let said = fixture.walpost(&format!("setup --shards {count}")).succeeds(seconds(90)).stdout;
            assert!(said.contains("is divided into"), "{said}");
            let last = format!("{}{slot}", fixture.name);
            wait_for(seconds(40), "the former slots to be dropped", || {
                let slots = slots(&fixture);
                slots.len() == count && slots.last() == Some(&last)
            });
            relay.wait_streaming();
            let committed = load.committed();
            wait_for(seconds(30), "rows to be written in the new shard layout", || load.committed() > committed + 200);
        }
        let expected = load.stop();
        relay.stop();
        catch_up(&fixture);
        kafka.verify_shards(3, &workload, &expected).assert_exactly_once();
        fixture.walpost("setup").succeeds(seconds(30));
        assert_eq!(publications(&fixture), 1, "publications of former divisions are left");
    }
}

#[test]
fn a_key_that_is_not_a_single_column_cannot_be_sharded() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for key in ["event_type,aggregate_id", "payload->>'id'"] {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        let walpost = |arguments: &str| fixture.walpost(arguments).env("WALPOST_COLUMNS_AGGREGATE_ID", key);
        walpost("setup").succeeds(seconds(30));
        let refused = walpost("setup --shards 2").output(seconds(30));
        assert!(refused.code == 78 && refused.stderr.contains("not a single whole column"), "{key}: {refused:?}");
        assert_eq!((slots(&fixture), publications(&fixture)), (vec![fixture.name.clone()], 1));
    }
}

#[test]
fn repeated_resharding_is_not_reported_as_a_failure_of_cleanup_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").env("WALPOST_AFTER_PUBLISH", "delete").spawn();
    let sql = fixture.sql();
    for count in [1, 2, 1] {
        fixture.walpost(&format!("setup --shards {count}")).succeeds(seconds(90));
        fixture.workload().rows(10).run();
        wait_for(seconds(60), "the rows to be deleted", || sql.number("select count(*) from outbox_messages") == 0);
    }
    relay.stop();
    assert!(!relay.log().contains("cannot mark or delete"), "{}", relay.log());
}

/// No relay runs during the merge, so the next one must drain the old shards before it reads the merged slot.
#[test]
fn a_relay_that_starts_during_a_merge_drains_the_old_shards_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    for is_numbered in [false, true] {
        let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
        fixture.walpost("setup --shards 2").succeeds(seconds(30));
        let workload = fixture.workload().rows(200);
        let mut expected = workload.run();
        fixture.walpost("setup --shards 1").succeeds(seconds(30));
        expected.extend(workload.run());
        let run = fixture.walpost("run");
        let relay = if is_numbered {
            let surplus = run.clone().env("WALPOST_SHARD", "1").spawn();
            surplus.wait_state("standby", seconds(30));
            run.env("WALPOST_SHARD", "0").spawn()
        } else {
            run.spawn()
        };
        kafka.wait_arrived(&workload, &expected, seconds(40));
        assert_eq!(slots(&fixture), [fixture.name.as_str()]);
        assert!(relay.status()["shards"].as_array().is_none_or(Vec::is_empty), "{}", relay.status());
        relay.stop();
        kafka.verify_shards(2, &workload, &expected).assert_exactly_once();
    }
}

/// Each shard has its own process, like the pods of a StatefulSet. A process finds its shard by its number in any shard
/// layout.
#[test]
fn numbered_processes_find_their_shards_after_resharding_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = |shard: u32| fixture.walpost(&format!("run --shard {shard}")).spawn();
    let mut relays = vec![relay(0), relay(1)];
    relays[0].wait_streaming();
    relays[1].wait_state("standby", seconds(30));
    let workload = fixture.workload().transactions_per_second(40);
    let load = workload.start();
    fixture.walpost("setup --shards 2").succeeds(seconds(90));
    relays[1].wait_streaming();
    relays[1].wait_published(50, seconds(30));
    relays.push(relay(2));
    relays[2].wait_state("standby", seconds(30));

    // The killed process is needed to publish the remaining rows of its shard.
    relays[0].kill9();
    fixture.walpost("setup --shards 3").succeeds(seconds(90));
    let waits = relays[2].wait_status(seconds(30), "the reason to wait", |status| {
        let reason = status["reason"].as_str()?;
        reason.contains("must send their remaining rows first").then(|| reason.to_owned())
    });
    assert!(waits.contains(&format!("{}_1_0", fixture.name)), "{waits}");
    relays[0] = relay(0);
    for relay in &relays {
        relay.wait_streaming();
        relay.wait_published(50, seconds(40));
    }
    let expected = load.stop();
    for relay in &relays {
        relay.stop();
    }
    catch_up(&fixture);
    kafka.verify_shards(3, &workload, &expected).assert_at_least_once();
}

/// The recovery of a shard reads the table with that shard's filter. Otherwise, the rows of other shards would be
/// published a second time and out of order.
#[test]
fn a_shards_lost_slot_is_recovered_with_only_its_own_rows() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    fixture.walpost("setup --shards 2").succeeds(seconds(30));
    let workload = fixture.workload().rows(400);
    let mut expected = workload.run();
    catch_up(&fixture);
    fixture.sql().execute(&format!("select pg_drop_replication_slot('{}_1_0')", fixture.name));
    expected.extend(workload.run());
    let relay = fixture.walpost("run").spawn();
    relay.wait_state("lost", seconds(30));
    // The other shard continues meanwhile.
    relay.wait_published(100, seconds(30));
    relay.stop();
    fixture.walpost("recover --yes").succeeds(seconds(60));
    catch_up(&fixture);
    let topics = workload.topics();
    let topics = topics.each_ref().map(String::as_str);
    let of_shard = |index: u32| {
        let rows = kafka.read(&topics).into_iter().filter(|record| record.header("origin").is_some());
        let ids: Vec<String> = rows.filter_map(|record| record.header("id")).map(|id| format!("'{id}'")).collect();
        assert!(!ids.is_empty(), "nothing was read from the table");
        fixture.sql().number(&format!(
            "select count(*) from outbox_messages where message_id in ({}) and (hashtext(aggregate_id) & 2147483647) % 2 = {index}",
            ids.join(", ")
        ))
    };
    assert_eq!(of_shard(1), 0, "rows of the other shard were published again");
    assert!(of_shard(0) > 0);
    kafka.verify_shards(2, &workload, &expected).assert_at_least_once();
}

#[test]
fn every_command_handles_a_sharded_outbox_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    fixture.walpost("setup --shards 2").succeeds(seconds(30));
    // The former slot still exists, because no relay has run to close it.
    let said = fixture.walpost("doctor").succeeds(seconds(30)).stdout;
    assert!(said.contains("the rows of one shard") && said.contains(&format!("{}_1_1: ", fixture.name)), "{said}");
    catch_up(&fixture);
    assert_eq!(slots(&fixture).len(), 2, "the former slot is closed");
    let unconfirmed = fixture.walpost("teardown").output(seconds(30)).stdout;
    assert_eq!(unconfirmed.matches("  slot ").count(), 2, "a drained slot is not lost: {unconfirmed}");
    fixture.walpost("setup").succeeds(seconds(30));
    assert_eq!(publications(&fixture), 2, "the former publication is gone");
    // A replay covers all shards, even if the process's settings select one that does not exist.
    fixture.workload().rows(20).run();
    catch_up(&fixture);
    assert_eq!(fixture.walpost("replay --all --yes --json --shard 7").succeeds(seconds(60)).json()["published"], 20);
    let status = fixture.walpost("status").succeeds(seconds(30)).stdout;
    assert!(status.contains("not_running") && status.contains("_1_"), "{status}");
    let parked = fixture.walpost("parked list").succeeds(seconds(30)).stdout;
    assert!(parked.contains(&format!("{0}_1_0, {0}_1_1", fixture.name)), "{parked}");
    let said = fixture.walpost("recover --yes").succeeds(seconds(30)).stdout;
    assert_eq!(said.matches("continues from").count(), 2, "{said}");
    assert_eq!(fixture.walpost("teardown --yes --shard 1").output(seconds(30)).code, 78);
    // The unpublished rows of all shards are counted before the confirmation.
    fixture.workload().rows(30).run();
    let unconfirmed = fixture.walpost("teardown").output(seconds(30));
    let counts = unconfirmed.stdout.lines().filter_map(|line| line.rsplit_once("will not be published: "));
    let unpublished: u32 = counts.map(|(_, rows)| rows.parse::<u32>().expect("a number")).sum();
    assert_eq!((unconfirmed.code, unpublished), (2, 30), "{unconfirmed:?}");
    fixture.walpost("teardown --yes").succeeds(seconds(30));
    assert_eq!((slots(&fixture).len(), publications(&fixture)), (0, 0));
    // The teardown has removed the shard layout, so `setup` creates an unsharded outbox.
    fixture.walpost("setup").succeeds(seconds(30));
    assert_eq!(slots(&fixture), std::slice::from_ref(&fixture.name));
}

/// Each shard goes to the first process that claims it, so two processes may split the shards. Either process can run
/// all of them.
#[test]
fn a_standby_follows_resharding_and_takes_over_all_shards_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let first = fixture.walpost("run").spawn();
    first.wait_streaming();
    let second = fixture.walpost("run").spawn();
    second.wait_state("standby", seconds(30));
    let workload = fixture.workload().transactions_per_second(40);
    let load = workload.start();
    let shards_in = |relay: &Walpost, wanted: &[&str]| {
        let status = relay.try_status().unwrap_or_default();
        let shards = status["shards"].as_array().into_iter().flatten();
        shards.filter(|shard| wanted.contains(&shard["state"].as_str().unwrap_or_default())).count()
    };
    for shards in [2, 3] {
        fixture.walpost(&format!("setup --shards {shards}")).succeeds(seconds(90));
        wait_for(seconds(60), "each shard to be streamed by one process and watched by the other", || {
            let streamed = shards_in(&first, &["streaming"]) + shards_in(&second, &["streaming"]);
            let watched = shards_in(&first, &["standby"]) + shards_in(&second, &["standby"]);
            (streamed, watched) == (shards, shards)
        });
    }
    first.kill9();
    wait_for(seconds(60), "the other process to stream all shards", || shards_in(&second, &["streaming"]) == 3);
    let published = second.published();
    second.wait_published(published + 200, seconds(30));
    let expected = load.stop();
    second.stop();
    catch_up(&fixture);
    kafka.verify_shards(3, &workload, &expected).assert_at_least_once();
}

/// The relay's role owns no objects. Resharding grants it the privileges that it needs for the new shard layout.
#[test]
fn a_relay_with_the_least_privileges_follows_resharding_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::without_setup(&postgres, kafka, TablePreset::Walpost);
    let role = format!("relay_{}", fixture.name);
    fixture.sql().execute(&format!("create role {role} login replication"));
    fixture.walpost(&format!("setup --grants {role}")).succeeds(seconds(30));
    let relay = fixture.walpost("run").env("WALPOST_DATABASE_URL", postgres.url_as(&role, &fixture.name)).spawn();
    relay.wait_streaming();
    let workload = fixture.workload().transactions_per_second(30);
    let load = workload.start();
    relay.wait_published(50, seconds(30));
    fixture.walpost("setup --shards 2").succeeds(seconds(60));
    wait_for(seconds(40), "the former slot to be dropped", || slots(&fixture).len() == 2);
    relay.wait_streaming();
    relay.wait_published(50, seconds(30));
    let expected = load.stop();
    relay.stop();
    catch_up(&fixture);
    kafka.verify_shards(2, &workload, &expected).assert_exactly_once();
}
