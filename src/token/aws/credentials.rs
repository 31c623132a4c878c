//! The AWS credential chain: environment variables, profile, web identity, container and instance, in that order.
//!
//! The first configured source is used. If it fails, the next one is not tried, because that would log in as another
//! principal.

use aws_credential_types::Credentials;
use reqsign_aws_core::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, DefaultCredentialProvider, ECSCredentialProvider,
    EnvCredentialProvider, IMDSv2CredentialProvider,
};
use reqsign_core::ProvideCredentialDyn;

use super::{io, variable};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};

const SOURCES: &str = "give walpost an IAM role (through a web identity, its container or its instance), or set \
                       AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

/// Loads the credentials from the first configured source. This blocks.
pub fn load(region: &str) -> Result<Credentials, Diagnosis> {
    // MSK refuses a new login on an open connection if the session name has changed.
    let session_name = variable("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "walpost".to_owned());
    let web_identity = AssumeRoleWithWebIdentityCredentialProvider::new()
        .with_role_session_name(session_name)
        .with_region(variable("AWS_REGION").unwrap_or_else(|| region.to_owned()))
        .with_regional_sts_endpoint();
    let profile = DefaultCredentialProvider::builder().no_env().no_web_identity().no_ecs().no_imds().build();
    let chain: [(&str, &dyn ProvideCredentialDyn<Credential = Credential>, &str); 5] = [
        ("the environment", &EnvCredentialProvider::new(), "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"),
        ("the profile", &profile, "check AWS_PROFILE and the shared configuration files"),
        (
            "the web identity",
            &web_identity,
            "check AWS_ROLE_ARN, AWS_WEB_IDENTITY_TOKEN_FILE and the role's trust policy",
        ),
        ("the container endpoint", &ECSCredentialProvider::new(), "check the role of the task or pod"),
        ("the instance metadata service", &IMDSv2CredentialProvider::new(), SOURCES),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.map_err(|error| Diagnosis::new(format!("cannot start a runtime: {error}"), ""))?;
    let (context, discarded_failure) = io::context();
    for (source, provider, remedy) in chain {
        let why = match runtime.block_on(provider.provide_credential_dyn(&context)) {
            Ok(Some(Credential { access_key_id, secret_access_key, session_token, expires_in })) => {
                let expiry = expires_in.map(|at| at.as_system_time());
                return Ok(Credentials::new(access_key_id, secret_access_key, session_token, expiry, "walpost"));
            }
            // The crate discards some errors of a profile.
            Ok(None) => match discarded_failure.get() {
                Some(failure) => failure.clone(),
                None => continue,
            },
            Err(error) => error.text(),
        };
        return Err(Diagnosis::new(format!("cannot obtain AWS credentials from {source}: {why}"), remedy));
    }
    Err(Diagnosis::new("no AWS credentials were found", SOURCES))
}
