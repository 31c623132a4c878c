//! Implements librdkafka's callbacks for log lines, connection errors, throttling and delivery reports.

use std::ffi::{c_char, c_int, c_void};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rdkafka::bindings::{self as native, rd_kafka_msg_status_t::RD_KAFKA_MSG_STATUS_NOT_PERSISTED};
use rdkafka::client::ClientContext;
use rdkafka::config::{ClientConfig, FromClientConfigAndContext, RDKafkaLogLevel as Level};
use rdkafka::consumer::ConsumerContext;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use rdkafka::producer::{BaseProducer, DeliveryResult, Producer as _, ProducerContext};

use crate::config::Settings;
use crate::config::kafka::{is_event_hubs, without_secrets};
use crate::diagnosis::Diagnosis;
use crate::kafka::credentials::Credentials;
use crate::kafka::ffi;
use crate::kafka::login::ConnectionDiagnoser;
use crate::kafka::mailbox::{FailedReport, Mailbox};
use crate::kafka::refusal::{EVENT_HUBS_THROTTLES, OTHER_CLUSTER, code_of, no_producer_id};
use crate::kafka::repeats::RepeatFilter;
use crate::message::router::intern::InternedNames;
use crate::message::router::{Header, Record};

/// The callbacks of a producer. They log warnings, and put errors and reports into the mailbox.
pub(crate) struct ReportingContext {
    mailbox: Arc<Mailbox>,
    generation: u32,
    advice: ConnectionDiagnoser,
    credentials: Arc<Credentials>,
    is_event_hubs: bool,
    /// While new credentials are tried, this lowers the log level to debug. Errors are still reported.
    pub quiet: AtomicBool,
    /// This silences the errors that a purge causes.
    pub muted: AtomicBool,
    /// Whether the producer has reached a second cluster, whose acknowledgements do not count.
    pub has_changed_cluster: AtomicBool,
    /// The names that returned records share. This saves memory, because the whole window is returned after an outage.
    names: Mutex<InternedNames>,
    warnings: Mutex<RepeatFilter>,
    /// The partition and the reported offset of the next record in a batch without offsets. Outside such a batch, the
    /// offset is -1.
    next_without_offset: (AtomicI32, AtomicI64),
}

impl ReportingContext {
    pub(crate) fn new(
        settings: &Settings,
        credentials: &Arc<Credentials>,
        mailbox: Arc<Mailbox>,
        generation: u32,
    ) -> Self {
        ReportingContext {
            mailbox,
            generation,
            advice: ConnectionDiagnoser::new(settings),
            credentials: credentials.clone(),
            is_event_hubs: settings.kafka.brokers.as_deref().is_some_and(is_event_hubs),
            quiet: AtomicBool::new(false),
            muted: AtomicBool::new(false),
            has_changed_cluster: AtomicBool::new(false),
            names: Mutex::default(),
            warnings: Mutex::default(),
            next_without_offset: (AtomicI32::new(0), AtomicI64::new(-1)),
        }
    }

    /// Makes the producer report throttling. Call it before the first record is produced.
    ///
    /// The crate offers no way to set this callback before it creates the client. The alternative, statistics, costs a
    /// JSON document with every partition in each interval.
    pub(crate) fn report_throttling(producer: &BaseProducer<ReportingContext>) {
        unsafe extern "C" fn throttled(
            _: *mut native::rd_kafka_t,
            _: *const c_char,
            _: i32,
            ms: c_int,
            opaque: *mut c_void,
        ) {
            // SAFETY: the crate makes the context the client's opaque pointer, and drops it after the client.
            let context = unsafe { &*opaque.cast::<ReportingContext>() };
            if let Ok(ms @ 1..) = u64::try_from(ms) {
                context.mailbox.put(|inbox| inbox.add_throttle(Duration::from_millis(ms)));
            }
        }
        // SAFETY: the configuration belongs to the client. Its threads read this field only when they handle the
        // response to a Produce, Fetch or admin request, and none has been sent.
        unsafe {
            let settings = native::rd_kafka_conf(producer.client().native_ptr()).cast_mut();
            native::rd_kafka_conf_set_throttle_cb(settings, Some(throttled));
        }
    }

    fn report_broker_error(&self, text: &str, error: Diagnosis) {
        if let Some(broker) = broker_of(text) {
            self.mailbox.put(|inbox| _ = inbox.broker_errors.insert(broker, error));
        }
    }

    fn is_new_warning(&self, text: &str) -> bool {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        warnings.admit(&sanitized(text), tokio::time::Instant::now())
    }

