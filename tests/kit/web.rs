//! A small HTTP server that plays the services that a relay calls, such as a trace collector or a token endpoint.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::thread;

use openssl::ssl::{SslAcceptor, SslFiletype, SslMethod};

use super::certs::Certificate;

/// An HTTP request that the test's web server has received.
pub struct HttpRequest {
    /// The method and the path, such as `POST /path`.
    pub line: String,
    pub headers: String,
    pub body: Vec<u8>,
}

/// Starts a server that responds to each request with the result of `answer`, and returns its address. The server runs
/// until the test process exits.
pub fn serve(answer: impl Fn(&HttpRequest) -> String + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = format!("http://{}", listener.local_addr().expect("an address"));
    thread::spawn(move || {
        for connection in listener.incoming() {
            respond(connection.expect("a connection"), &answer);
        }
    });
    address
}

/// Like [`serve`], over HTTPS. The certificate must name `localhost`.
pub fn serve_tls(certificate: &Certificate, answer: impl Fn(&HttpRequest) -> String + Send + 'static) -> String {
    let mut tls = SslAcceptor::mozilla_intermediate(SslMethod::tls()).expect("a TLS server");
    tls.set_certificate_chain_file(&certificate.chain_path).expect("a certificate");
    tls.set_private_key_file(&certificate.key_path, SslFiletype::PEM).expect("a key");
    let (tls, listener) = (tls.build(), TcpListener::bind("127.0.0.1:0").expect("a port"));
    let address = format!("https://localhost:{}", listener.local_addr().expect("an address").port());
    thread::spawn(move || {
        // A client that distrusts the certificate aborts the handshake.
        for stream in listener.incoming().filter_map(|connection| tls.accept(connection.ok()?).ok()) {
            respond(stream, &answer);
        }
    });
    address
}

fn respond(stream: impl Read + Write, answer: impl Fn(&HttpRequest) -> String) {
    let mut reader = BufReader::new(stream);
    let mut lines = Vec::new();
    while lines.last().is_none_or(|line: &String| !line.trim().is_empty()) {
        let mut line = String::new();
        reader.read_line(&mut line).expect("a header");
        lines.push(line);
    }
    let length = lines.iter().filter_map(|line| line.split_once(':')).find_map(|(name, value)| {
        name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse().expect("a length"))
    });
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).expect("the body");
    let line = lines.remove(0).trim().trim_end_matches(" HTTP/1.1").to_owned();
    let answer = answer(&HttpRequest { line, headers: lines.concat(), body });
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close\r\n";
    let response = format!("{head}content-length: {}\r\n\r\n{answer}", answer.len());
    reader.get_mut().write_all(response.as_bytes()).expect("an answer sent");
}
