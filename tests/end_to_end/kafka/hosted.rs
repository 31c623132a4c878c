//! What hosted clusters do differently: quotas, policies, and the ways in which Event Hubs refuses a request.

use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::thread;

use kit::*;

/// Event Hubs closes the connection on a larger request.
const REQUEST_BYTES_MAX: usize = 1_046_528;
const POLICY_VIOLATION: u8 = 44;

fn large_row(outbox: &NumberedOutbox<'_>, key: &str, number: u64, bytes: usize) {
    outbox.sql.execute(&format!(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload) \
         values ('a', '{key}', 'e', '{}', jsonb_build_object('n', {number}, 'filler', repeat('x', {bytes})))",
        outbox.topic
    ));
}

#[test]
fn a_quota_is_named_and_causes_no_restart_of_the_producer_slow() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    kafka.configure("clients", &outbox.topic, "producer_byte_rate=10000");
    let relay = outbox.fixture.walpost("run").env("WALPOST_KAFKA_CLIENT_ID", &outbox.topic).spawn();
    // The broker stores the record, and then ignores the connection for about 20 seconds.
    large_row(&outbox, "k", 1, 300_000);
    relay.wait_log("throttle_ms", seconds(40));
    outbox.insert([2]);
    wait_for(seconds(40), "the quota to be named", || relay.readyz().1.contains("producer_byte_rate"));
    relay.wait_published(2, seconds(60));
    outbox.wait_arrived(&[1, 2]);
    assert_eq!(relay.metric("walpost_retries_total", "kafka"), Some(0.0), "{}", relay.log());
    assert!(relay.metric("walpost_kafka_throttled_seconds_total", "").is_some_and(|seconds| seconds >= 1.0));
    assert_eq!(relay.status()["producers"]["throttled"], true);
}

#[test]
fn a_refused_topic_creation_quotes_the_broker() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let doctor = fixture.walpost("doctor --json --topics-create partitions=1,replication=3 --topic").arg(&fixture.name);
    let check = doctor.output(seconds(60)).check("kafka.rights");
    assert!(check.saw.contains("only 1 broker(s) are registered"), "{check:?}");

    let relay = fixture.walpost("run --topics-create partitions=1,replication=3").spawn();
    fixture.workload().rows(1).run();
    relay.wait_status(seconds(40), "the setting in the remedy", |status| {
        status["remedy"].as_str()?.contains("set topics.create to a replication").then_some(())
    });
    relay.kill9();
}

#[test]
fn a_large_row_and_heavy_throttling_do_not_block_event_hubs_slow() {
    let (kafka, postgres) = (Kafka::builder().proxied().start(), Postgres::start_major(MAJOR));
    let (proxy, refusals) = (kafka.brokers()[0].proxy.as_ref().expect("a proxy"), Arc::new(AtomicU32::new(0)));
    proxy.lead_to(event_hubs_gateway(proxy.upstream, refusals.clone()));
    let outbox = NumberedOutbox::new(&postgres, &kafka);
    kafka.alter_topic(&outbox.topic, &[("max.message.bytes", "5000000")]);
    outbox.insert([1]);
    large_row(&outbox, "large", 0, 1_200_000);
    outbox.insert([2]);

    // Under another host name, walpost cannot know the limit, but it reports the disconnects.
    let relay = outbox.fixture.walpost("run").env("WALPOST_BROKERS", kafka.proxied_bootstrap()).spawn();
    wait_for(seconds(60), "the disconnects to be named", || {
        relay.get("/readyz").is_ok_and(|(_, body)| body.contains("closed the connection while records were in flight"))
    });
    relay.kill9();

    let relay = outbox
        .fixture
        .walpost("run")
        .env("LD_PRELOAD", preloaded_library("loopback_resolver"))
        .env("WALPOST_BROKERS", format!("walpost-tests.servicebus.windows.net:{}", proxy.port))
        .env("WALPOST_ON_ROUTE_ERROR", "stop")
        .spawn();
    outbox.wait_arrived(&[1, 2]);
    let parked = || outbox.sql.number("select count(*) from walpost.parked_messages");
    wait_for(seconds(30), "the large row to be parked", || parked() == 1);

    // With the back-off between them, these outlast the time after which on_route_error applies.
    refusals.store(5, SeqCst);
    outbox.insert([3, 4]);
    outbox.wait_arrived(&[1, 2, 3, 4]);
    assert_eq!((refusals.load(SeqCst), parked()), (0, 1));
    assert!(relay.log().contains("Event Hubs throttles"), "{}", relay.log());
}

