//! Imitations of AWS on loopback: the credential endpoints, and the checks that MSK and RDS make of a token.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sha::sha256;
use openssl::sign::Signer;
use openssl::ssl::{Ssl, SslAcceptor, SslFiletype, SslMethod};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use kit::*;

pub const REGION: &str = "eu-west-1";
pub const SECRET: &str = "planted-secret-key";
pub const SESSION: &str = "planted/session+token=";
pub const IDENTITY: &str = "planted-identity";
/// The container endpoint issues credentials for this long, and the others for an hour.
const CONTAINER_SECONDS: u64 = 8;

/// The service and the access key of each accepted login. Each source of credentials has its own access key.
pub type AcceptedLogins = Arc<Mutex<Vec<(&'static str, String)>>>;

fn now() -> u64 {
    UNIX_EPOCH.elapsed().expect("a clock").as_secs()
}

/// Serves STS, single sign-on, the container endpoint and the instance metadata service.
pub fn credential_endpoints() -> String {
    serve(|request| {
        let expiry = |seconds| {
            let at = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now() + seconds);
            format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
        };
        let json = |key: &str, seconds| {
            let fields = serde_json::json!({
                "Code": "Success", "AccessKeyId": key, "SecretAccessKey": SECRET, "Token": SESSION, "Expiration": expiry(seconds)
            });
            fields.to_string()
        };
        let xml = |action: &str, key: &str| {
            format!(
                "<{action}Response><{action}Result><Credentials><AccessKeyId>{key}</AccessKeyId>\
                 <SecretAccessKey>{SECRET}</SecretAccessKey><SessionToken>{SESSION}</SessionToken>\
                 <Expiration>{}</Expiration></Credentials></{action}Result></{action}Response>",
                expiry(3600)
            )
        };
        let (body, is_authorized) = (String::from_utf8_lossy(&request.body), request.headers.contains(IDENTITY));
        match request.line.as_str() {
            "GET /container" if is_authorized => json(&format!("CONTAINER{}", now()), CONTAINER_SECONDS),
            "GET /task" if is_authorized => json("TASK", 3600),
            line if line.starts_with("GET /federation/credentials?") && is_authorized => {
                let keys = serde_json::json!({
                    "accessKeyId": "SSO", "secretAccessKey": SECRET, "sessionToken": SESSION,
                    "expiration": (now() + 3600) * 1000
                });
                serde_json::json!({ "roleCredentials": keys }).to_string()
            }
            "PUT /latest/api/token" => IDENTITY.to_owned(),
            "GET /latest/meta-data/iam/security-credentials/" if is_authorized => "relay".to_owned(),
            "GET /latest/meta-data/iam/security-credentials/relay" if is_authorized => json("INSTANCE", 3600),
            "POST /" if body.contains(IDENTITY) && body.contains("RoleSessionName=walpost") => {
                xml("AssumeRoleWithWebIdentity", "WEB")
            }
            _ => assumed_key(request).map_or_else(|| "refused".to_owned(), |key| xml("AssumeRole", &key)),
        }
    })
}

/// Verifies a request for `AssumeRole`. Returns an access key that names the role and the caller's key.
fn assumed_key(request: &HttpRequest) -> Option<String> {
    let headers = request.headers.lines().filter_map(|line| line.split_once(": "));
    let headers = BTreeMap::from_iter(headers.map(|(name, value)| (name.to_ascii_lowercase(), value)));
    let field = |name| headers.get("authorization")?.split_once(name)?.1.split([',', '/']).next();
    let (caller, names) = (field("Credential=")?, field("SignedHeaders=")?);
    let (method, query) = request.line.split_once(" /")?;
    let mut query = Vec::from_iter(query.trim_start_matches('?').split('&'));
    query.sort_unstable();
    let query = query.join("&");
    let signed = String::from_iter(names.split(';').map(|name| format!("{name}:{}\n", headers[name])));
    let canonical = format!("{method}\n/\n{query}\n{signed}\n{names}\n{}", hex::encode(sha256(&request.body)));
    let parameters = query + &String::from_utf8_lossy(&request.body);
    let role = parameters.split_once("role%2F")?.1.split('&').next()?;
    let conditions: &[&str] = match role {
        "strict" => &["ExternalId=a%3Ab%2Fc%2Bd", "RoleSessionName=orders", "DurationSeconds=900"],
        _ => &["RoleSessionName=reqsign"],
    };
    let session = (!["FILE", "PROCESS"].contains(&caller)).then_some(SESSION);
    (signature_of(&canonical, headers.get("x-amz-date")?, "sts")? == field("Signature=")?
        && headers.get("x-amz-security-token").copied() == session
        && conditions.iter().all(|condition| parameters.split('&').any(|it| it == *condition)))
    .then(|| format!("{role}_assumed_by_{caller}"))
}

