//! Short-lived access tokens for Postgres and Kafka: where they come from, and when they are renewed.
//!
//! All connections of the process share one [`TokenSource`] for each server, so shards and probes cause no additional
//! requests. No error and no log line contains a token.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use crate::config::{Secret, TokenMethod};
use crate::diagnosis::Diagnosis;

#[cfg(feature = "aws")]
mod aws;
mod external;
mod format;

/// The shortest time between two requests, and the interval at which a token file is read.
pub const RENEWAL_MIN: Duration = Duration::from_secs(1);
/// For a token that does not say when it expires.
const RENEWAL_DEFAULT: Duration = Duration::from_secs(60);
/// A token may be revoked before it expires.
const RENEWAL_MAX: Duration = Duration::from_secs(3600);
/// Failed requests are repeated after one second at first, and at most this long after each other.
const RETRY_MAX: Duration = Duration::from_secs(10);
/// A server that refuses every token must not cause a request for each connection attempt.
const REFUSED_RENEWAL_MIN: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    pub value: Secret,
    /// None if the token does not say.
    pub expires_at: Option<SystemTime>,
}

impl Token {
    /// None if it has expired.
    fn time_left(&self) -> Option<Duration> {
        self.expires_at.map_or(Some(Duration::MAX), |at| at.duration_since(SystemTime::now()).ok())
    }
}

/// The server that a token is for. AWS signs it into the token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Audience {
    Postgres { host: String, port: u16, user: String },
    Kafka { brokers: String },
}

/// A cache of one token.
pub struct TokenSource {
    method: TokenMethod,
    audience: Audience,
    /// Locked during a request, so that concurrent callers share its result.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    token: Option<Token>,
    /// Of the last request.
    failure: Option<Diagnosis>,
    failures: u32,
    /// When the last request ended, and how long its result is used.
    requested: Option<(Instant, Duration)>,
}

impl TokenSource {
    /// The source that the process uses for this server. Requests nothing yet.
    pub fn shared(method: TokenMethod, audience: Audience) -> Arc<TokenSource> {
        static SOURCES: Mutex<Vec<Arc<TokenSource>>> = Mutex::new(Vec::new());
        let mut sources = SOURCES.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(source) = sources.iter().find(|source| source.method == method && source.audience == audience) {
            return source.clone();
        }
        let source = Arc::new(TokenSource { method, audience, state: Mutex::default() });
        sources.push(source.clone());
        source
    }

    /// The key of the setting that configures it.
    pub fn setting(&self) -> String {
        let section = if matches!(self.audience, Audience::Kafka { .. }) { "kafka" } else { "postgres" };
        format!("{section}.{}", self.method.key())
    }

    /// A token that has not expired. Blocks while it is renewed. If the renewal fails, the previous token is used for as long
    /// as it is valid.
    pub fn token(&self) -> Result<Token, Diagnosis> {
        self.token_after(Duration::MAX)
    }

    /// Like [`TokenSource::token`], after the server has refused a token: the cached one is not trusted until it is due.
    pub fn token_after_refusal(&self) -> Result<Token, Diagnosis> {
        self.token_after(REFUSED_RENEWAL_MIN)
    }

    fn token_after(&self, age_max: Duration) -> Result<Token, Diagnosis> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // The monotonic clock stops while the machine is suspended, so the expiry is checked too.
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

    fn renew(&self, state: &mut State) {
        let setting = self.setting();
        let used_for = match self.request() {
            Ok(token) => {
                if state.failure.take().is_some() {
                    tracing::info!(setting, "{setting} provides tokens again");
                }
                if state.token.as_ref() != Some(&token) {
                    tracing::debug!(setting, "obtained a new token from {setting}");
                }
                let used_for = match (&self.method, token.expires_at.and(token.time_left())) {
                    (TokenMethod::File(_), _) => RENEWAL_MIN,
                    // A broker asks for a new login shortly before the token of a connection expires. By then there must be
                    // a newer one. A command that caches its token is asked more and more often.
                    (_, Some(left)) => (left / 2).clamp(RENEWAL_MIN, RENEWAL_MAX),
                    (_, None) => RENEWAL_DEFAULT,
                };
                (state.token, state.failures) = (Some(token), 0);
                used_for
            }
            Err(Diagnosis { reason, remedy }) => {
                let failure = Diagnosis::new(format!("{setting} provides no token: {reason}"), remedy);
                // Without a valid token the caller reports it.
                if state.failure.is_none() && state.token.as_ref().is_some_and(|token| token.time_left().is_some()) {
                    tracing::warn!(setting, "{failure}; the previous token is used until it expires");
                }
                (state.failure, state.failures) = (Some(failure), state.failures.saturating_add(1));
                RENEWAL_MIN.saturating_mul(state.failures).min(RETRY_MAX)
            }
        };
        state.requested = Some((Instant::now(), used_for));
    }

    fn request(&self) -> Result<Token, Diagnosis> {
        let token = match &self.method {
            TokenMethod::File(path) => external::from_file(path)?,
            TokenMethod::Command(words) => external::from_command(words)?,
            #[cfg(feature = "aws")]
            TokenMethod::AwsIam => aws::token(&self.audience)?,
            #[cfg(not(feature = "aws"))]
            TokenMethod::AwsIam => {
                return Err(Diagnosis::new("the Cargo feature `aws` is not built in", "use a released binary"));
            }
        };
        let remedy = "check the program that renews it, and the clock of this machine";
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
            TokenSource::shared(TokenMethod::File(file.path().into()), Audience::Kafka { brokers: String::new() });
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