#[test]
fn a_cluster_that_refuses_producer_ids_is_named_slow() {
    let (kafka, postgres) = (Kafka::turn_on_two_brokers(), Postgres::start_major(MAJOR));
    let refuses = Arc::new(AtomicBool::new(true));
    for proxy in kafka.brokers().iter().map(|broker| broker.proxy.as_ref().expect("a proxy")) {
        proxy.lead_to(gateway_without_producer_ids(proxy.upstream, refuses.clone()));
    }
    let outbox = NumberedOutbox::new(&postgres, &kafka);
    let relay = outbox.fixture.walpost("run").env("WALPOST_BROKERS", kafka.proxied_bootstrap()).spawn();
    outbox.insert([1]);
    relay.wait_status(seconds(60), "the cause", |status| {
        status["reason"].as_str()?.find("refuses to assign a producer id")?;
        status["remedy"].as_str()?.find("idempotent producers")
    });
    refuses.store(false, SeqCst);
    outbox.wait_arrived(&[1]);
    relay.wait_streaming();
}

/// Passes requests on to a broker, and puts `INVALID_REQUEST` into the responses to InitProducerId while `refuses` is set.
fn gateway_without_producer_ids(broker: u16, refuses: Arc<AtomicBool>) -> u16 {
    gateway(move |mut client| {
        let mut broker = TcpStream::connect(("127.0.0.1", broker))?;
        loop {
            let request = read_frame(&mut client)?;
            write_frame(&mut broker, &request)?;
            let mut response = read_frame(&mut broker)?;
            if request.starts_with(&[0, 22]) && refuses.load(SeqCst) {
                // The error follows the correlation id, the tags of newer versions, and the throttle time.
                let error = 8 + usize::from(request[3] >= 2);
                response[error..error + 2].copy_from_slice(&[0, 42]);
            }
            write_frame(&mut client, &response)?;
        }
    })
}

/// Serves each connection to a new port on a thread of its own, and returns the port.
fn gateway(serve: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(client));
        }
    });
    port
}

/// Passes requests on to a broker, except large ones, and answers the next `refusals` Produce requests itself.
fn event_hubs_gateway(broker: u16, refusals: Arc<AtomicU32>) -> u16 {
    gateway(move |mut client| {
        let mut broker = TcpStream::connect(("127.0.0.1", broker))?;
        loop {
            let request = read_frame(&mut client)?;
            if request.len() > REQUEST_BYTES_MAX {
                return Ok(());
            }
            let is_produce = request.starts_with(&[0, 0]);
            if is_produce && refusals.try_update(SeqCst, SeqCst, |left| left.checked_sub(1)).is_ok() {
                write_frame(&mut client, &policy_violation(&request))?;
            } else {
                write_frame(&mut broker, &request)?;
                write_frame(&mut client, &read_frame(&mut broker)?)?;
            }
        }
    })
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut frame).map(|()| frame)
}

fn write_frame(stream: &mut TcpStream, frame: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes(), frame].concat())
}

/// Builds a `POLICY_VIOLATION` response to a Produce request for one partition.
fn policy_violation(request: &[u8]) -> Vec<u8> {
    if request[3] == 8 {
        return policy_violation_without_tags(request);
    }
    assert!((9..=12).contains(&request[3]), "an unknown version of Produce: {}", request[3]);
    // After the client id come the header's tags, the transactional id, acks and the timeout.
    let topics = 10 + usize::from(request[9]) + 1 + 1 + 2 + 4;
    // The number of topics, the name, the number of partitions and the partition are the same in the response.
    let partition = &request[topics..topics + 1 + usize::from(request[topics + 1]) + 1 + 4];
    let (correlation_id, no_offsets) = (&request[4..8], [0xff; 24]);
    // The response ends with empty record errors, a null message, empty tags, the throttle time, and empty tags again.
    [correlation_id, &[0], partition, &[0, POLICY_VIOLATION], &no_offsets, &[1, 0, 0, 0], &[0; 5]].concat()
}

/// The direct producer uses version 8, which has lengths of a fixed size and no tags.
fn policy_violation_without_tags(request: &[u8]) -> Vec<u8> {
    let topics = 10 + usize::from(request[9]) + 2 + 2 + 4;
    let partition = &request[topics..topics + 4 + 2 + usize::from(request[topics + 5]) + 4 + 4];
    [&request[4..8], partition, &[0, POLICY_VIOLATION], &[0xff; 24], &[0; 4], &[0xff; 2], &[0; 4]].concat()
}
