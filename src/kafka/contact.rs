//! Makes one connection attempt with a client of its own, and explains a failure. The admin client cannot do that,
//! because only a client that is polled receives connection errors.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use rdkafka::error::KafkaError;
use rdkafka::metadata::Metadata;
use rdkafka::producer::{Producer as _, ThreadedProducer};

use crate::config::Settings;
use crate::diagnosis::Diagnosis;
use crate::kafka::context::ReportingContext;
use crate::kafka::credentials::{CredentialFiles, Credentials};
use crate::kafka::login::ConnectionDiagnoser;
use crate::kafka::mailbox::{Mailbox, MailboxContents};
use crate::kafka::metadata::ClusterIdentity;
use crate::kafka::{InvalidKafkaSettings, properties, worker};

/// The timeout of the first metadata request. It is longer than a broker failover.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for another request, if the first one has ended without a connection error.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// After an error that waiting does not cure, the other bootstrap brokers get this long to respond.
const REFUSAL_GRACE: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Returns the cluster's identity and metadata, and blocks until then. The remedy of an error is empty if the brokers
/// are merely unreachable.
pub(crate) fn cluster(settings: &Settings) -> Result<(ClusterIdentity, Metadata), Diagnosis> {
    let credentials = Credentials::of(settings).map_err(not_created)?;
    attempt(settings, &credentials, &credentials.files(), false)
}

/// Checks whether a broker accepts a login with these files. It blocks, and the caller logs the outcome.
pub(crate) fn try_login(
    settings: &Settings,
    credentials: &Arc<Credentials>,
    files: &CredentialFiles,
) -> Result<(), Diagnosis> {
    attempt(settings, credentials, files, true).map(drop)
}

fn attempt(
    settings: &Settings,
    credentials: &Arc<Credentials>,
    files: &CredentialFiles,
    is_trial: bool,
) -> Result<(ClusterIdentity, Metadata), Diagnosis> {
    let mailbox = Arc::<Mailbox>::default();
    let advice = ConnectionDiagnoser::new(settings);
    let context = ReportingContext::new(settings, credentials, mailbox.clone(), 0);
    context.quiet.store(is_trial, Relaxed);
    // A trial of new credentials needs no grace period, because it is repeated if it fails.
    let grace = if is_trial { Duration::ZERO } else { REFUSAL_GRACE };
    let create =
        |client_config: &rdkafka::ClientConfig| client_config.create_with_context::<_, ThreadedProducer<_>>(context);
    let producer = credentials.open_with(files, properties::contact(settings), create).map_err(not_created)?;
    let first_request_ends = Instant::now() + REQUEST_TIMEOUT;
    let mut until = first_request_ends + RETRY_TIMEOUT;
    let (sender, responses) = mpsc::channel();
    // The request has its own thread, because neither it nor the closing of a client that waits for a token can be
    // interrupted.
    let request = move || {
        // librdkafka may drop the bootstrap connection, with its request, once it knows the advertised addresses.
        let fetch = || {
            producer.client().fetch_metadata(None, REQUEST_TIMEOUT.min(until.saturating_duration_since(Instant::now())))
        };
        while Instant::now() < until {
            let response = fetch().map(|metadata| (ClusterIdentity::of(producer.client(), &metadata), metadata));
            let succeeded = response.is_ok();
            if sender.send(response).is_err() || succeeded {
                return;
            }
            std::thread::sleep(POLL_EVERY);
        }
    };
    worker::spawn("kafka-contact", request).map_err(not_created)?;
    let mut inbox = MailboxContents::default();
    let mut error = None::<Diagnosis>;
    let mut disconnect = None;
    let mut failure = None;
    while Instant::now() < until {
        match responses.recv_timeout(POLL_EVERY) {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => failure = Some(error.to_string()),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        mailbox.take(&mut inbox);
        (error, disconnect) = (inbox.error.take().or(error), inbox.disconnect.take().or(disconnect));
        if error.as_ref().is_some_and(|error| !error.remedy.is_empty())
            || disconnect.is_some() && advice.lacks_protocol()
        {
            until = until.min(Instant::now() + grace);
        } else if error.is_some() || disconnect.is_some() {
            until = until.min(first_request_ends);
        }
    }
    let problem = error.or_else(|| Some(advice.of_early_disconnect(&disconnect?))).or_else(|| advice.of_silence());
    Err(problem.unwrap_or_else(|| Diagnosis::new(failure.unwrap_or_else(|| "the request timed out".to_owned()), "")))
}

fn not_created(error: KafkaError) -> Diagnosis {
    let why = InvalidKafkaSettings::from(error).why;
    Diagnosis::new(
        format!("could not create the Kafka client: {why}"),
        "correct kafka.properties, or the files that they name",
    )
}
