//! Logs a connection in with PLAIN, SCRAM or OAUTHBEARER. No error contains a password or a token.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::error::RDKafkaErrorCode as Code;
use rsasl::prelude::{Mechname, SASLClient, SASLConfig};

use super::{Connection, ConnectionError};
use crate::config::Secret;
use crate::kafka::credentials::{BearerTokens, Credentials};
use crate::kafka::direct::protocol::Api;
use crate::kafka::direct::protocol::responses::SaslStep;
use crate::kafka::login::{MECHANISM_REFUSED, TOKEN_FAILED};

/// The interval at which a login checks whether the first token has arrived.
const TOKEN_POLL_EVERY: Duration = Duration::from_millis(20);
/// The separator of the fields of an OAUTHBEARER message (RFC 7628).
const SEPARATOR: &str = "\x01";

/// The mechanism and the credentials of a producer.
pub(super) struct Login {
    mechanism: String,
    username: String,
    password: Secret,
    tokens: Option<Arc<BearerTokens>>,
}

impl Login {
    pub(super) fn new(properties: &ClientConfig, credentials: &Credentials) -> Result<Login, String> {
        let get = |name| properties.get(name).unwrap_or_default();
        Ok(Login {
            mechanism: get("sasl.mechanism").to_owned(),
            username: get("sasl.username").to_owned(),
            password: Secret::new(get("sasl.password")),
            tokens: credentials.tokens_for(properties).map_err(|error| error.to_string())?,
        })
    }

    /// Returns the lifetime of the session, if the broker limits it.
    pub(super) async fn perform(&self, connection: &mut Connection<'_>) -> Result<Option<Duration>, ConnectionError> {
        let mechanism = self.mechanism.as_str();
        let handshake = connection.call(
            Api::SaslHandshake,
            |frame| frame.put_sasl_handshake(mechanism),
            |response| response.sasl_handshake(),
        );
        let (code, offered) = handshake.await?;
        if code != Code::NoError {
            let offered = offered.join(",");
            let text = format!("SASL {mechanism} {MECHANISM_REFUSED}: {code}; the broker offers: {offered}");
            return Err(ConnectionError::Login(text));
        }
        let last = match mechanism {
            "PLAIN" => step(connection, format!("\0{}\0{}", self.username, self.password.expose()).as_bytes()).await?,
            "OAUTHBEARER" => self.present_token(connection).await?,
            _ => self.scram(connection).await?,
        };
        Ok(last.session_lifetime)
    }

    async fn present_token(&self, connection: &mut Connection<'_>) -> Result<SaslStep, ConnectionError> {
        let token = loop {
            match self.tokens.as_deref().and_then(BearerTokens::latest) {
                Some(Ok(token)) => break token,
                Some(Err(failure)) => {
                    return Err(ConnectionError::Login(format!("{TOKEN_FAILED} a token: {}", failure.reason)));
                }
                None => tokio::time::sleep(TOKEN_POLL_EVERY).await,
            }
        };
        let extensions: String =
            token.extensions.iter().map(|(name, value)| format!("{name}={value}{SEPARATOR}")).collect();
        let message = format!("n,,{SEPARATOR}auth=Bearer {}{SEPARATOR}{extensions}{SEPARATOR}", token.value.expose());
        let response = step(connection, message.as_bytes()).await?;
        if response.challenge.is_empty() {
            return Ok(response);
        }
        // A challenge means that the token is refused. The broker gives its reason when the client acknowledges that.
        step(connection, SEPARATOR.as_bytes()).await?;
        Err(refused("the broker did not accept the token"))
    }

    async fn scram(&self, connection: &mut Connection<'_>) -> Result<SaslStep, ConnectionError> {
        let password = self.password.expose().to_owned();
        let config = SASLConfig::with_credentials(None, self.username.clone(), password).map_err(refused)?;
        let mechanism = Mechname::parse(self.mechanism.as_bytes()).map_err(refused)?;
        let mut session = SASLClient::new(config).start_suggested(&[mechanism]).map_err(refused)?;
        let mut message = Vec::new();
        session.step(None, &mut message).map_err(refused)?;
        loop {
            let response = step(connection, &message).await?;
            message.clear();
            // The last step verifies that the broker knows the password, too.
            if session.step(Some(&response.challenge), &mut message).map_err(refused)?.is_finished() {
                return Ok(response);
            }
        }
    }
}

async fn step(connection: &mut Connection<'_>, message: &[u8]) -> Result<SaslStep, ConnectionError> {
    let response = connection
        .call(Api::SaslAuthenticate, |frame| frame.put_sasl_authenticate(message), |response| response.sasl_step())
        .await?;
    match response.code {
        Code::NoError => Ok(response),
        code => Err(refused(response.message.unwrap_or_else(|| code.to_string()))),
    }
}

fn refused(why: impl std::fmt::Display) -> ConnectionError {
    ConnectionError::Login(format!("SASL authentication error: {why}"))
}
