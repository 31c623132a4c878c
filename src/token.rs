//! Obtains and renews short-lived access tokens for Postgres and Kafka.
//!
//! All connections of the process share one [`TokenProvider`] for each server, so shards and probes cause no additional
//! requests. No error and no log line contains a token.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::config::{Secret, TokenMethod};
use crate::diagnosis::Diagnosis;

#[cfg(feature = "aws")]
mod aws;
mod external;
mod format;
mod oidc;

/// The shortest time between two requests, and the interval at which a token file is read.
pub(crate) const RENEWAL_MIN: Duration = Duration::from_secs(1);
/// The renewal interval of a token whose expiry is unknown.
const RENEWAL_DEFAULT: Duration = Duration::from_secs(60);
/// The longest renewal interval. A token may be revoked before it expires.
const RENEWAL_MAX: Duration = Duration::from_secs(3600);
/// The longest delay between retries. The delay starts at one second, and grows by a second with each failure.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// A server that refuses every token must not cause a request for each connection attempt.
const REFUSED_RENEWAL_MIN: Duration = Duration::from_secs(5);

/// An access token and its expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AccessToken {
    pub value: Secret,
    /// `None` if the expiry is unknown.
    pub expires_at: Option<SystemTime>,
}

impl AccessToken {
    /// Returns the remaining lifetime, or `None` if the token has expired.
    fn time_left(&self) -> Option<Duration> {
        self.expires_at.map_or(Some(Duration::MAX), |at| at.duration_since(SystemTime::now()).ok())
    }
}

/// The server that a token is for. An AWS token includes it in its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    Postgres { host: String, port: u16, user: String },
    Kafka { brokers: String },
}

/// Provides the token for one server, and caches it until it is due for renewal.
pub(crate) struct TokenProvider {
    method: TokenMethod,
    audience: Audience,
    /// The lock is held during a request, so that concurrent callers share its result.
    state: Mutex<TokenCache>,
}

/// The cached token of a [`TokenProvider`], and the result of its last request.
#[derive(Default)]
struct TokenCache {
    token: Option<AccessToken>,
    /// The failure of the last request.
    failure: Option<Diagnosis>,
    failures: u32,
    /// When the last request ended, and how long its result is used.
    requested: Option<(Instant, Duration)>,
}

impl TokenProvider {
    /// Returns the source that the process uses for this server. It does not yet request a token.
    pub(crate) fn shared(method: TokenMethod, audience: Audience) -> Arc<TokenProvider> {
        static SOURCES: Mutex<Vec<Arc<TokenProvider>>> = Mutex::new(Vec::new());
        let mut sources = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(source) = sources.iter().find(|source| source.method == method && source.audience == audience) {
            return source.clone();
        }
        let source = Arc::new(TokenProvider { method, audience, state: Mutex::default() });
        sources.push(source.clone());
        source
    }

    /// Returns the name of the setting that configures this source.
    pub(crate) fn setting(&self) -> String {
        let section = if matches!(self.audience, Audience::Kafka { .. }) { "kafka" } else { "postgres" };
        format!("{section}.{}", self.method.key())
    }

    /// Returns an unexpired token, and blocks if it must be renewed. If the renewal fails, the previous token is used
    /// for as long as it is valid.
    pub(crate) fn token(&self) -> Result<AccessToken, Diagnosis> {
        self.token_after(Duration::MAX)
    }

    /// Like [`TokenProvider::token`], but renews the token early because the server has rejected it.
    pub(crate) fn token_after_refusal(&self) -> Result<AccessToken, Diagnosis> {
        self.token_after(REFUSED_RENEWAL_MIN)
    }

