//! The admin server: probes, metrics, the status and a page for people. It answers GET and HEAD and changes nothing.
//!
//! It must never cost the relay anything: connections are bounded in number and in time and serve one request each, so
//! that a client that hangs holds neither a file descriptor nor a place for long.
//!
//! ```text
//!  connection   what is accepted, for how long       tls     certificate and key, as their files are now
//!  guard        whom a request has to name, and the token
//! ```

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State as Shared};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};

use super::recent::SAMPLE_EVERY;
use super::{ProcessStatus, json_text, page, runbook};
use crate::config::Http;
use connection::BoundedListener;
use guard::AccessGuard;
use tls::{Tls, TlsFileError};

mod connection;
mod guard;
mod tls;

/// How long a connection may last, from accepting it to its last byte.
const CONNECTION_WITHIN: Duration = Duration::from_secs(5);

/// How long [`Server::stop`] waits for answers under way.
const STOP_WITHIN: Duration = Duration::from_secs(2);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const HTML: &str = "text/html; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The admin server could not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("cannot serve probes, metrics and status at http://{listen} (http.listen, --http, WALPOST_HTTP): {advice}")]
    Bind { listen: SocketAddr, advice: &'static str, source: io::Error },
    #[error(transparent)]
    Tls(#[from] TlsFileError),
}

impl ServeError {
    fn bind(listen: SocketAddr, source: io::Error) -> ServeError {
        let advice = match source.kind() {
            io::ErrorKind::AddrInUse => {
                "something listens there already, perhaps another walpost; choose another port, or `off`"
            }
            io::ErrorKind::AddrNotAvailable => {
                "this machine has no such address; 127.0.0.1 serves this machine only, 0.0.0.0 all networks, `off` nobody"
            }
            io::ErrorKind::PermissionDenied => "this user may not listen there; choose a port above 1023, or `off`",
            _ => "choose another address, or `off`",
        };
        ServeError::Bind { listen, advice, source }
    }
}

/// A running admin server. Dropping it stops it.
#[must_use = "the server stops when this is dropped"]
pub struct Server {
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Server {
    /// Where it listens: the port is chosen by the system where the setting says 0.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Takes no more connections and gives answers under way two seconds.
    pub async fn stop(mut self) {
        let _ = self.stop.send(());
        if tokio::time::timeout(STOP_WITHIN, &mut self.task).await.is_err() {
            self.task.abort();
        }
    }
}

/// Binds, so that a taken port is an error of the start, then serves from a task of its own. None where `http.listen` is off.
pub async fn serve(http: &Http, process: Arc<ProcessStatus>) -> Result<Option<Server>, ServeError> {
    let Some(listen) = http.listen else { return Ok(None) };
    let tls = Tls::of(http)?;
    let listener = TcpListener::bind(listen).await.map_err(|source| ServeError::bind(listen, source))?;
    let address = listener.local_addr().map_err(|source| ServeError::bind(listen, source))?;
    let scheme = http.scheme();
    tracing::info!(%address, "probes, metrics and status are served at {scheme}://{address}/");
    if !address.ip().is_loopback() && http.token.is_none() {
        tracing::warn!(
            %address,
            "anyone who reaches {address} can read the status, the names of topics and errors: set http.token \
             (WALPOST_HTTP_TOKEN_FILE), or listen on 127.0.0.1"
        );
    }
    let guard = AccessGuard::new(http, address);
    Ok(Some(start(BoundedListener::new(listener, tls, CONNECTION_WITHIN), address, guard, process)))
}

fn start(bounded: BoundedListener, address: SocketAddr, guard: AccessGuard, process: Arc<ProcessStatus>) -> Server {
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(async move {
        let stopped = async {
            let _ = stopped.await;
        };
        let sampled = process.clone();
        let sampling = async move {
            let mut moments = interval(SAMPLE_EVERY);
            moments.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                moments.tick().await;
                sampled.sample();
            }
        };
        tokio::select! {
            // Never an error: what fails is one connection, and accepting is tried again.
            _ = axum::serve(bounded, router(process, guard)).with_graceful_shutdown(stopped) => {}
            () = sampling => {}
        }
    });
    Server { address, stop, task }
}

fn router(process: Arc<ProcessStatus>, guard: AccessGuard) -> Router {
    let read_only = "only GET and HEAD: this server changes nothing\n";
    Router::new()
        .route("/", get(root))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/status", get(status))
        .route("/runbook", get(async || document(runbook::PAGE.clone())))
        .fallback(async || {
            plain(StatusCode::NOT_FOUND, "there are /, /livez, /readyz, /metrics, /status and /runbook\n")
        })
        .method_not_allowed_fallback(move || async move { plain(StatusCode::METHOD_NOT_ALLOWED, read_only) })
        .with_state(process)
        .layer(middleware::from_fn_with_state(Arc::new(guard), admit))
}

/// Answers a request only where it may be answered. Probes need no token: the orchestrator has none.
async fn admit(Shared(guard): Shared<Arc<AccessGuard>>, request: Request, next: Next) -> Response {
    if !guard.accepts_host(request.uri(), request.headers()) {
        let text = "this server has another name than the request asks for (Host): on loopback localhost, 127.0.0.1 or [::1], and \
                    those that http.hosts lists\n";
        return plain(StatusCode::FORBIDDEN, text);
    }
    if !matches!(request.uri().path(), "/livez" | "/readyz") {
        match guard.accepts_token(request.headers()) {
            Ok(true) => {}
            Ok(false) => {
                let text = "this needs the token of http.token: as `Authorization: Bearer TOKEN`, or as the password of any user\n";
                let refused = plain(StatusCode::UNAUTHORIZED, text);
                return ([(header::WWW_AUTHENTICATE, "Basic realm=\"walpost\", charset=\"UTF-8\"")], refused)
                    .into_response();
            }
            Err(_) => {
                let text = "the token of this server cannot be read; its log says why\n";
                return plain(StatusCode::SERVICE_UNAVAILABLE, text);
            }
        }
    }
    next.run(request).await
}

async fn root(Shared(process): Shared<Arc<ProcessStatus>>) -> Response {
    document(page::render(&process.status()))
}

fn document(html: String) -> Response {
    ([(header::CONTENT_SECURITY_POLICY, page::POLICY.as_str())], answer(StatusCode::OK, HTML, html)).into_response()
}

async fn livez(Shared(process): Shared<Arc<ProcessStatus>>) -> Response {
    match process.why_not_live() {
        None => plain(StatusCode::OK, "alive\n"),
        Some(why) => plain(StatusCode::SERVICE_UNAVAILABLE, why),
    }
}

async fn readyz(Shared(process): Shared<Arc<ProcessStatus>>) -> Response {
    let status = process.now();
    let code = if status.state.is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let mut text = format!("{}: {}\n", status.state, status.reason());
    for more in status.remedy.as_deref().into_iter().chain(status.alarm()) {
        text += more;
        text.push('\n');
    }
    plain(code, text)
}

async fn metrics(Shared(process): Shared<Arc<ProcessStatus>>) -> Response {
    match process.metrics_text() {
        Ok(text) => answer(StatusCode::OK, PROMETHEUS, text),
        Err(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("the metrics cannot be written: {error}\n")),
    }
}

/// JSON. The page asks for HTML and nothing else, unlike a browser that navigates, and gets its main part.
async fn status(Shared(process): Shared<Arc<ProcessStatus>>, headers: HeaderMap) -> Response {
    let status = process.status();
    if headers.get(header::ACCEPT).is_some_and(|accepted| accepted == "text/html") {
        return answer(StatusCode::OK, HTML, page::main(&status));
    }
    match json_text(&status) {
        Ok(json) => answer(StatusCode::OK, JSON, json + "\n"),
        Err(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("the status cannot be written: {error}\n")),
    }
}

fn plain(code: StatusCode, text: impl Into<String>) -> Response {
    answer(code, TEXT, text.into())
}

fn answer(code: StatusCode, content_type: &'static str, body: String) -> Response {
    let headers: [(HeaderName, &str); 7] = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONNECTION, "close"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
        (header::REFERRER_POLICY, "no-referrer"),
        (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    ];
    (code, headers, body).into_response()
}

#[cfg(test)]
mod tests;
