//! Names the credential or the setting that is responsible for a connection error. This module does no I/O.
//!
//! librdkafka has one code for all failed logins and one for all TLS errors, so the rest is classified by its text.

use rdkafka::error::RDKafkaErrorCode as Code;

use crate::config::kafka::{self, TOKEN_ENDPOINT};
use crate::config::{self, Settings, TokenMethod, redact};
use crate::diagnosis::Diagnosis;

/// TLS alerts with which a broker refuses the client's certificate, or the lack of one.
const CERTIFICATE_ALERTS: [&str; 7] = [
    "alert bad certificate",
    "alert certificate expired",
    "alert certificate revoked",
    "alert certificate required",
    "alert certificate unknown",
    "alert unsupported certificate",
    "alert unknown ca",
];

/// The texts of refusals after which the same credentials can succeed, each with its explanation. Any broker sends the
/// first, and Amazon MSK sends the others.
const TEMPORARY_REFUSALS: [(&str, &str); 3] = [
    ("Cannot change principals", "the renewed credentials have another session name, which needs a new connection"),
    ("Too many connects", "it limits the rate of new connections; if this lasts, raise reconnect.backoff.ms"),
    ("Internal error", "it could not check the credentials"),
];

/// librdkafka has one code for all failed logins, and distinguishes these two only by their texts. The direct producer
/// reports its errors in librdkafka's form.
pub(super) const TOKEN_FAILED: &str = "Failed to acquire";
pub(super) const MECHANISM_REFUSED: &str = "mechanism handshake failed";

/// Turns connection errors into diagnoses, using the Kafka settings.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionDiagnoser(config::Kafka);

impl ConnectionDiagnoser {
    pub(crate) fn new(settings: &Settings) -> ConnectionDiagnoser {
        ConnectionDiagnoser(settings.kafka.clone())
    }

    /// The remedy is empty unless the login needs a correction. `error` must not contain secrets.
    pub(crate) fn of_error(&self, code: Code, error: String) -> Diagnosis {
        let (what, remedy) = match code {
            _ if CERTIFICATE_ALERTS.iter().any(|alert| error.contains(alert)) => self.client_certificate(),
            _ if error.contains("certificate verify failed") || error.contains("verify broker certificate") => (
                "the broker's certificate cannot be verified".to_owned(),
                "set ssl.ca.location to the CA certificate that signed it, and check that it has not expired and has \
                 the broker's host as a subject alternative name (subjectAltName), because OpenSSL 4.1 and later ignore \
                 the common name"
                    .to_owned(),
            ),
            Code::Authentication if error.contains(TOKEN_FAILED) => self.token_request(),
            // A connection that breaks during the login has the same code as a refusal.
            _ if error.contains("Local: Broker transport failure") || error.contains("Local: Timed out") => {
                return Diagnosis::new(self.with_origin(error), "");
            }
            Code::Authentication if error.contains(MECHANISM_REFUSED) => (
                format!("the broker does not accept sasl.mechanism {}", self.get("sasl.mechanism").unwrap_or_default()),
                "set sasl.mechanism to one that the broker offers, and check that kafka.brokers has the port of a SASL \
                 listener"
                    .to_owned(),
            ),
            // Amazon MSK sends this. The remedy also causes an early renewal.
            Code::Authentication if error.contains("Session too short") => (
                "the broker refused a token that is about to expire".to_owned(),
                "a relay renews the token automatically; if this lasts, check the lifetime of the credentials and the \
                 clock of this host"
                    .to_owned(),
            ),
            Code::Authentication => match TEMPORARY_REFUSALS.iter().find(|(text, _)| error.contains(text)) {
                // Without a remedy, commands keep trying, and the token is not replaced.
                Some((_, why)) => (format!("the broker refused a login temporarily, because {why}"), String::new()),
                None => self.sasl_credential(),
            },
            _ => return Diagnosis::new(self.with_origin(error), ""),
        };
        Diagnosis::new(format!("{what} ({error})"), remedy)
    }

    /// Whether credentials are configured that the security protocol does not send.
    pub(crate) fn lacks_protocol(&self) -> bool {
        kafka::unused_login(&self.0.properties).is_some()
    }

    /// Explains a connection that a broker closed before it had answered any request. That is its response to the wrong
    /// protocol.
    pub(crate) fn of_early_disconnect(&self, error: &str) -> Diagnosis {
        let reason = format!("the broker closed the connection without answering ({error})");
        let protocol = self.get(kafka::PROTOCOL).unwrap_or("plaintext");
        let check =
            || format!("check that the broker is running, and that its listener has security.protocol {protocol}");
        Diagnosis::new(reason, kafka::unused_login(&self.0.properties).unwrap_or_else(check))
    }

    /// Explains why no broker answers although there is no error. librdkafka does not connect without a token, and
    /// retries its endpoint for more than half a minute before it reports anything.
    pub(crate) fn of_silence(&self) -> Option<Diagnosis> {
        let source = match self.0.token.method() {
            Some(method) => format!("kafka.{}", method.key()),
            None if self.get("sasl.oauthbearer.method") == Some("oidc") => self.token_endpoint(),
            None => return None,
        };
        Some(Diagnosis::new(
            format!("no broker was reached, probably because {source} has not provided a token yet"),
            format!("check that {source} responds with a token, and then that the brokers are reachable"),
        ))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.properties.get(name).map(config::Secret::expose)
    }

