//! Hands OAUTHBEARER tokens to librdkafka's clients, when they are created and at every renewal. The direct producer
//! fetches the latest token for each login.
//!
//! librdkafka's own request for a token is ignored. It arrives as an event, and the admin client serves no events.

use std::ffi::{CString, c_char};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, SystemTime};

use rdkafka::bindings as native;
use rdkafka::error::KafkaResult;

use crate::config;
use crate::diagnosis::Diagnosis;
use crate::kafka::worker;
use crate::token::{AccessToken, Audience, RENEWAL_MIN, TokenProvider};

/// The lifetime that is assumed for a token without an expiry. librdkafka requires an expiry, although it keeps using a
/// token that has expired.
const ASSUMED_LIFETIME: Duration = Duration::from_secs(365 * 86_400);

/// The latest OAUTHBEARER token, and the clients that receive each renewal.
pub(crate) struct BearerTokens {
    /// The names and values of `sasl.oauthbearer.extensions`, in alternation.
    extensions: Vec<CString>,
    state: Mutex<BearerState>,
}

/// Everything that an OAUTHBEARER login presents.
pub(crate) struct BearerToken {
    pub value: config::Secret,
    pub extensions: Vec<(String, String)>,
}

/// The part of [`BearerTokens`] that its mutex protects.
#[derive(Default)]
struct BearerState {
    /// This is `None` until the first request has ended.
    latest: Option<Result<AccessToken, Diagnosis>>,
    clients: Vec<ClientPointer>,
}

/// A librdkafka client that receives the renewed tokens.
#[derive(Clone, Copy, PartialEq)]
struct ClientPointer(*mut native::rd_kafka_t);

// SAFETY: librdkafka's clients may be used from any thread.
unsafe impl Send for ClientPointer {}
unsafe impl Sync for ClientPointer {}

/// The client receives tokens until this is dropped.
pub(crate) struct Subscription {
    tokens: Arc<BearerTokens>,
    client: ClientPointer,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.tokens.lock().clients.retain(|client| *client != self.client);
    }
}

impl BearerTokens {
    /// Starts a thread that renews the token until the result is dropped.
    pub(crate) fn start(method: config::TokenMethod, settings: &config::Kafka) -> KafkaResult<Arc<BearerTokens>> {
        let source =
            TokenProvider::shared(method, Audience::Kafka { brokers: settings.brokers.clone().unwrap_or_default() });
        let extensions = settings.properties.get("sasl.oauthbearer.extensions").map_or("", |it| it.expose());
        let pairs = extensions.split(',').filter_map(|pair| pair.split_once('='));
        let extensions = pairs.flat_map(|(name, value)| [name, value]).map(|text| CString::new(text.trim()));
        let tokens =
            Arc::new(BearerTokens { extensions: extensions.collect::<Result<_, _>>()?, state: Mutex::default() });
        let weak = Arc::downgrade(&tokens);
        worker::spawn("kafka-token", move || {
            while let Some(tokens) = weak.upgrade() {
                tokens.publish(source.token());
                drop(tokens);
                thread::sleep(RENEWAL_MIN);
            }
        })?;
        Ok(tokens)
    }

    /// # Safety
    ///
    /// The subscription must be dropped before the client.
    pub(crate) unsafe fn subscribe(self: &Arc<Self>, client: *mut native::rd_kafka_t) -> Subscription {
        let mut state = self.lock();
        let client = ClientPointer(client);
        state.clients.push(client);
        if let Some(latest) = &state.latest {
            // SAFETY: the caller holds the client.
            unsafe { self.hand_over(client, latest) };
        }
        Subscription { tokens: self.clone(), client }
    }

    pub(crate) fn latest(&self) -> Option<Result<BearerToken, Diagnosis>> {
        let text = |text: &CString| text.to_string_lossy().into_owned();
        let (pairs, _) = self.extensions.as_chunks();
        let extensions = pairs.iter().map(|[name, value]| (text(name), text(value))).collect();
        Some(self.lock().latest.clone()?.map(|token| BearerToken { value: token.value, extensions }))
    }

    fn lock(&self) -> MutexGuard<'_, BearerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self, latest: Result<AccessToken, Diagnosis>) {
        let mut state = self.lock();
        if state.latest.as_ref() != Some(&latest) {
            // SAFETY: a client is removed from the list, under the same lock, before it is destroyed.
            state.clients.iter().for_each(|client| unsafe { self.hand_over(*client, &latest) });
            state.latest = Some(latest);
        }
    }

    /// A failure reaches the client's context as an error.
    ///
    /// # Safety
    ///
    /// The client must be alive.
    unsafe fn hand_over(&self, ClientPointer(client): ClientPointer, latest: &Result<AccessToken, Diagnosis>) {
        let text = |text: &str| CString::new(text).unwrap_or_default();
        // SAFETY: librdkafka copies all strings, and terminates the one that it writes into `error`.
        unsafe {
            let token = match latest {
                Ok(token) => token,
                Err(failure) => {
                    native::rd_kafka_oauthbearer_set_token_failure(client, text(&failure.reason).as_ptr());
                    return;
                }
            };
            let expires_at = token.expires_at.unwrap_or_else(|| SystemTime::now() + ASSUMED_LIFETIME);
            let millis = expires_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
            let mut extensions = Vec::from_iter(self.extensions.iter().map(|text| text.as_ptr()));
            let mut error = [0 as c_char; 256];
            let code = native::rd_kafka_oauthbearer_set_token(
                client,
                text(token.value.expose()).as_ptr(),
                i64::try_from(millis).unwrap_or_default(),
                // This principal name is not sent, because the broker takes the principal from the token.
                c"walpost".as_ptr(),
                extensions.as_mut_ptr(),
                extensions.len(),
                error.as_mut_ptr(),
                error.len(),
            );
            if code != native::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR_NO_ERROR {
                native::rd_kafka_oauthbearer_set_token_failure(client, error.as_ptr());
            }
        }
    }
}
