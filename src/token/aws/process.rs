//! Runs a profile's `credential_process`. No error quotes its output or its arguments.

use std::process::Command;

use reqsign_aws_core::Credential;
use serde_json::Value;

use crate::subprocess::output_limited;
use crate::token::external::without_secrets;

pub(crate) fn run(command: &str) -> Result<Credential, String> {
    let words = shlex::split(command).unwrap_or_default();
    let (program, arguments) = words.split_first().ok_or("credential_process is not a valid command line")?;
    let output = output_limited(Command::new(program).args(arguments));
    let output = output.map_err(|error| format!("credential_process failed: {error}"))?;
    if !output.status.success() {
        let message = without_secrets(&output.stderr, arguments.iter().map(String::as_str));
        return Err(format!("credential_process failed: {}: {message}", output.status));
    }
    parse(&output.stdout).ok_or_else(|| "credential_process printed no valid credentials".to_owned())
}

fn parse(output: &[u8]) -> Option<Credential> {
    let fields = serde_json::from_slice::<Value>(output).ok().filter(|fields| fields["Version"] == 1)?;
    let text = |name: &str| fields[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    Some(Credential {
        access_key_id: text("AccessKeyId")?,
        secret_access_key: text("SecretAccessKey")?,
        session_token: text("SessionToken"),
        expires_in: text("Expiration").and_then(|at| at.parse().ok()),
    })
}
