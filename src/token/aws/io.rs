//! Provides HTTP, files, commands and hashes to the credential chain, each with walpost's limits. Every call blocks.

use std::io::ErrorKind;
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use curl::easy::{Easy, List};
use http::{Request, Response};
use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sign::Signer;
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, OsEnv, Result};

use super::variable;
use crate::config::redact;
use crate::files::{SECRET_BYTES_MAX, SETTINGS_BYTES_MAX, read_limited};
use crate::subprocess::output_limited;
use crate::token::external::without_secrets;
use crate::units::human_bytes;

/// The timeout is short, because the instance metadata service does not respond outside of EC2.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The variables that name the files of a profile.
const PROFILE_FILES: [&str; 2] = ["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"];

/// The I/O of the credential chain. It remembers a failure that the chain might discard.
#[derive(Clone, Debug, Default)]
struct CredentialIo {
    failure: Arc<OnceLock<String>>,
}

/// Returns a context, and the cell in which it records why a configured profile gave no credentials.
pub fn context() -> (Context, Arc<OnceLock<String>>) {
    let io = CredentialIo::default();
    let context = Context::new().with_env(OsEnv).with_file_read(io.clone()).with_http_send(io.clone());
    (context.with_command_execute(io.clone()).with_crypto(io.clone()), io.failure)
}

impl FileRead for CredentialIo {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        read_limited(path.as_ref(), SETTINGS_BYTES_MAX).map_err(|error| {
            let why = format!("{}: {error}", redact::path(path.as_ref()));
            // The default files are often out of reach, for example under systemd's `ProtectHome`.
            let is_named = PROFILE_FILES.into_iter().any(|name| variable(name).is_some_and(|named| named == path));
            if error.kind() == ErrorKind::FileTooLarge || is_named && error.kind() == ErrorKind::PermissionDenied {
                self.failure.get_or_init(|| why.clone());
            }
            Error::config_invalid(why)
        })
    }
}

impl CommandExecute for CredentialIo {
    async fn command_execute(&self, program: &str, arguments: &[&str]) -> Result<CommandOutput> {
        let why = match output_limited(Command::new(program).args(arguments)) {
            Ok(output) if output.status.success() => {
                // This is reported only if the chain cannot use the output.
                self.failure.get_or_init(|| "credential_process printed no valid credentials".to_owned());
                return Ok(CommandOutput { status: 0, stdout: output.stdout, stderr: Vec::new() });
            }
            Ok(output) => format!("{}: {}", output.status, without_secrets(&output.stderr, arguments.iter().copied())),
            Err(error) => error.to_string(),
        };
        Err(Error::unexpected(self.failure.get_or_init(|| format!("credential_process failed: {why}"))))
    }
}

impl HttpSend for CredentialIo {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let host = request.uri().host().unwrap_or_default();
        let (status, body) = send(&request).map_err(|error| match error.is_write_error() {
            true => Error::unexpected(format!("{host} sent more than the limit of {}", human_bytes(SECRET_BYTES_MAX))),
            false => Error::unexpected(format!("{host}: {}", error.description())),
        })?;
        let response = Response::builder().status(u16::try_from(status).unwrap_or_default()).body(body.into());
        response.map_err(|error| Error::unexpected(format!("{host}: {error}")))
    }
}

fn send(request: &Request<Bytes>) -> std::result::Result<(u32, Vec<u8>), curl::Error> {
    let mut curl = Easy::new();
    let mut headers = List::new();
    let mut body = Vec::new();
    curl.url(&request.uri().to_string())?;
    curl.connect_timeout(CONNECT_TIMEOUT)?;
    curl.timeout(REQUEST_TIMEOUT)?;
    if request.uri().scheme_str() == Some("http") {
        // These endpoints are local to the host, and their responses must not pass through a proxy.
        curl.noproxy("*")?;
    }
    if let Some(bundle) = variable("AWS_CA_BUNDLE").or_else(|| variable("SSL_CERT_FILE")) {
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
    let mut transfer = curl.transfer();
    transfer.write_function(|data| {
        body.extend_from_slice(data);
        // A short count aborts the transfer.
        Ok(if body.len() as u64 > SECRET_BYTES_MAX { 0 } else { data.len() })
    })?;
    transfer.perform()?;
    drop(transfer);
    Ok((curl.response_code()?, body))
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