    /// Returns the record as it was produced, except for its partition hash and timestamp, which the sink keeps.
    fn record_of(&self, message: &BorrowedMessage<'_>) -> Record {
        // A panic cannot leave the names inconsistent.
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        let copy = |bytes: Option<&[u8]>| bytes.map(Bytes::copy_from_slice);
        let headers = message.headers().map_or_else(Vec::new, |headers| {
            headers.iter().map(|header| Header { name: names.intern(header.key), value: copy(header.value) }).collect()
        });
        let topic = names.intern(message.topic());
        Record {
            topic,
            key: copy(message.key()),
            value: copy(message.payload()),
            headers,
            partition_hash: 0,
            timestamp: None,
        }
    }

    /// Returns -1 for all records of a batch that was acknowledged without an offset. librdkafka counts up from the
    /// negative number, so that later records seem to be at 0, 1 and so on. The reports of a batch arrive in sequence,
    /// on one thread.
    fn real_offset(&self, partition: i32, reported: i64) -> i64 {
        let (next_partition, next) = &self.next_without_offset;
        let missing = reported < 0 || (partition, reported) == (next_partition.load(Relaxed), next.load(Relaxed));
        next_partition.store(partition, Relaxed);
        next.store(if missing { reported + 1 } else { -1 }, Relaxed);
        if missing { -1 } else { reported }
    }
}

impl ClientContext for ReportingContext {
    fn log(&self, level: Level, facility: &str, text: &str) {
        let text = without_secrets(&without_guess(text));
        // librdkafka bootstraps again when all brokers are down, and only warns if it then finds another cluster.
        if facility == "CLUSTERID" && matches!(level, Level::Warning) {
            self.has_changed_cluster.store(true, Relaxed);
        }
        // The gapless guarantee is used knowingly, and a cluster that has just started needs several requests for an
        // id.
        let expected = text.contains("enable.gapless.guarantee is experimental") || facility == "GETPID";
        // librdkafka reports a connection that the broker closed only here, and not at all if it was idle.
        let is_disconnect =
            facility == "FAIL" && matches!(level, Level::Info | Level::Warning) && text.contains("Disconnected");
        let message = without_thread(&text);
        if is_disconnect && !self.muted.load(Relaxed) {
            // The rest is librdkafka's guess at the cause.
            let (connection, _) = message.split_once("Disconnected").unwrap_or_default();
            let disconnect = format!("{connection}Disconnected");
            self.report_broker_error(message, Diagnosis::new(&disconnect, ""));
            self.mailbox.put(|inbox| inbox.disconnect = Some(disconnect));
        }
        if facility == "GETPID"
            && !self.muted.load(Relaxed)
            && let Some(error) = refusal_of_producer_id(message)
        {
            self.mailbox.put(|inbox| inbox.error = Some(no_producer_id(error)));
        }
        // A request that has timed out does not reach the error callback either.
        if facility == "REQTMOUT" && !self.muted.load(Relaxed) {
            let (connection, _) = message.split_once(": ").unwrap_or_default();
            self.report_broker_error(message, Diagnosis::new(format!("{connection}: a request timed out"), ""));
        }
        let is_silenced = expected || is_disconnect || self.quiet.load(Relaxed) || self.muted.load(Relaxed);
        match if is_silenced { Level::Info } else { level } {
            Level::Debug => tracing::trace!(target: "librdkafka", facility, "{text}"),
            Level::Notice | Level::Info => tracing::debug!(target: "librdkafka", facility, "{text}"),
            _ if !self.is_new_warning(&text) => tracing::debug!(target: "librdkafka", facility, "{text}"),
            // This is never logged as an error, because the relay's state shows whether the user must act.
            _ => tracing::warn!(target: "librdkafka", facility, "{text}"),
        }
    }

    fn error(&self, error: KafkaError, reason: &str) {
        if self.muted.load(Relaxed) {
            return;
        }
        let code = code_of(&error);
        if code == Code::AllBrokersDown {
            // The text of this error is dropped, because it would replace the error or disconnection that caused it.
            return self.mailbox.put(|inbox| inbox.all_brokers_down = true);
        }
        let diagnosis = self.credentials.diagnose(&self.advice, code, sanitized(reason));
        if !diagnosis.remedy.is_empty() && !self.quiet.load(Relaxed) {
            self.credentials.on_refusal();
        }
        self.report_broker_error(reason, diagnosis.clone());
        self.mailbox.put(|inbox| inbox.error = Some(diagnosis));
    }
}

/// Returns the broker's error from a warning about a producer id, unless it only says that the cluster is still starting.
/// librdkafka reports this error nowhere else.
fn refusal_of_producer_id(warning: &str) -> Option<&str> {
    let (_, error) = warning.split_once("Broker: ")?;
    let error = error.trim_end_matches(": retrying");
    let is_starting = error.to_lowercase().contains("coordinator");
    if is_starting { None } else { Some(error) }
}

impl ProducerContext for ReportingContext {
    type DeliveryOpaque = usize;

