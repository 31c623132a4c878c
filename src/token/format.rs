//! Extracts the token and its expiry from the contents of a file or the output of a command. This module does no I/O.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};

use super::AccessToken;
use crate::config::Secret;
use crate::files;

/// The names of the token's field in OAuth 2.0, the Azure CLI and other tools.
const TOKEN_FIELDS: [&str; 3] = ["access_token", "accessToken", "token"];
/// A larger number is either not in seconds, or means that the token never expires.
const SECONDS_MAX: f64 = 1e10;

/// Parses a bare token or a JSON object, whose `expires_in` is relative to `issued_at`. An error completes a sentence
/// about the source, and never quotes its contents.
pub(crate) fn parse(bytes: &[u8], issued_at: SystemTime) -> Result<AccessToken, &'static str> {
    let text = files::text(bytes).map_err(|_| "is not UTF-8 text")?;
    let text = text.trim();
    let object: Map<String, Value> = match text.starts_with('{') {
        true => serde_json::from_str(text).map_err(|_| "is not valid JSON")?,
        false => Map::from_iter([(TOKEN_FIELDS[0].to_owned(), text.into())]),
    };
    let value = TOKEN_FIELDS.iter().find_map(|field| object.get(*field)?.as_str());
    let value = value.ok_or("is a JSON object without a token")?;
    if value.is_empty() {
        return Err("is empty");
    }
    if value.starts_with(['"', '\'']) {
        return Err("has quotes around the token");
    }
    if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("contains spaces, line breaks or other characters that are invalid in a token");
    }
    let after = |start: SystemTime, field: Option<&Value>| start.checked_add(seconds(field?)?);
    let expiries = [
        after(SystemTime::UNIX_EPOCH, object.get("expires_on")),
        after(issued_at, object.get("expires_in")),
        jwt_claims(value).and_then(|claims| after(SystemTime::UNIX_EPOCH, claims.get("exp"))),
    ];
    Ok(AccessToken { value: Secret::new(value), expires_at: expiries.into_iter().flatten().min() })
}

/// Parses a number of seconds, which Azure sends as a string.
fn seconds(value: &Value) -> Option<Duration> {
    let seconds = value.as_f64().or_else(|| value.as_str()?.parse().ok())?;
    Duration::try_from_secs_f64(seconds).ok().filter(|_| seconds < SECONDS_MAX)
}

/// Decodes the claims of a JWT. The signature is not verified, because that is the server's task.
fn jwt_claims(token: &str) -> Option<Value> {
    let claims = token.split('.').nth(1)?.trim_end_matches('=');
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn tokens_and_expiries_are_found_in_the_usual_formats() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        // The claims are {"exp":2000}.
        let jwt = "e30.eyJleHAiOjIwMDB9.";
        for (text, value, expires_at) in [
            ("ya29.opaque\n", "ya29.opaque", None),
            ("\u{feff}marked\r\n", "marked", None),
            (jwt, jwt, Some(2000)),
            (r#"{"access_token": "t", "expires_in": 60, "token_type": "Bearer"}"#, "t", Some(1060)),
            (r#"{"accessToken": "t", "expiresOn": "1970-01-01 00:25:00", "expires_on": 1500}"#, "t", Some(1500)),
            (r#"{"access_token": "t", "expires_in": "3599", "expires_on": "1500"}"#, "t", Some(1500)),
            (r#"{"token": "t", "expires_in": -1, "expires_on": 1e300}"#, "t", None),
        ] {
            let expected = AccessToken { value: Secret::new(value), expires_at: expires_at.map(at) };
            assert_eq!(parse(text.as_bytes(), at(1000)), Ok(expected), "{text}");
        }
        for wrong in
            ["", " \n", "two\nlines", "Please log in", "{", r#"{"error": "denied"}"#, "a\0b", "\"t\"", "Bearer t"]
        {
            assert!(parse(wrong.as_bytes(), at(0)).is_err(), "{wrong:?}");
        }
    }

    proptest! {
        #[test]
        fn no_text_makes_the_token_parser_panic(text in "[a-zA-Z0-9._=+/{}\": -]{0,60}") {
            let _ = parse(text.as_bytes(), SystemTime::UNIX_EPOCH);
        }
    }
}
