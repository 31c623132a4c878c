//! The AWS credential chain: environment variables, profile, web identity, container and instance, in that order.
//!
//! The first configured source is used. If it is incomplete or fails, the next one is not tried, because that would log
//! in as another principal. This module chooses the source, and `reqsign` speaks the protocols.

use aws_credential_types::Credentials;
use reqsign_aws_core::{
    AssumeRoleCredentialProvider, AssumeRoleWithWebIdentityCredentialProvider, Credential, ECSCredentialProvider,
    IMDSv2CredentialProvider, SSOCredentialProvider,
};

use super::io::CredentialClient;
use super::profiles::{Profile, Profiles, Section};
use super::{process, region_variable, sts, variable};
use crate::diagnosis::Diagnosis;

const SOURCES: &str = "give walpost an IAM role (through a web identity, its container or its instance), or set \
                       AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
/// It is constant, because MSK refuses a new login on an open connection if the session name has changed.
const SESSION_NAME: &str = "walpost";
/// The default for the role of a profile. A trust policy may require this name, so it must not change.
const PROFILE_SESSION_NAME: &str = "reqsign";
/// The most profiles that `source_profile` may link. The limit also ends a cycle.
const DEPTH_MAX: usize = 16;

/// The credentials of a source, or `None` if it is not configured.
type Lookup = Result<Option<Credential>, Diagnosis>;

/// Loads the credentials from the first configured source. This blocks.
pub(crate) fn load(server_region: &str) -> Result<Credentials, Diagnosis> {
    if let Some(found) = environment()? {
        return Ok(for_signing(found));
    }
    let profiles = Profiles::read()?;
    let region = region_variable().or_else(|| profiles.setting("region")).unwrap_or_else(|| server_region.to_owned());
    let chain = Chain { client: CredentialClient::new(&profiles)?, profiles, region };
    let sources: [fn(&Chain) -> Lookup; 4] = [
        |chain| chain.profile(chain.profiles.selected(), 0),
        |chain| chain.web_identity(|key| chain.profiles.setting(key)),
        Chain::container,
        Chain::instance,
    ];
    let found = sources.iter().find_map(|source| source(&chain).transpose());
    found.unwrap_or_else(|| Err(Diagnosis::new("no AWS credentials were found", SOURCES))).map(for_signing)
}

fn for_signing(found: Credential) -> Credentials {
    let session = found.session_token.filter(|token| !token.is_empty());
    let expiry = found.expires_in.map(|at| at.as_system_time());
    Credentials::new(found.access_key_id, found.secret_access_key, session, expiry, "walpost")
}

fn failure(source: &str, why: &str, remedy: &str) -> Diagnosis {
    Diagnosis::new(format!("cannot obtain AWS credentials from {source}: {why}"), remedy)
}

fn profile_failure(name: &str, why: &str) -> Diagnosis {
    failure(&format!("the profile {name:?}"), why, "check AWS_PROFILE and the shared configuration files")
}

fn environment() -> Lookup {
    keys(|key| variable(&key.to_ascii_uppercase()))
        .map_err(|why| failure("the environment", why, "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"))
}

fn keys(get: impl Fn(&str) -> Option<String>) -> Result<Option<Credential>, &'static str> {
    let Some(access_key_id) = get("aws_access_key_id") else { return Ok(None) };
    Ok(Some(Credential {
        access_key_id,
        secret_access_key: get("aws_secret_access_key").ok_or("the access key id has no secret access key")?,
        session_token: get("aws_session_token").or_else(|| get("aws_security_token")),
        expires_in: None,
    }))
}

/// The sources that depend on the profiles or need a request.
struct Chain {
    profiles: Profiles,
    client: CredentialClient,
    /// The region of STS.
    region: String,
}

impl Chain {
    /// `depth` is 0 for the selected profile, 1 for its `source_profile`, and so on.
    fn profile(&self, name: &str, depth: usize) -> Lookup {
        let profile = self.profiles.named(name)?;
        let has = |key| profile.get(key).is_some();
        let failed = |why: &str| profile_failure(name, why);
        let keys_in = |section: &Section| keys(|key| section.get(key).cloned()).map_err(failed);
        if has("web_identity_token_file") {
            return self.web_identity(|key| match depth {
                0 => self.profiles.setting(key),
                _ => profile.get(key).map(str::to_owned),
            });
        }
        // The keys of a source profile take precedence over its role, so a profile can be its own source.
        if let Some(role) = profile.get("role_arn").filter(|_| depth == 0 || !has("aws_access_key_id")) {
            return self.assume_role(role, name, profile, self.source_of_role(name, profile, depth)?);
        }
        if has("sso_account_id") || has("sso_role_name") {
            let found = self.client.fetch(&SSOCredentialProvider::new().with_profile(name));
            let misplaced = || failed("the settings for single sign-on are not in the configuration file");
            return found.map_err(|why| failed(&why))?.ok_or_else(misplaced).map(Some);
        }
        match (keys_in(&profile.credentials)?, profile.get("credential_process")) {
            (Some(found), _) => Ok(Some(found)),
            (None, Some(command)) => process::run(command).map(Some).map_err(|why| failed(&why)),
            (None, None) if has("login_session") => Err(failed("login_session is not supported")),
            (None, None) => keys_in(&profile.config),
        }
    }

