//! IAM tokens for Amazon MSK and RDS. Both are URLs that are presigned with Signature Version 4.

use std::time::{Duration, SystemTime};

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{SignableBody, SignableRequest, SignatureLocation, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};

use super::{AccessToken, Audience};
use crate::config::{Secret, redact};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};

mod credentials;
mod io;
mod process;
mod profiles;
mod sts;

/// The longest lifetime that both services accept.
const LIFETIME_MAX: Duration = Duration::from_secs(900);

/// Obtains credentials and signs a token with them. This blocks.
pub(crate) fn token(audience: &Audience) -> Result<AccessToken, Diagnosis> {
    let hosts = match audience {
        Audience::Postgres { host, .. } => host,
        Audience::Kafka { brokers } => brokers,
    };
    let region = match region_of(hosts).or_else(region_variable) {
        None => profiles::Profiles::read()?.setting("region"),
        known => known,
    };
    let region = region.ok_or_else(|| Diagnosis::new("the host name contains no AWS region", "set AWS_REGION"))?;
    // These crates log session tokens and command lines at their lowest levels.
    tracing::dispatcher::with_default(&tracing::Dispatch::none(), || {
        presign(audience, &region, credentials::load(&region)?, SystemTime::now())
    })
}

fn region_variable() -> Option<String> {
    variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"))
}

/// An empty variable counts as unset, because templates for containers often produce them.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Extracts the region from `b-1.name.id.c2.kafka.REGION.amazonaws.com:9098` or `name.id.REGION.rds.amazonaws.com`.
fn region_of(hosts: &str) -> Option<String> {
    let hosts = hosts.to_ascii_lowercase();
    let (name, _) = hosts.split(',').find_map(|host| host.split_once(".amazonaws.com"))?;
    let is_region =
        |label: &&str| label.matches('-').count() >= 2 && label.ends_with(|last: char| last.is_ascii_digit());
    name.rsplit('.').take(2).find(is_region).map(str::to_owned)
}

fn presign(
    audience: &Audience,
    region: &str,
    credentials: Credentials,
    now: SystemTime,
) -> Result<AccessToken, Diagnosis> {
    // As in the AWS CLI, quotes and a comment belong to a profile's value. The server would only deny the login.
    let values = [
        ("region", region),
        ("access key", credentials.access_key_id()),
        ("secret key", credentials.secret_access_key()),
    ];
    for (name, value) in values {
        if let Some(found) = redact::first(value, |c| !c.is_ascii_graphic() || matches!(c, '"' | '\'')) {
            let remedy = "write the value without quotes and without a comment";
            return Err(Diagnosis::new(format!("the AWS {name} has {found}"), remedy));
        }
    }
    // A signature is valid only for as long as the credentials are.
    let left = credentials.expiry().map_or(LIFETIME_MAX, |at| at.duration_since(now).unwrap_or_default());
    let lifetime = Duration::from_secs(left.min(LIFETIME_MAX).as_secs());
    if lifetime.is_zero() {
        return Err(Diagnosis::new("the AWS credentials have expired", "renew them, and check the clock of this host"));
    }
    let (service, url) = match audience {
        Audience::Kafka { .. } => {
            ("kafka-cluster", format!("https://kafka.{region}.amazonaws.com/?Action=kafka-cluster%3AConnect"))
        }
        Audience::Postgres { host, port, user } => {
            ("rds-db", format!("https://{host}:{port}/?Action=connect&DBUser={}", percent_encoded(user)))
        }
    };
    let url = signed_url(url, service, region, credentials, now, lifetime).map_err(|why| {
        Diagnosis::new(format!("cannot sign the request: {why}"), "check the host name and AWS_REGION")
    })?;
    let value = match audience {
        Audience::Kafka { .. } => {
            let url = format!("{url}&User-Agent=walpost%2F{}", env!("CARGO_PKG_VERSION"));
            URL_SAFE_NO_PAD.encode(url)
        }
        Audience::Postgres { .. } => url.trim_start_matches("https://").to_owned(),
    };
    // The signed time has whole seconds.
    let fraction = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().subsec_nanos();
    Ok(AccessToken { value: Secret::new(value), expires_at: Some(now - Duration::new(0, fraction) + lifetime) })
}

