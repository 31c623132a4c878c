//! Exports spans to an OpenTelemetry collector. A row with a `traceparent` header gets a span from its commit to the
//! broker's acknowledgement, and the header is published unchanged. The exporter has its own thread and a bounded
//! queue, so a slow or unavailable collector can lose spans but never a message.

use std::collections::HashMap;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use curl::easy::{Easy, List};
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Span as _, SpanBuilder, SpanKind, TraceContextExt as _, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
pub use opentelemetry_otlp::ExporterBuildError as TracesError;
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

use crate::config::Secret;
use crate::transfer;

/// The timeout of each export, including the final one at shutdown.
const EXPORT_WITHIN: Duration = Duration::from_secs(5);
/// The path at which a collector receives traces in OTLP over HTTP.
const PATH: &str = "/v1/traces";

/// The exporter of the spans of published rows.
pub struct TraceExporter {
    tracer: SdkTracer,
    provider: SdkTracerProvider,
    propagator: TraceContextPropagator,
}

impl TraceExporter {
    /// Creates an exporter for the collector at `endpoint`. `OTEL_SERVICE_NAME` takes precedence over `service`.
    pub fn to(endpoint: &str, service: &str, database: &str) -> Result<TraceExporter, TracesError> {
        let endpoint = endpoint.trim_end_matches('/');
        let endpoint = if endpoint.ends_with(PATH) { endpoint.to_owned() } else { format!("{endpoint}{PATH}") };
        // The exporter logs its endpoint, so the credentials are removed from it.
        let login = endpoint.split_once("://").and_then(|(_, rest)| Some(rest.rsplit_once('@')?.0.to_owned()));
        let endpoint = login.iter().fold(endpoint.clone(), |whole, login| whole.replacen(&format!("{login}@"), "", 1));
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(CurlClient { login: login.map(Secret::new) })
            .with_endpoint(endpoint)
            .with_timeout(EXPORT_WITHIN)
            .build()?;
        let mut resource = Resource::builder();
        if std::env::var_os("OTEL_SERVICE_NAME").is_none() {
            resource = resource.with_service_name(service.to_owned());
        }
        let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
        let resource =
            resource.with_attributes([version, KeyValue::new("walpost.database", database.to_owned())]).build();
        let provider = SdkTracerProvider::builder().with_resource(resource).with_batch_exporter(exporter).build();
        let tracer = provider.tracer("walpost");
        let propagator = TraceContextPropagator::new();
        Ok(TraceExporter { tracer, provider, propagator })
    }

    /// Extracts a trace from W3C headers. Returns `None` if they are invalid or the trace is not sampled.
    pub fn of(&self, traceparent: &str, tracestate: Option<&str>) -> Option<Context> {
        let mut carrier = HashMap::from([("traceparent".to_owned(), traceparent.to_owned())]);
        carrier.extend(tracestate.map(|state| ("tracestate".to_owned(), state.to_owned())));
        let context = self.propagator.extract_with_context(&Context::new(), &carrier);
        let is_sampled = context.span().span_context().is_sampled();
        is_sampled.then_some(context)
    }

    /// Exports the span of an acknowledged record. `time` runs from its commit to the acknowledgement.
    pub fn published(&self, trace: &Context, topic: &str, message_id: Option<String>, time: Range<SystemTime>) {
        let mut attributes = vec![
            KeyValue::new("messaging.system", "kafka"),
            KeyValue::new("messaging.operation.name", "send"),
            KeyValue::new("messaging.operation.type", "send"),
            KeyValue::new("messaging.destination.name", topic.to_owned()),
        ];
        attributes.extend(message_id.map(|id| KeyValue::new("messaging.message.id", id)));
        let span = SpanBuilder::from_name(format!("send {topic}"))
            .with_kind(SpanKind::Producer)
            .with_start_time(time.start)
            .with_attributes(attributes);
        self.tracer.build_with_context(span, trace).end_with_timestamp(time.end);
    }

    /// Exports the remaining spans. This blocks for at most a few seconds.
    pub fn end(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(EXPORT_WITHIN) {
            tracing::warn!("the last spans were not exported: {error}");
        }
    }
}

/// An HTTP client based on libcurl, which librdkafka already requires. It blocks the exporter's own thread.
#[derive(Debug)]
struct CurlClient {
    /// The `user:password` part of the endpoint.
    login: Option<Secret>,
}

#[async_trait]
impl HttpClient for CurlClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut easy = Easy::new();
        let address = request.uri().to_string();
        match &self.login {
            Some(login) => easy.url(&address.replacen("://", &format!("://{}@", login.expose()), 1))?,
            None => easy.url(&address)?,
        }
        easy.timeout(EXPORT_WITHIN)?;
        easy.post(true)?;
        easy.post_fields_copy(request.body())?;
        let mut headers = List::new();
        for (name, value) in request.headers() {
            headers.append(&format!("{name}: {}", value.to_str()?))?;
        }
        easy.http_headers(headers)?;
        let (status, body) = transfer::perform(&mut easy, u64::MAX)?;
        Ok(Response::builder().status(u16::try_from(status)?).body(Bytes::from(body))?)
    }
}
