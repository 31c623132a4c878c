//! Access control for the admin server. A request must use an allowed host name, and present the token if one is set.
//!
//! The host name check prevents DNS rebinding, in which a hostile web page points its own name at this host in order to
//! read the responses. Such a request carries that name and never an IP address, so IP addresses can be accepted.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::{HeaderMap, Uri, header};
use openssl::{base64, memcmp, sha::sha256};

use crate::config::{Http, SecretFileError, SecretSource};
use crate::diagnosis::ErrorChainText as _;

/// The host names and the token that the admin server accepts.
pub(super) struct AccessGuard {
    /// Whether the server is reachable only from this host.
    is_loopback: bool,
    names: Vec<String>,
    token: Option<SecretSource>,
    /// Whether a warning about an unreadable token has been logged.
    warned: AtomicBool,
}

impl AccessGuard {
    pub(super) fn new(http: &Http, address: SocketAddr) -> AccessGuard {
        let names = http.hosts.iter().map(|name| without_port(name).to_ascii_lowercase()).collect();
        AccessGuard {
            is_loopback: address.ip().is_loopback(),
            names,
            token: http.token.clone(),
            warned: AtomicBool::new(false),
        }
    }

    /// Returns whether the request's host name is allowed. A request without one cannot come from a browser.
    pub(super) fn accepts_host(&self, uri: &Uri, headers: &HeaderMap) -> bool {
        let hosts = headers.get_all(header::HOST).iter().map(|host| host.to_str().unwrap_or_default());
        hosts.chain(uri.authority().map(|authority| authority.as_str())).all(|host| self.is_ours(host))
    }

    fn is_ours(&self, host: &str) -> bool {
        let name = without_port(host).to_ascii_lowercase();
        let address = name.parse::<IpAddr>().ok();
        match address {
            _ if self.names.contains(&name) => true,
            Some(address) => !self.is_loopback || address.is_loopback(),
            None if self.is_loopback => name == "localhost",
            None => self.names.is_empty(),
        }
    }

    /// Returns whether the request presents the token, if one is set. The token is read for each request, because its
    /// file may change.
    pub(super) fn accepts_token(&self, headers: &HeaderMap) -> Result<bool, SecretFileError> {
        let Some(token) = &self.token else { return Ok(true) };
        let token = token.read();
        match &token {
            Ok(_) => self.warned.store(false, Ordering::Relaxed),
            Err(error) if !self.warned.swap(true, Ordering::Relaxed) => tracing::warn!(
                "the admin server serves only probes, because its token (http.token) cannot be read: {}",
                error.text()
            ),
            Err(_) => {}
        }
        let token = token?;
        Ok(presented(headers).is_some_and(|presented| is_same(&presented, token.expose().as_bytes())))
    }
}

/// Removes the port and the brackets from a host such as `localhost:9464`, `[::1]:9464` or `[::1]`.
fn without_port(host: &str) -> &str {
    if let Some((address, _)) = host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return address;
    }
    match host.rsplit_once(':') {
        Some((name, _)) if host.parse::<Ipv6Addr>().is_err() => name,
        _ => host,
    }
}

/// Extracts the token from a bearer header, or from the password of basic authentication with any user name.
fn presented(headers: &HeaderMap) -> Option<Vec<u8>> {
    let (scheme, rest) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(rest.as_bytes().to_owned());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let pair = base64::decode_block(rest).ok()?;
    let colon = pair.iter().position(|&byte| byte == b':')?;
    Some(pair[colon + 1..].to_owned())
}

/// Compares in constant time, even if the lengths differ.
fn is_same(one: &[u8], other: &[u8]) -> bool {
    memcmp::eq(&sha256(one), &sha256(other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    fn guard(listen: &str, hosts: &[&str]) -> AccessGuard {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        AccessGuard::new(&Http { hosts, ..Http::default() }, listen.parse().unwrap())
    }

    #[test]
    fn on_loopback_only_local_host_names_are_accepted() {
        let guard = guard("127.0.0.1:9464", &[]);
        for right in ["localhost", "LocalHost:9464", "127.0.0.1", "127.0.0.1:80", "[::1]", "[::1]:9464", "::1"] {
            assert!(guard.is_ours(right), "{right}");
        }
        for wrong in
            ["", "evil.example", "evil.example:9464", "localhost.evil.example", "10.0.0.7", "0.0.0.0:9464", "[::]"]
        {
            assert!(!guard.is_ours(wrong), "{wrong}");
        }
    }

    #[test]
    fn on_other_addresses_any_host_name_is_accepted_unless_names_are_listed() {
        assert!(guard("0.0.0.0:9464", &[]).is_ours("anything.example"));
        let listed = guard("0.0.0.0:9464", &["Walpost.example", "proxy.example:443"]);
        for right in ["walpost.example:9464", "proxy.example", "10.0.0.7:9464", "[fd00::7]:9464"] {
            assert!(listed.is_ours(right), "{right}");
        }
        assert!(!listed.is_ours("evil.example") && !listed.is_ours("localhost"));
        // This server runs behind a proxy on the same host.
        let proxied = guard("127.0.0.1:9464", &["walpost.example", "10.0.0.7"]);
        assert!(proxied.is_ours("walpost.example") && proxied.is_ours("10.0.0.7:9464") && !proxied.is_ours("10.0.0.8"));
    }

    #[test]
    fn every_host_name_in_a_request_is_checked() {
        let guard = guard("127.0.0.1:9464", &[]);
        let mut headers = HeaderMap::new();
        let meant = |uri: &str, headers: &HeaderMap| guard.accepts_host(&uri.parse().unwrap(), headers);
        assert!(meant("/status", &headers));
        headers.append(header::HOST, "localhost:9464".parse().unwrap());
        assert!(meant("/status", &headers) && !meant("http://evil.example/status", &headers));
        headers.append(header::HOST, "evil.example".parse().unwrap());
        assert!(!meant("/status", &headers));
    }

    #[test]
    fn the_token_is_accepted_as_a_bearer_token_and_as_a_password() {
        let token = Some(SecretSource::Value(Secret::new("tok:en")));
        let guard = AccessGuard::new(&Http { token, ..Http::default() }, "127.0.0.1:1".parse().unwrap());
        let known = |value: &str| {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())]);
            guard.accepts_token(&headers).unwrap()
        };
        let basic = |pair: &str| format!("Basic {}", base64::encode_block(pair.as_bytes()));
        for right in ["Bearer tok:en", "bearer  tok:en", &basic("me:tok:en"), &basic(":tok:en")] {
            assert!(known(right), "{right}");
        }
        for wrong in
            ["", "tok:en", "Bearer", "Bearer ", "Bearer tok:enn", "Digest tok:en", "Basic tok:en", &basic("tok:en")]
        {
            assert!(!known(wrong), "{wrong}");
        }
        assert!(!guard.accepts_token(&HeaderMap::new()).unwrap());
    }

    #[test]
    fn a_missing_token_file_denies_all_access() {
        let token = Some(SecretSource::File("/nonexistent/token".into()));
        let guard = AccessGuard::new(&Http { token, ..Http::default() }, "127.0.0.1:1".parse().unwrap());
        assert!(guard.accepts_token(&HeaderMap::new()).is_err());
    }
}
