//! Signs the requests that assume a role.

use std::time::{Duration, SystemTime};

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{SignableBody, SignableRequest, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use http::request::Parts;
use reqsign_aws_core::{Credential, StaticCredentialProvider};
use reqsign_core::{Context, Error, SignRequest, Signer};

/// Returns a signer that acts as the principal of `source`.
pub(crate) fn signer(context: &Context, region: &str, source: Credentials) -> Signer<Credential> {
    let keys = StaticCredentialProvider::new(source.access_key_id(), source.secret_access_key());
    Signer::new(context.clone(), keys, HeaderSigner { region: region.to_owned(), source })
}

/// Adds the headers of Signature Version 4 to a request for STS.
#[derive(Debug)]
struct HeaderSigner {
    region: String,
    source: Credentials,
}

impl HeaderSigner {
    fn add_headers(&self, request: &mut Parts) -> Result<(), Box<dyn std::error::Error>> {
        let identity = self.source.clone().into();
        let parameters = SigningParams::builder().identity(&identity).region(&self.region).name("sts");
        let parameters = parameters.time(SystemTime::now()).settings(SigningSettings::default()).build()?.into();
        let digest = request.headers.get("x-amz-content-sha256").ok_or("the body has no digest")?;
        let body = SignableBody::Precomputed(digest.to_str()?.to_owned());
        let headers = request.headers.iter().filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)));
        let signable = SignableRequest::new(request.method.as_str(), request.uri.to_string(), headers, body)?;
        let signed = sign(signable, &parameters)?;
        for (name, value) in signed.output().headers() {
            request.headers.insert(name.parse::<http::HeaderName>()?, value.parse()?);
        }
        Ok(())
    }
}

impl SignRequest for HeaderSigner {
    type Credential = Credential;

    async fn sign_request(
        &self,
        _: &Context,
        request: &mut Parts,
        _: Option<&Credential>,
        _: Option<Duration>,
    ) -> Result<(), Error> {
        self.add_headers(request).map_err(|error| Error::unexpected(error.to_string()))
    }
}