    fn token_endpoint(&self) -> String {
        // The query may contain a secret.
        let url = self.get(TOKEN_ENDPOINT).and_then(|url| url.split('?').next());
        url.map_or_else(
            || "the token endpoint".to_owned(),
            |url| format!("the token endpoint {}", redact::addresses(url)),
        )
    }

    fn token_request(&self) -> (String, String) {
        match self.0.token.method() {
            Some(method) => (
                format!("the token of kafka.{} cannot be used", method.key()),
                "check the token and sasl.oauthbearer.extensions".to_owned(),
            ),
            None => (
                format!("{} provides no token", self.token_endpoint()),
                format!(
                    "check that endpoint ({TOKEN_ENDPOINT}), sasl.oauthbearer.client.id and \
                     sasl.oauthbearer.client.secret"
                ),
            ),
        }
    }

    fn sasl_credential(&self) -> (String, String) {
        let claims = || "check the token's issuer, audience and scope against the broker's settings".to_owned();
        match self.0.token.method() {
            Some(TokenMethod::AwsIam) => (
                "the broker refused the IAM token of kafka.aws_iam".to_owned(),
                "allow kafka-cluster:Connect on the cluster in the IAM policy, and check the region".to_owned(),
            ),
            Some(method) => (format!("the broker refused the token of kafka.{}", method.key()), claims()),
            None if self.get("sasl.mechanism") == Some("OAUTHBEARER") => {
                (format!("the broker refused the token from {}", self.token_endpoint()), claims())
            }
            None => (
                "the broker refused sasl.username and sasl.password".to_owned(),
                match self.0.secret_files.get("sasl.password") {
                    Some(path) => format!(
                        "correct the password in {}, which a relay reads again automatically, or correct sasl.username",
                        redact::path(path)
                    ),
                    None => "correct sasl.username or sasl.password, and start walpost again".to_owned(),
                },
            ),
        }
    }

    fn client_certificate(&self) -> (String, String) {
        let file = ["ssl.keystore.location", "ssl.certificate.location"].into_iter().find_map(|name| self.get(name));
        let replace = "replace it with an unexpired certificate from a CA that the broker trusts";
        match (file, self.get("ssl.certificate.pem")) {
            (Some(path), _) => (
                format!("the broker refused the client certificate {}", redact::path(path.as_ref())),
                format!("{replace}; a relay reads the file again automatically"),
            ),
            (None, Some(_)) => (
                "the broker refused the client certificate in ssl.certificate.pem".to_owned(),
                format!("{replace}, and start walpost again"),
            ),
            (None, None) => (
                "the broker requires a client certificate".to_owned(),
                "set ssl.certificate.location and ssl.key.location".to_owned(),
            ),
        }
    }

    /// Adds a hint to a connection error if its address comes from the cluster and not from `kafka.brokers`.
    fn with_origin(&self, error: String) -> String {
        let without_scheme = |address: &'_ str| address.trim().rsplit("//").next().unwrap_or_default().to_owned();
        let mut hosts = self.0.brokers.as_deref().unwrap_or_default().split(',').map(without_scheme);
        let mut configured = |address: String| hosts.any(|host| host == address || format!("{host}:9092") == address);
        // librdkafka's text starts with `scheme://host:port/id`; the id of a configured address is `bootstrap`.
        match error.split_once(": ").and_then(|(broker, _)| broker.rsplit_once('/')) {
            Some((address, id)) if id.parse::<i32>().is_ok() && !configured(without_scheme(address)) => {
                format!("{error} (the cluster advertises this address: see advertised.listeners of broker {id})")
            }
            _ => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnect_during_login_is_not_attributed_to_credentials() {
        let error = "sasl_ssl://k:9093/1: SASL PLAIN mechanism handshake failed: Local: Broker transport failure";
        assert_eq!(
            ConnectionDiagnoser(config::Kafka::default()).of_error(Code::Authentication, error.into()).remedy,
            ""
        );
    }

    #[test]
    fn a_temporary_refusal_is_not_attributed_to_credentials() {
        let blames_credentials = |text: &str| {
            let error = format!("sasl_ssl://k:9098/1: SASL authentication error: [4c1-92]: {text} (after 9ms)");
            let diagnosis = ConnectionDiagnoser(config::Kafka::default()).of_error(Code::Authentication, error);
            diagnosis.to_string().contains("sasl.password")
        };
        for text in ["Too many connects", "Cannot change principals", "Internal error", "Session too short"] {
            assert!(!blames_credentials(text), "{text}");
        }
        assert!(blames_credentials("Access denied"));
    }

    #[test]
    fn an_unconfigured_address_is_reported_as_advertised() {
        let advice =
            ConnectionDiagnoser(config::Kafka { brokers: Some("kafka:9092, other".into()), ..Default::default() });
        let failed = |broker: &str| {
            let error = format!("{broker}: Connect to ipv4#10.0.0.1:9092 failed: timed out");
            advice.of_error(Code::BrokerTransportFailure, error).reason
        };
        for advertised in ["kafka.internal:9093/2", "ssl://kafka.internal:9093/2"] {
            assert!(failed(advertised).contains("advertised.listeners of broker 2"), "{advertised}");
        }
        for configured in ["kafka:9092/1", "other:9092/1", "kafka:9092/bootstrap", "sasl_plaintext://kafka:9092/1"] {
            assert!(!failed(configured).contains("advertised"), "{configured}");
        }
    }
}
