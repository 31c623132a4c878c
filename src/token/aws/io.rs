//! Provides variables, HTTP, files and hashes to the credential providers, with walpost's limits. Every call blocks.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use curl::easy::{Easy, List};
use http::{Request, Response};
use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sign::Signer;
use reqsign_aws_core::Credential;
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{Context, Error, FileRead, HttpSend, ProvideCredentialDyn, Result, StaticEnv};

use super::profiles::Profiles;
use super::variable;
use crate::config::redact;
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::files::{SECRET_BYTES_MAX, SETTINGS_BYTES_MAX, read_text};
use crate::transfer;
use crate::units::human_bytes;

/// The timeout is short, because the instance metadata service does not respond outside of EC2.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the credential providers of `reqsign`.
pub(crate) struct CredentialClient {
    runtime: tokio::runtime::Runtime,
    context: Context,
    io: CredentialIo,
}

impl CredentialClient {
    pub(crate) fn new(profiles: &Profiles) -> std::result::Result<CredentialClient, Diagnosis> {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let runtime = runtime.map_err(|error| Diagnosis::new(format!("cannot start a runtime: {error}"), ""))?;
        let ca_bundle = profiles.setting("ca_bundle").or_else(|| variable("SSL_CERT_FILE"));
        let io = CredentialIo { ca_bundle, failure: Arc::default() };
        let context = Context::new().with_env(environment(profiles)).with_file_read(io.clone());
        Ok(CredentialClient { runtime, context: context.with_http_send(io.clone()).with_crypto(io.clone()), io })
    }

    pub(crate) fn context(&self) -> &Context {
        &self.context
    }

    pub(crate) fn fetch(
        &self,
        provider: &dyn ProvideCredentialDyn<Credential = Credential>,
    ) -> std::result::Result<Option<Credential>, String> {
        let found = self.runtime.block_on(provider.provide_credential_dyn(&self.context));
        found.map_err(|error| match (error.text(), self.io.failure.get()) {
            (text, Some(cause)) if !text.contains(cause) => format!("{text}: {cause}"),
            (text, _) => text,
        })
    }
}

/// Returns the variables that are not empty, and the settings that the providers accept only as variables.
fn environment(profiles: &Profiles) -> StaticEnv {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let mut envs = HashMap::from_iter(names.filter_map(|name| variable(&name).map(|value| (name, value))));
    envs.insert("AWS_PROFILE".to_owned(), profiles.selected().to_owned());
    if let Some(mode) = profiles.setting("ec2_metadata_service_endpoint_mode") {
        envs.insert("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE".to_owned(), mode);
    }
    StaticEnv { home_dir: std::env::home_dir(), envs }
}

/// The I/O of the providers.
#[derive(Clone, Debug)]
struct CredentialIo {
    ca_bundle: Option<String>,
    /// Why a request failed. Some providers discard that.
    failure: Arc<OnceLock<String>>,
}

impl FileRead for CredentialIo {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        read_text(path.as_ref(), SETTINGS_BYTES_MAX)
            .map(String::into_bytes)
            .map_err(|error| Error::config_invalid(format!("{}: {error}", redact::path(path.as_ref()))))
    }
}

impl HttpSend for CredentialIo {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let host = request.uri().host().unwrap_or_default();
        let (status, body) = send(&request, self.ca_bundle.as_deref()).map_err(|error| {
            let why = match error.is_write_error() {
                true => format!("{host} sent more than the limit of {}", human_bytes(SECRET_BYTES_MAX)),
                false => format!("{host}: {}", error.description()),
            };
            self.failure.get_or_init(|| why.clone());
            Error::unexpected(why)
        })?;
        let response = Response::builder().status(u16::try_from(status).unwrap_or_default()).body(body.into());
        response.map_err(|error| Error::unexpected(format!("{host}: {error}")))
    }
}

fn send(request: &Request<Bytes>, ca_bundle: Option<&str>) -> std::result::Result<(u32, Vec<u8>), curl::Error> {
    let mut curl = Easy::new();
    let mut headers = List::new();
    curl.url(&request.uri().to_string())?;
    curl.connect_timeout(CONNECT_TIMEOUT)?;
    curl.timeout(REQUEST_TIMEOUT)?;
    if request.uri().scheme_str() == Some("http") {
        // These endpoints are local to the host, and their responses must not pass through a proxy.
        curl.noproxy("*")?;
    }
    if let Some(bundle) = ca_bundle {
        curl.cainfo(bundle)?;
    }
    if !request.body().is_empty() {
        curl.post_fields_copy(request.body())?;
    }
    curl.custom_request(request.method().as_str())?;
    headers.append("Expect:")?;
    for (name, value) in request.headers() {
        headers.append(&format!("{name}: {}", String::from_utf8_lossy(value.as_bytes())))?;
    }
    curl.http_headers(headers)?;
    transfer::perform(&mut curl, SECRET_BYTES_MAX)
}

/// Profiles that assume a role or use single sign-on need these functions.
impl CryptoProvider for CredentialIo {
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        Ok(openssl::sha::sha1(input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        Ok(openssl::sha::sha256(input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        hmac(MessageDigest::sha1(), key, input)
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        hmac(MessageDigest::sha256(), key, input)
    }
}

fn hmac<const LENGTH: usize>(digest: MessageDigest, key: &[u8], input: &[u8]) -> Result<[u8; LENGTH]> {
    let mut code = [0; LENGTH];
    let signed = PKey::hmac(key).and_then(|key| Signer::new(digest, &key)?.sign_oneshot(&mut code, input));
    signed.map(|_| code).map_err(|error| Error::unexpected(error.to_string()))
}