fn signed_url(
    url: String,
    service: &str,
    region: &str,
    credentials: Credentials,
    now: SystemTime,
    lifetime: Duration,
) -> Result<String, String> {
    let mut settings = SigningSettings::default();
    (settings.signature_location, settings.expires_in) = (SignatureLocation::QueryParams, Some(lifetime));
    let identity = credentials.into();
    let parameters = SigningParams::builder().identity(&identity).region(region).name(service).time(now);
    let parameters = parameters.settings(settings).build().map_err(|error| error.text())?.into();
    let request = SignableRequest::new("GET", &url, std::iter::empty(), SignableBody::empty());
    let signed = request.and_then(|request| sign(request, &parameters)).map_err(|error| error.text())?;
    let query = signed.output().params().iter().map(|(name, value)| format!("&{name}={}", percent_encoded(value)));
    Ok(url + &query.collect::<String>())
}

/// Escapes everything except the unreserved characters of RFC 3986, as Signature Version 4 requires.
fn percent_encoded(text: &str) -> PercentEncode<'_> {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// Returns the URL and the parameters of a token as a set, without the user agent.
    fn parts(token: &str) -> BTreeSet<String> {
        let mut url = token.to_owned();
        if !token.contains('?') {
            let padded = format!("{token}{}", "=".repeat(token.len().next_multiple_of(4) - token.len()));
            let bytes = openssl::base64::decode_block(&padded.replace('-', "+").replace('_', "/")).unwrap();
            url = String::from_utf8(bytes).unwrap();
        }
        url.split(['?', '&']).filter(|part| !part.starts_with("User-Agent=")).map(str::to_owned).collect()
    }

    #[test]
    fn tokens_equal_those_of_the_signers_that_aws_publishes() {
        let recorded: Vec<serde_json::Value> =
            serde_json::from_str(include_str!("../../tests/fixtures/aws/tokens.json")).unwrap();
        assert_eq!(recorded.len(), 4);
        for case in recorded {
            let text = |field: &str| case[field].as_str().map(str::to_owned);
            let audience = match (text("host"), text("user")) {
                (Some(host), Some(user)) => Audience::Postgres { host, port: 5432, user },
                _ => Audience::Kafka { brokers: String::new() },
            };
            let credentials =
                Credentials::new(text("key").unwrap(), text("secret").unwrap(), text("session"), None, "");
            let now = case["time"].as_u64().unwrap();
            let token = presign(&audience, &text("region").unwrap(), credentials, at(now)).unwrap();
            assert_eq!(parts(token.value.expose()), parts(&text("token").unwrap()));
            assert_eq!(token.expires_at, Some(at(now + 900)));
        }
    }

    #[test]
    fn quotes_or_a_comment_in_a_profile_are_named() {
        for (region, key, cause) in
            [("eu-west-1 # a", "key", "region has a space"), ("eu-west-1", "'key'", "key has `'`")]
        {
            let credentials = Credentials::new(key, "secret", None, None, "");
            let error = presign(&Audience::Kafka { brokers: String::new() }, region, credentials, at(0)).unwrap_err();
            assert!(error.reason.contains(cause), "{error}");
        }
    }

    #[test]
    fn a_token_does_not_outlive_its_credentials() {
        let sign = |now| {
            let credentials = Credentials::new("key", "secret", None, Some(at(1100)), "");
            presign(&Audience::Kafka { brokers: String::new() }, "eu-west-1", credentials, at(now))
        };
        let token = sign(1000).unwrap();
        assert_eq!(token.expires_at, Some(at(1100)));
        assert!(parts(token.value.expose()).contains("X-Amz-Expires=100"));
        assert!(sign(1100).unwrap_err().reason.contains("expired"));
    }

    #[test]
    fn the_region_is_taken_from_the_host_names_of_aws() {
        for (hosts, region) in [
            ("b-1.shop-prod-1.abc123.c2.kafka.eu-west-1.amazonaws.com:9098,other:1", Some("eu-west-1")),
            ("boot-abc.c1.kafka-serverless.us-gov-west-1.amazonaws.com:9098", Some("us-gov-west-1")),
            ("shop-db-1.cluster-abc.us-east-2.rds.amazonaws.com", Some("us-east-2")),
            ("shop.abc.rds.cn-north-1.amazonaws.com.cn", Some("cn-north-1")),
            ("shop-db-1.example.com", None),
        ] {
            assert_eq!(region_of(hosts).as_deref(), region, "{hosts}");
        }
    }
}
