//! A row that continues a trace gets a span from its commit to Kafka's acknowledgement, which is sent to the configured
//! collector.

use std::sync::mpsc::{Receiver, channel};

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;

use kit::*;

/// Starts a collector that receives spans by OTLP over HTTP.
fn collector() -> (String, Receiver<Span>) {
    let (spans, received) = channel();
    let address = serve(move |request| {
        // This is `walpost:secret` in the encoding of HTTP basic authentication.
        let is_known = request.headers.contains("Basic d2FscG9zdDpzZWNyZXQ=");
        assert!(request.line == "POST /v1/traces" && is_known, "{} {}", request.line, request.headers);
        let request = ExportTraceServiceRequest::decode(&request.body[..]).expect("a request of OTLP");
        for of_relay in &request.resource_spans {
            let attributes = &of_relay.resource.as_ref().expect("a resource").attributes;
            let value = |key| format!("{:?}", attributes.iter().find(|it| it.key == key).map(|it| &it.value));
            assert!(value("service.name").contains("\"orders\""), "{attributes:?}");
            assert!(value("walpost.database").contains("/app"), "{attributes:?}");
        }
        let of_scopes = request.resource_spans.into_iter().flat_map(|of| of.scope_spans);
        of_scopes.flat_map(|of| of.spans).for_each(|span| spans.send(span).expect("a test that listens"));
        String::new()
    });
    (address, received)
}

#[test]
fn a_row_continues_its_trace_and_its_record_keeps_the_header() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let outbox = NumberedOutbox::new(&postgres, kafka);
    let (address, spans) = collector();
    let address = address.replace("://", "://walpost:secret@");
    outbox.fixture.walpost("setup --adopt --name orders").succeeds(seconds(30));
    let relay = outbox.fixture.walpost("run --name orders").env("WALPOST_TRACES_ENDPOINT", address).spawn();
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let unsampled = "00-1af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    for traceparent in [parent, unsampled] {
        outbox.sql.execute(&format!(
            "insert into outbox_messages (aggregate_type, aggregate_id, event_type, topic, payload, headers) \
             values ('a', 'k', 'Traced', '{}', '1', '{{\"traceparent\": \"{traceparent}\"}}')",
            outbox.topic
        ));
    }
    relay.wait_published(2, seconds(40));
    assert_eq!(relay.metric("walpost_relay_info", "relay=\"orders\""), Some(1.0));
    relay.stop();
    let span = wait_some(seconds(20), "a span", || spans.try_recv().ok());
    assert_eq!(hex::encode(&span.trace_id), "0af7651916cd43dd8448eb211c80319c");
    assert_eq!(hex::encode(&span.parent_span_id), "b7ad6b7169203331");
    assert!(span.name.starts_with("send "), "{}", span.name);
    assert!(span.end_time_unix_nano > span.start_time_unix_nano, "from the commit to the acknowledgement");
    // The relay exports all its spans before it exits.
    assert!(spans.try_recv().is_err(), "a row that is not sampled has a span");
    let headers: Vec<Option<String>> =
        kafka.read(&[&outbox.topic]).iter().map(|seen| seen.header("traceparent")).collect();
    assert_eq!(headers, [Some(parent.to_owned()), Some(unsampled.to_owned())]);
}