/// Signs a canonical request.
fn signature_of(request: &str, date: &str, service: &str) -> Option<String> {
    let scope = [&date[..8], REGION, service, "aws4_request"];
    let text = format!("AWS4-HMAC-SHA256\n{date}\n{}\n{}", scope.join("/"), hex::encode(sha256(request.as_bytes())));
    let expected =
        scope.into_iter().chain([text.as_str()]).try_fold(format!("AWS4{SECRET}").into_bytes(), |key, part| {
            let key = PKey::hmac(&key).ok()?;
            Signer::new(MessageDigest::sha256(), &key).ok()?.sign_oneshot_to_vec(part.as_bytes()).ok()
        })?;
    Some(hex::encode(expected))
}

/// Verifies a presigned `ADDRESS/?QUERY` by the specification of Signature Version 4. Returns its expiry.
fn verify(url: &str, address: &str, service: &'static str, logins: &AcceptedLogins) -> Option<u64> {
    let query = url.strip_prefix(address)?.strip_prefix("/?")?;
    let mut parameters: BTreeMap<&str, &str> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
    let (signature, _) = (parameters.remove("X-Amz-Signature")?, parameters.remove("User-Agent"));
    let query = Vec::from_iter(parameters.iter().map(|(name, value)| format!("{name}={value}"))).join("&");
    let request = format!("GET\n/\n{query}\nhost:{address}\n\nhost\n{}", hex::encode(sha256(b"")));
    let date = *parameters.get("X-Amz-Date")?;
    let is_valid = signature_of(&request, date, service)? == signature && parameters.values().all(|it| !it.is_empty());
    let number = |at: usize| date[at..at + 2].parse::<u8>().expect("two digits");
    let day = rcgen::date_time_ymd(date[..4].parse().ok()?, number(4), number(6)).unix_timestamp() as u64;
    let signed_at = [9, 11, 13].into_iter().fold(0, |seconds, at| seconds * 60 + u64::from(number(at))) + day;
    let expiry = signed_at + parameters.get("X-Amz-Expires")?.parse::<u64>().ok()?;
    (is_valid && now() < expiry).then(|| {
        let key = parameters["X-Amz-Credential"].split('%').next().expect("an access key");
        logins.lock().expect("no panic").push((service, key.to_owned()));
        expiry
    })
}

/// The URL for the broker's token validator.
pub fn msk_validator(logins: AcceptedLogins) -> String {
    serve(move |request| {
        let mut token = String::from_utf8_lossy(&request.body).replace('-', "+").replace('_', "/");
        token += &"=".repeat(token.len().next_multiple_of(4) - token.len());
        let url = String::from_utf8(openssl::base64::decode_block(&token).expect("Base64")).expect("text");
        let address = format!("kafka.{REGION}.amazonaws.com");
        let expiry = url.strip_prefix("https://").and_then(|url| verify(url, &address, "kafka-cluster", &logins));
        (expiry.unwrap_or(0) * 1000).to_string()
    })
}

/// Starts a proxy that checks the token and forwards the session to the server. Returns the proxy's port.
pub fn rds_proxy(postgres_port: u16, certificate: &Certificate, logins: AcceptedLogins) -> u16 {
    let mut tls = SslAcceptor::mozilla_intermediate(SslMethod::tls()).expect("a TLS server");
    tls.set_certificate_chain_file(&certificate.chain_path).expect("a certificate");
    tls.set_private_key_file(&certificate.key_path, SslFiletype::PEM).expect("a key");
    let (tls, listener) = (tls.build(), block_on(TcpListener::bind("127.0.0.1:0")).expect("a port"));
    let port = listener.local_addr().expect("an address").port();
    let session = move |mut client: TcpStream, ssl: Ssl, logins: AcceptedLogins| async move {
        client.read_u64().await?;
        client.write_all(b"S").await?;
        let mut client = tokio_openssl::SslStream::new(ssl, client)?;
        std::pin::Pin::new(&mut client).accept().await.map_err(std::io::Error::other)?;
        let mut startup = vec![0; client.read_u32().await? as usize - 4];
        client.read_exact(&mut startup).await?;
        // The proxy sends AuthenticationCleartextPassword, and reads the PasswordMessage.
        client.write_all(b"R\0\0\0\x08\0\0\0\x03").await?;
        client.read_u8().await?;
        let mut token = vec![0; client.read_u32().await? as usize - 4];
        client.read_exact(&mut token).await?;
        let token = String::from_utf8_lossy(&token[..token.len() - 1]).into_owned();
        if !token.contains("DBUser=postgres&")
            || verify(&token, &format!("localhost:{port}"), "rds-db", &logins).is_none()
        {
            let fields = b"SFATAL\0VFATAL\0C28000\0MPAM authentication failed\0Rauth_failed\0\0";
            return client.write_all(&[&b"E"[..], &(fields.len() as u32 + 4).to_be_bytes(), fields].concat()).await;
        }
        let mut server = TcpStream::connect(("127.0.0.1", postgres_port)).await?;
        server.write_all(&[&(startup.len() as u32 + 4).to_be_bytes()[..], &startup].concat()).await?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
    };
    std::thread::spawn(move || {
        block_on(async {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(session(client, Ssl::new(tls.context()).expect("a session"), logins.clone()));
            }
        });
    });
    port
}
