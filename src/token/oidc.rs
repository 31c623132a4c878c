//! Requests a token for client credentials from an OAuth 2.0 endpoint (RFC 6749, section 4.4), with the same request as
//! librdkafka. This blocks. No error contains the endpoint's response, which may repeat the secret.

use std::time::{Duration, SystemTime};

use curl::easy::Easy;

use super::{AccessToken, format};
use crate::config::OidcClient;
use crate::diagnosis::Diagnosis;
use crate::files::SECRET_BYTES_MAX;
use crate::transfer;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn token(client: &OidcClient) -> Result<AccessToken, Diagnosis> {
    let issued_at = SystemTime::now();
    let (status, body) = post(client).map_err(|error| {
        Diagnosis::new(error.description(), "check the endpoint's address, and its CA certificates (https.ca.location)")
    })?;
    let remedy = "check sasl.oauthbearer.client.id, sasl.oauthbearer.client.secret and sasl.oauthbearer.scope";
    if status != 200 {
        return Err(Diagnosis::new(format!("the endpoint responds with the HTTP status {status}"), remedy));
    }
    format::parse(&body, issued_at).map_err(|why| Diagnosis::new(format!("its response {why}"), remedy))
}

fn post(client: &OidcClient) -> Result<(u32, Vec<u8>), curl::Error> {
    let mut curl = Easy::new();
    curl.url(client.endpoint.expose())?;
    curl.timeout(REQUEST_TIMEOUT)?;
    curl.username(&client.id)?;
    curl.password(client.secret.expose())?;
    match (&client.ca_pem, &client.ca_location) {
        (Some(pem), _) => curl.ssl_cainfo_blob(pem.as_bytes())?,
        (None, Some(directory)) if directory.is_dir() => curl.capath(directory)?,
        (None, Some(file)) => curl.cainfo(file)?,
        (None, None) => {}
    }
    // librdkafka does not encode the scope either, so a user may have encoded it already.
    let scope = client.scope.as_ref().map_or_else(String::new, |scope| format!("&scope={scope}"));
    curl.post_fields_copy(format!("grant_type=client_credentials{scope}").as_bytes())?;
    transfer::perform(&mut curl, SECRET_BYTES_MAX)
}
