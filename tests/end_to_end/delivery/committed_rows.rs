//! Exactly the committed rows arrive, once each and in commit order per key, with the right topic, key, value, headers
//! and partition. This is checked for each version of Postgres and each of the four preset tables, with librdkafka's
//! consumer and with Kafka's own.

use kit::*;

#[test]
fn exactly_the_committed_rows_arrive_from_postgres_14_slow() {
    all_four_tables(14);
}

#[test]
fn exactly_the_committed_rows_arrive_from_postgres_15_slow() {
    all_four_tables(15);
}

#[test]
fn exactly_the_committed_rows_arrive_from_postgres_16_slow() {
    all_four_tables(16);
}

#[test]
fn exactly_the_committed_rows_arrive_from_postgres_17_slow() {
    all_four_tables(17);
}

#[test]
fn exactly_the_committed_rows_arrive_from_postgres_18_slow() {
    all_four_tables(18);
}

#[test]
fn exactly_the_committed_rows_arrive_from_postgres_19_slow() {
    all_four_tables(19);
}

fn all_four_tables(major: u32) {
    let kafka = Kafka::shared();
    let postgres = Postgres::start_major(major);
    let rows = if major == MAJOR { 10_000 } else { 2_000 };
    let (mut topics, mut expected) = (Vec::new(), Vec::new());
    for table in TABLES {
        let fixture = OutboxFixture::new(&postgres, kafka, table);
        let workload = fixture.workload().rows(rows);
        let committed = workload.run();
        assert_eq!(committed.len() as u64, rows);
        fixture.catch_up(seconds(120));
        kafka.verify(&workload, &committed).assert_exactly_once();
        topics.extend(workload.topics());
        expected.extend(committed);
    }
    let topics: Vec<&str> = topics.iter().map(String::as_str).collect();
    let seen = kafka.read_with_second_client(&topics, expected.len());
    verify(&expected, &seen, |topic| kafka.partition_count(topic)).assert_exactly_once();
}