    fn token_after(&self, age_max: Duration) -> Result<AccessToken, Diagnosis> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // The monotonic clock stops while the host is suspended, so the expiry is also checked.
        let has_expired = state.failure.is_none() && state.token.as_ref().is_some_and(|it| it.time_left().is_none());
        if has_expired || state.requested.is_none_or(|(at, used_for)| at.elapsed() >= used_for.min(age_max)) {
            self.renew(&mut state);
        }
        match (state.token.as_ref(), &state.failure) {
            (Some(token), Some(_)) if token.time_left().is_some() => Ok(token.clone()),
            (_, Some(failure)) => Err(failure.clone()),
            (token, None) => Ok(token.expect("a request yields a token or a failure").clone()),
        }
    }

    fn renew(&self, state: &mut TokenCache) {
        let setting = self.setting();
        let used_for = match self.request() {
            Ok(token) => {
                if state.failure.take().is_some() {
                    tracing::info!(setting, "{setting} is providing tokens again");
                }
                if state.token.as_ref() != Some(&token) {
                    tracing::debug!(setting, "obtained a new token from {setting}");
                }
                let used_for = match (&self.method, token.expires_at.and(token.time_left())) {
                    (TokenMethod::File(_), _) => RENEWAL_MIN,
                    // A broker requires a new login shortly before a connection's token expires, and a newer token must
                    // exist by then. A command that caches its token is therefore called at ever shorter intervals.
                    (_, Some(left)) => (left / 2).clamp(RENEWAL_MIN, RENEWAL_MAX),
                    (_, None) => RENEWAL_DEFAULT,
                };
                (state.token, state.failures) = (Some(token), 0);
                used_for
            }
            Err(Diagnosis { reason, remedy }) => {
                let failure = Diagnosis::new(format!("{setting} provides no token: {reason}"), remedy);
                // Without a valid token, the caller reports the failure.
                if state.failure.is_none() && state.token.as_ref().is_some_and(|token| token.time_left().is_some()) {
                    tracing::warn!(setting, "{failure}; the previous token is used until it expires");
                }
                (state.failure, state.failures) = (Some(failure), state.failures.saturating_add(1));
                RENEWAL_MIN.saturating_mul(state.failures).min(RETRY_MAX)
            }
        };
        state.requested = Some((Instant::now(), used_for));
    }

    fn request(&self) -> Result<AccessToken, Diagnosis> {
        let token = match &self.method {
            TokenMethod::File(path) => external::from_file(path)?,
            TokenMethod::Command(words) => external::from_command(words)?,
            TokenMethod::Oidc(client) => oidc::token(client)?,
            #[cfg(feature = "aws")]
            TokenMethod::AwsIam => aws::token(&self.audience)?,
            #[cfg(not(feature = "aws"))]
            TokenMethod::AwsIam => {
                return Err(Diagnosis::new(
                    "this binary was built without the Cargo feature `aws`",
                    "build walpost with its default features",
                ));
            }
        };
        let remedy = "check the program that renews it, and the clock of this host";
        token.time_left().map(|_| token).ok_or_else(|| Diagnosis::new("the token has already expired", remedy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_cached_and_outlives_a_failed_renewal_until_it_expires() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let source =
            TokenProvider::shared(TokenMethod::File(file.path().into()), Audience::Kafka { brokers: String::new() });
        let after = |contents: &str, age_max| {
            std::fs::write(file.path(), contents).unwrap();
            source.token_after(age_max).map(|token| token.value.expose().to_owned()).map_err(|it| it.reason)
        };
        assert!(after("", Duration::ZERO).unwrap_err().starts_with("kafka.token_file provides no token"));
        assert_eq!(after("first", Duration::ZERO).unwrap(), "first");
        source.state.lock().unwrap().requested = Some((Instant::now(), RENEWAL_MAX));
        assert_eq!(after("second", Duration::MAX).unwrap(), "first");
        assert_eq!(after("second", Duration::ZERO).unwrap(), "second");
        assert_eq!(after("", Duration::ZERO).unwrap(), "second");
        source.state.lock().unwrap().token.as_mut().unwrap().expires_at = Some(SystemTime::UNIX_EPOCH);
        assert!(after(r#"{"token": "third", "expires_on": 5}"#, Duration::ZERO).unwrap_err().contains("expired"));
    }
}
