//! Holds and renews the credentials with which all Kafka clients of the process log in. Every client is created here.
//!
//! A renewed token is handed to the running clients. A renewed password or certificate needs new clients, because
//! librdkafka reads these only once: a client then reports that it is outdated, and its owner replaces it. Renewed
//! files take effect only after a broker has accepted a login with them, so a half-written or premature file never
//! replaces a working one.

use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};

use crate::config::kafka::{PROTOCOL, TOKEN_ENDPOINT, missing_protocol};
use crate::config::{self, Settings};
use crate::diagnosis::Diagnosis;
use crate::kafka::ffi::AsNativeClient;
use crate::kafka::login::ConnectionDiagnoser;
use crate::kafka::properties;

mod bearer;
mod files;
mod rotation;

pub(super) use bearer::BearerTokens;
use bearer::{BearerToken, Subscription};
pub(crate) use files::CredentialFiles;

/// The current passwords, certificates and tokens for one set of Kafka settings.
pub(crate) struct Credentials {
    /// The settings that these credentials belong to.
    settings: config::Kafka,
    /// The contents of the files that new clients use.
    files: Mutex<Arc<CredentialFiles>>,
    /// The number of times that `files` has changed.
    version: AtomicU64,
    /// Whether a broker has rejected a login since the files were last checked.
    was_refused: AtomicBool,
    tokens: Option<Arc<BearerTokens>>,
    /// The client certificate of `files` in PEM format, or an empty string.
    certificate: Arc<Mutex<String>>,
}

/// A client that receives renewed tokens.
pub(crate) struct AuthenticatedClient<T> {
    /// This is declared first, so that it is dropped before the client.
    _subscription: Option<Subscription>,
    client: T,
    credentials: Arc<Credentials>,
    version: u64,
}

impl<T> AuthenticatedClient<T> {
    /// Whether a new client would use other credentials.
    pub(crate) fn is_outdated(&self) -> bool {
        self.version != self.credentials.version()
    }
}

impl<T> Deref for AuthenticatedClient<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.client
    }
}

impl Credentials {
    /// Returns the credentials that all clients with these settings share. They are renewed while one of them exists.
    pub(crate) fn of(settings: &Settings) -> KafkaResult<Arc<Credentials>> {
        static SHARED: Mutex<Vec<Weak<Credentials>>> = Mutex::new(Vec::new());
        // Commands that need Kafka only in some cases have not checked this when they loaded their settings.
        if let Some(problem) = missing_protocol(&settings.kafka.properties) {
            return Err(KafkaError::ClientCreation(format!("{PROTOCOL} {problem}")));
        }
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        shared.retain(|credentials| credentials.strong_count() > 0);
        if let Some(credentials) = shared.iter().filter_map(Weak::upgrade).find(|it| it.settings == settings.kafka) {
            return Ok(credentials);
        }
        let credentials = Arc::new(Credentials {
            settings: settings.kafka.clone(),
            // If the files cannot be read here, librdkafka reads them itself and reports what is wrong.
            files: Mutex::new(Arc::new(CredentialFiles::read(&settings.kafka).unwrap_or_default())),
            version: AtomicU64::new(0),
            was_refused: AtomicBool::new(false),
            tokens: settings
                .kafka
                .token
                .method()
                .map(|method| BearerTokens::start(method, &settings.kafka))
                .transpose()?,
            certificate: Arc::default(),
        });
        credentials.note_certificate();
        rotation::start(settings, &credentials)?;
        shared.push(Arc::downgrade(&credentials));
        Ok(credentials)
    }

    /// Calls `create` with the settings and the current credentials. This does not wait for a token.
    pub(super) fn open<T: AsNativeClient>(
        self: &Arc<Self>,
        settings: ClientConfig,
        create: impl FnOnce(&ClientConfig) -> KafkaResult<T>,
    ) -> KafkaResult<AuthenticatedClient<T>> {
        // The version is read before the files. If they change in between, the client is only replaced once too often.
        let version = self.version();
        Ok(AuthenticatedClient { version, ..self.open_with(&self.files(), settings, create)? })
    }

    /// Like [`Credentials::open`], but with files that are not in use yet.
    pub(super) fn open_with<T: AsNativeClient>(
        self: &Arc<Self>,
        files: &CredentialFiles,
        mut settings: ClientConfig,
        create: impl FnOnce(&ClientConfig) -> KafkaResult<T>,
    ) -> KafkaResult<AuthenticatedClient<T>> {
        files.apply(&mut settings);
        let client = create(&settings)?;
        // SAFETY: `AuthenticatedClient` never gives up the client, and drops the subscription first.
        let subscription = self.tokens.as_ref().map(|tokens| unsafe { tokens.subscribe(client.native()) });
        Ok(AuthenticatedClient { _subscription: subscription, client, credentials: self.clone(), version: u64::MAX })
    }

    /// Returns a number that changes when new clients would use other credentials.
    pub(super) fn version(&self) -> u64 {
        self.version.load(Relaxed)
    }

    /// Notes a rejected login, after which changed files are tried again immediately.
    pub(super) fn on_refusal(&self) {
        self.was_refused.store(true, Relaxed);
    }

    pub(super) fn files(&self) -> Arc<CredentialFiles> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn replace_files(&self, files: Arc<CredentialFiles>) {
        *self.files.lock().unwrap_or_else(PoisonError::into_inner) = files;
        self.version.fetch_add(1, Relaxed);
        self.note_certificate();
    }

    /// The client certificate that new clients present, as PEM. It changes when a renewed one is put into use.
    pub(crate) fn certificate(&self) -> Arc<Mutex<String>> {
        self.certificate.clone()
    }

    fn note_certificate(&self) {
        let pem = self.files().certificate(&self.settings).unwrap_or_default();
        *self.certificate.lock().unwrap_or_else(PoisonError::into_inner) = pem;
    }

    /// Returns the tokens for a direct producer with these `properties`, if its login uses any.
    pub(super) fn tokens_for(&self, properties: &ClientConfig) -> KafkaResult<Option<Arc<BearerTokens>>> {
        if self.tokens.is_some() || properties.get("sasl.oauthbearer.method") != Some("oidc") {
            return Ok(self.tokens.clone());
        }
        let get = |name| properties.get(name).unwrap_or_default();
        let client = config::OidcClient {
            endpoint: config::Secret::new(get(TOKEN_ENDPOINT)),
            id: get("sasl.oauthbearer.client.id").to_owned(),
            secret: config::Secret::new(get("sasl.oauthbearer.client.secret")),
            scope: properties.get("sasl.oauthbearer.scope").map(str::to_owned),
            ca_location: properties::token_endpoint_authorities(properties.get("https.ca.location")),
            ca_pem: properties.get("https.ca.pem").map(str::to_owned),
        };
        BearerTokens::start(config::TokenMethod::Oidc(Box::new(client)), &self.settings).map(Some)
    }

    /// Returns the latest token with its extensions, or `None` until the first request for one has ended.
    fn token(&self) -> Option<Result<BearerToken, Diagnosis>> {
        self.tokens.as_ref()?.latest()
    }

    /// Explains a connection error. If a token cannot be renewed, librdkafka keeps sending the expired one, and the
    /// broker's refusal would hide the cause.
    pub(super) fn diagnose(&self, advice: &ConnectionDiagnoser, code: Code, error: String) -> Diagnosis {
        match self.token() {
            Some(Err(failure)) if code == Code::Authentication => failure,
            _ => advice.of_error(code, error),
        }
    }
}