    fn delivery(&self, result: &DeliveryResult<'_>, ticket: usize) {
        match result {
            Ok(message) if self.has_changed_cluster.load(Relaxed) => {
                let report = FailedReport::new(self.generation, ticket, OTHER_CLUSTER, self.record_of(message));
                let detail = Some("the producer has reached another cluster".to_owned());
                self.mailbox
                    .put(|inbox| inbox.failed.push(FailedReport { detail, possibly_persisted: true, ..report }));
            }
            Ok(message) => {
                let offset = self.real_offset(message.partition(), message.offset());
                // SAFETY: the message is alive for the whole call.
                let broker = Some(unsafe { native::rd_kafka_message_broker_id(message.ptr()) }).filter(|id| *id >= 0);
                self.mailbox.acknowledged(self.generation, ticket, offset, broker, || self.record_of(message));
            }
            Err((error, message)) => {
                let mut report = FailedReport::new(self.generation, ticket, code_of(error), self.record_of(message));
                // SAFETY: the message is alive for the whole call. librdkafka 2.16 has already freed a text from the
                // broker, so only its own text for the valid records of a rejected batch may be read.
                report.detail = unsafe { ffi::constant_string(native::rd_kafka_message_produce_errstr(message.ptr())) };
                if self.is_event_hubs && report.code == Code::PolicyViolation {
                    report.code = Code::ThrottlingQuotaExceeded;
                    report.detail = Some(EVENT_HUBS_THROTTLES.to_owned());
                    self.mailbox.put(|inbox| inbox.add_throttle(Duration::ZERO));
                }
                let status = unsafe { native::rd_kafka_message_status(message.ptr()) };
                report.possibly_persisted = status != RD_KAFKA_MSG_STATUS_NOT_PERSISTED;
                self.mailbox.put(|inbox| inbox.failed.push(report));
            }
        }
    }
}

/// The callbacks of all other clients. They keep the latest connection error, and log at debug level, because the
/// producer already warns about the same brokers.
#[derive(Default)]
pub(crate) struct LastErrorContext(Mutex<Option<String>>);

impl LastErrorContext {
    /// Creates a client with this context.
    pub(crate) fn create<T: FromClientConfigAndContext<LastErrorContext>>(settings: &ClientConfig) -> KafkaResult<T> {
        settings.create_with_context(LastErrorContext::default())
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ClientContext for LastErrorContext {
    fn log(&self, _: Level, facility: &str, text: &str) {
        tracing::debug!(target: "librdkafka", facility, "{}", without_secrets(text));
    }

    fn error(&self, error: KafkaError, reason: &str) {
        match code_of(&error) {
            // `PartitionEOF` is not an error, and `AllBrokersDown` is less precise than the error before it.
            Code::PartitionEOF | Code::AllBrokersDown => {}
            // No consumer here joins a group.
            Code::GroupAuthorizationFailed | Code::NotCoordinator => {}
            Code::CoordinatorNotAvailable | Code::CoordinatorLoadInProgress => {}
            _ => *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(sanitized(reason)),
        }
    }
}

impl ConsumerContext for LastErrorContext {}

impl ProducerContext for LastErrorContext {
    type DeliveryOpaque = ();
    fn delivery(&self, _: &DeliveryResult<'_>, (): ()) {}
}

fn without_thread(text: &str) -> &str {
    let parts = text.strip_prefix("[thrd:").and_then(|rest| rest.split_once("]: "));
    parts.map_or(text, |(_, message)| message)
}

/// Returns the id in the prefix `host:port/id: `, which is librdkafka's only way to identify the broker of an error.
fn broker_of(text: &str) -> Option<i32> {
    let (connection, _) = text.split_once(": ")?;
    connection.rsplit_once('/')?.1.parse().ok()
}

/// Removes secrets, and the duration and repeat count, which change while the error does not.
fn sanitized(reason: &str) -> String {
    without_secrets(&without_guess(reason.split_once(" (after ").map_or(reason, |(error, _)| error)))
}

/// librdkafka blames the broker's version whenever the first request gets no answer, as when the broker hangs.
fn without_guess(text: &str) -> String {
    text.replace(": probably due to broker version < 0.10 (see api.version.request configuration)", "")
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_error_belongs_to_the_broker_in_its_prefix() {
        let texts =
            ["[thrd:b:1/2]: b:1/2: Timed out", "ssl://[::1]:1/30: Failed: 1/2", "b:1/bootstrap: Failed", "2/2 down"];
        assert_eq!(texts.map(|text| super::broker_of(super::without_thread(text))), [Some(2), Some(30), None, None]);
    }

    #[test]
    fn a_broker_that_hangs_is_not_called_outdated() {
        let reason = "b:9092/1: ApiVersionRequest failed: Local: Timed out: probably due to broker version < 0.10 (see \
                      api.version.request configuration) (after 10009ms in state APIVERSION_QUERY)";
        assert_eq!(super::sanitized(reason), "b:9092/1: ApiVersionRequest failed: Local: Timed out");
    }
}
