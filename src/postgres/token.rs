//! Uses an access token as the password. The server receives it in clear text, so it is never sent without TLS.

use crate::config::{Secret, TokenMethod};
use crate::diagnosis::Diagnosis;
use crate::postgres::address::{ConnectionConfig, ConnectionStringError, Host, Server};
use crate::postgres::error::ConnectionFailure;
use crate::postgres::tls::SslMode;
use crate::token::{Audience, TokenProvider};

/// Upgrades the default, `sslmode=prefer`, to `require`, and rejects any connection string that would connect without
/// TLS.
pub(super) fn require_tls(address: &mut ConnectionConfig) -> Result<(), ConnectionStringError> {
    let is_tcp = |server: &Server| matches!(server.host, Host::Tcp(_)) || server.hostaddr.is_some();
    if address.tls.mode < SslMode::Prefer || !address.servers.iter().all(is_tcp) {
        return Err(ConnectionStringError::TokenWithoutTls);
    }
    if address.tls.mode == SslMode::Prefer {
        address.tls.mode = SslMode::Require;
    }
    Ok(())
}

/// Obtains the token for one server. `refused` means that the server has just rejected the cached token.
pub(super) async fn obtain(
    method: &TokenMethod,
    address: &ConnectionConfig,
    server: &Server,
    refused: bool,
) -> Result<Secret, ConnectionFailure> {
    let host = match (&server.host, server.hostaddr) {
        (Host::Tcp(name), _) => name.clone(),
        (_, ip) => ip.map(|ip| ip.to_string()).unwrap_or_default(),
    };
    let audience = Audience::Postgres { host, port: server.port, user: address.user.clone() };
    let source = TokenProvider::shared(method.clone(), audience);
    let obtained =
        tokio::task::spawn_blocking(move || if refused { source.token_after_refusal() } else { source.token() });
    let obtained = obtained.await.unwrap_or_else(|error| Err(Diagnosis::new(error.to_string(), "")));
    obtained.map(|token| token.value).map_err(|failure| ConnectionFailure::Token(Box::new(failure)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_never_sent_without_tls() {
        let mode = |text: &str| {
            let mut address = ConnectionConfig::parse(&format!("user=u {text}"), &|_| None).unwrap();
            require_tls(&mut address).ok().map(|()| address.tls.mode)
        };
        assert_eq!(mode("host=h"), Some(SslMode::Require));
        assert_eq!(mode("host=h sslmode=verify-full"), Some(SslMode::VerifyFull));
        for plain in ["host=h sslmode=disable", "host=h sslmode=allow", "host=h,/tmp sslmode=require", ""] {
            assert_eq!(mode(plain), None, "{plain}");
        }
    }
}