    /// Returns the credentials with which a profile assumes its role.
    fn source_of_role(&self, name: &str, profile: &Profile, depth: usize) -> Result<Credential, Diagnosis> {
        let failed = |why: &str| profile_failure(name, why);
        let (source, found) = match (profile.get("source_profile"), profile.get("credential_source")) {
            (Some(_), None) if depth >= DEPTH_MAX => {
                return Err(failed(&format!("source_profile forms a cycle, or links more than {DEPTH_MAX} profiles")));
            }
            (Some(source), None) => (source, self.profile(source, depth + 1)),
            (None, Some(source)) => match source.to_ascii_lowercase().as_str() {
                "environment" => (source, environment()),
                "ecscontainer" => (source, self.container()),
                "ec2instancemetadata" => (source, self.instance()),
                _ => return Err(failed("credential_source must be Ec2InstanceMetadata, EcsContainer or Environment")),
            },
            _ => return Err(failed("role_arn needs exactly one of source_profile and credential_source")),
        };
        found?.ok_or_else(|| failed(&format!("its source {source:?} has no credentials")))
    }

    fn assume_role(&self, role: &str, name: &str, profile: &Profile, source: Credential) -> Lookup {
        let source = for_signing(source);
        let signer = sts::signer(self.client.context(), &self.region, source.clone());
        let mut provider = AssumeRoleCredentialProvider::new(role.to_owned(), signer)
            .with_role_session_name(profile.get("role_session_name").unwrap_or(PROFILE_SESSION_NAME).to_owned())
            .with_region(self.region.clone())
            .with_regional_sts_endpoint();
        if let Some(id) = profile.get("external_id") {
            provider = provider.with_external_id(id.to_owned());
        }
        if let Some(seconds) = profile.get("duration_seconds") {
            let seconds = seconds.parse().map_err(|_| profile_failure(name, "duration_seconds is not a number"))?;
            provider = provider.with_duration_seconds(seconds);
        }
        self.client.fetch(&provider).map_err(|why| {
            // A refusal can quote the signed headers.
            let why = source.session_token().map(|token| why.replace(token, "***")).unwrap_or(why);
            let remedy = "check role_arn, external_id and the role's trust policy, and that STS is reachable";
            failure(&format!("the role of the profile {name:?}"), &why, remedy)
        })
    }

    fn web_identity(&self, get: impl Fn(&str) -> Option<String>) -> Lookup {
        let Some(file) = get("web_identity_token_file") else { return Ok(None) };
        let remedy = "check AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE, or the profile, and the role's trust policy";
        let failed = |why: &str| failure("the web identity", why, remedy);
        let role = get("role_arn").ok_or_else(|| failed("a token file is set, but no role"))?;
        let provider = AssumeRoleWithWebIdentityCredentialProvider::with_config(role, file.into())
            .with_role_session_name(get("role_session_name").unwrap_or_else(|| SESSION_NAME.to_owned()))
            .with_region(self.region.clone())
            .with_regional_sts_endpoint();
        self.client.fetch(&provider).map_err(|why| failed(&why))
    }

    fn container(&self) -> Lookup {
        let mut provider = ECSCredentialProvider::new();
        // The file takes precedence over the variable with the token, which cannot be renewed.
        if let Some(file) = variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            provider = provider.with_auth_token_file(file);
        }
        let remedy = "check the role of the task or pod";
        self.client.fetch(&provider).map_err(|why| failure("the container endpoint", &why, remedy))
    }

    fn instance(&self) -> Lookup {
        let mut provider = IMDSv2CredentialProvider::new();
        if let Some(endpoint) = self.profiles.setting("ec2_metadata_service_endpoint") {
            provider = provider.with_endpoint(endpoint.trim_end_matches('/'));
        }
        self.client.fetch(&provider).map_err(|why| failure("the instance metadata service", &why, SOURCES))
    }
}
