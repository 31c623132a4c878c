//! Traces that rows continue: a row whose headers hold a `traceparent` gets a span from its commit to the broker's acknowledgement, which
//! goes to an OpenTelemetry collector. The record's own header is left as it is. Exporting has a thread and a bounded queue of its own: a
//! collector that is slow or away costs spans, never a message.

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

/// For one export, and for the last one when the relay ends.
const EXPORT_WITHIN: Duration = Duration::from_secs(5);
/// Where a collector takes traces, as OTLP over HTTP has it.
const PATH: &str = "/v1/traces";

/// Where spans go.
pub struct Traces {
    tracer: SdkTracer,
    provider: SdkTracerProvider,
    propagator: TraceContextPropagator,
}

impl Traces {
    /// Exports to the collector at this address, as the service of this name, unless `OTEL_SERVICE_NAME` has another one.
    pub fn to(endpoint: &str, service: &str) -> Result<Traces, TracesError> {
        let endpoint = endpoint.trim_end_matches('/');
        let endpoint = if endpoint.ends_with(PATH) { endpoint.to_owned() } else { format!("{endpoint}{PATH}") };
        // The exporter logs its address, so it does not learn the login.
        let login = endpoint.split_once("://").and_then(|(_, rest)| Some(rest.rsplit_once('@')?.0.to_owned()));
        let endpoint = login.iter().fold(endpoint.clone(), |whole, login| whole.replacen(&format!("{login}@"), "", 1));
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(Curl { login: login.map(Secret::new) })
            .with_endpoint(endpoint)
            .with_timeout(EXPORT_WITHIN)
            .build()?;
        let mut resource = Resource::builder();
        if std::env::var_os("OTEL_SERVICE_NAME").is_none() {
            resource = resource.with_service_name(service.to_owned());
        }
        let resource = resource.with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION"))).build();
        let provider = SdkTracerProvider::builder().with_resource(resource).with_batch_exporter(exporter).build();
        let (tracer, propagator) = (provider.tracer("walpost"), TraceContextPropagator::new());
        Ok(Traces { tracer, provider, propagator })
    }

    /// The trace that these W3C headers name. None where they name none, or one that is not sampled.
    pub fn of(&self, traceparent: &str, tracestate: Option<&str>) -> Option<Context> {
        let mut carrier = HashMap::from([("traceparent".to_owned(), traceparent.to_owned())]);
        carrier.extend(tracestate.map(|state| ("tracestate".to_owned(), state.to_owned())));
        let context = self.propagator.extract_with_context(&Context::new(), &carrier);
        let is_sampled = context.span().span_context().is_sampled();
        is_sampled.then_some(context)
    }

    /// A record of the trace was acknowledged. `time` runs from its commit until then.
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

    /// Exports what is left. Blocks for some seconds at most.
    pub fn end(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(EXPORT_WITHIN) {
            tracing::warn!("the last spans were not exported: {error}");
        }
    }
}

/// The HTTP client that librdkafka brings. It blocks the exporter's own thread.
#[derive(Debug)]
struct Curl {
    /// `user:password`, as the address had it.
    login: Option<Secret>,
}

#[async_trait]
impl HttpClient for Curl {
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
        let mut body = Vec::new();
        {
            let mut transfer = easy.transfer();
            transfer.write_function(|bytes| {
                body.extend_from_slice(bytes);
                Ok(bytes.len())
            })?;
            transfer.perform()?;
        }
        Ok(Response::builder().status(u16::try_from(easy.response_code()?)?).body(Bytes::from(body))?)
    }
}
