//! The admin server, which serves the probes, the metrics, the status and the status page. It accepts only GET and HEAD
//! requests, and changes nothing.
//!
//! The server must never slow down the relay. Connections are limited in number and duration and serve one request
//! each, so a hung client cannot hold a file descriptor for long.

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
use crate::printable;
use connection::BoundedListener;
use guard::AccessGuard;
use tls::{Tls, TlsFileError};

mod connection;
mod guard;
mod tls;

/// The maximum duration of a connection.
const CONNECTION_WITHIN: Duration = Duration::from_secs(5);

/// How long [`Server::stop`] waits for responses that are in progress.
const STOP_WITHIN: Duration = Duration::from_secs(2);

const TEXT: &str = "text/plain; charset=utf-8";
const JSON: &str = "application/json";
const HTML: &str = "text/html; charset=utf-8";
const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The reasons why the admin server could not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error("cannot serve probes, metrics and status at http://{listen} (http.listen, --http, WALPOST_HTTP): {advice}")]
    Bind { listen: SocketAddr, advice: &'static str, source: io::Error },
    #[error(transparent)]
    Tls(#[from] TlsFileError),
}

impl ServeError {
    fn bind(listen: SocketAddr, source: io::Error) -> ServeError {
        let advice = match source.kind() {
            io::ErrorKind::AddrInUse => {
                "the address is already in use, perhaps by another walpost process; choose another port, or `off`"
            }
            io::ErrorKind::AddrNotAvailable => {
                "this host does not have that address; use 127.0.0.1 for local clients, 0.0.0.0 for all interfaces, or \
                 `off`"
            }
            io::ErrorKind::PermissionDenied => {
                "this user is not permitted to listen on that port; choose a port above 1023, or `off`"
            }
            _ => "choose another address, or `off`",
        };
        ServeError::Bind { listen, advice, source }
    }
}

/// A running admin server. Dropping it stops it.
#[must_use = "the server stops when this is dropped"]
pub(crate) struct Server {
    #[cfg_attr(not(test), expect(dead_code, reason = "tests bind port 0, and must learn the port"))]
    address: SocketAddr,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Server {
    /// Returns the bound address. If the setting has port 0, this contains the port that the system chose.
    #[cfg(test)]
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting connections, and waits up to two seconds for responses that are in progress.
    pub(crate) async fn stop(mut self) {
        let _ = self.stop.send(());
        if tokio::time::timeout(STOP_WITHIN, &mut self.task).await.is_err() {
            self.task.abort();
        }
    }
}

/// Binds the address and serves from a new task. An address that is in use therefore fails the startup. Returns `None`
/// if `http.listen` is off.
pub(crate) async fn serve(http: &Http, process: Arc<ProcessStatus>) -> Result<Option<Server>, ServeError> {
    let Some(listen) = http.listen else { return Ok(None) };
    let tls = Tls::of(http)?;
    let listener = TcpListener::bind(listen).await.map_err(|source| ServeError::bind(listen, source))?;
    let address = listener.local_addr().map_err(|source| ServeError::bind(listen, source))?;
    let scheme = http.scheme();
    tracing::info!(%address, "probes, metrics and status are served at {scheme}://{address}/");
    if !address.ip().is_loopback() && http.token.is_none() {
        tracing::warn!(
            %address,
            "anyone who can reach {address} can read the status, topic names and error messages: set http.token \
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
            // This never fails, because an error affects only one connection.
            _ = axum::serve(bounded, router(process, guard)).with_graceful_shutdown(stopped) => {}
            () = sampling => {}
        }
    });
    Server { address, stop, task }
}

fn router(process: Arc<ProcessStatus>, guard: AccessGuard) -> Router {
    let read_only = "this server accepts only GET and HEAD requests\n";
    Router::new()
        .route("/", get(root))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .route("/status", get(status))
        .route("/runbook", get(async || document(runbook::PAGE.clone())))
        .fallback(async || {
            plain(
                StatusCode::NOT_FOUND,
                "not found; the available paths are /, /livez, /readyz, /metrics, /status and /runbook\n",
            )
        })
        .method_not_allowed_fallback(move || async move { plain(StatusCode::METHOD_NOT_ALLOWED, read_only) })
        .with_state(process)
        .layer(middleware::from_fn_with_state(Arc::new(guard), admit))
}

/// Checks the host name and the token of a request. Probes need no token, because an orchestrator has none.
async fn admit(Shared(guard): Shared<Arc<AccessGuard>>, request: Request, next: Next) -> Response {
    if !guard.accepts_host(request.uri(), request.headers()) {
        let text = "the request's Host header is not allowed; this server accepts the names in http.hosts and, on \
                    loopback, localhost, 127.0.0.1 and [::1]\n";
        return plain(StatusCode::FORBIDDEN, text);
    }
    if !matches!(request.uri().path(), "/livez" | "/readyz") {
        match guard.accepts_token(request.headers()) {
            Ok(true) => {}
            Ok(false) => {
                let text = "this path requires http.token; send it as `Authorization: Bearer TOKEN`, or as the \
                            password with any user name\n";
                let refused = plain(StatusCode::UNAUTHORIZED, text);
                return ([(header::WWW_AUTHENTICATE, "Basic realm=\"walpost\", charset=\"UTF-8\"")], refused)
                    .into_response();
            }
            Err(_) => {
                let text = "the server cannot read its token; see its log for the reason\n";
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
    plain(code, printable::lines(&text).into_owned())
}

async fn metrics(Shared(process): Shared<Arc<ProcessStatus>>) -> Response {
    match process.metrics_text() {
        Ok(text) => answer(StatusCode::OK, PROMETHEUS, text),
        Err(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot encode the metrics: {error}\n")),
    }
}

/// Serves the status as JSON. The status page's script accepts only `text/html`, unlike a navigating browser, and
/// receives the main part of the page instead.
async fn status(Shared(process): Shared<Arc<ProcessStatus>>, headers: HeaderMap) -> Response {
    let status = process.status();
    if headers.get(header::ACCEPT).is_some_and(|accepted| accepted == "text/html") {
        return answer(StatusCode::OK, HTML, page::main(&status));
    }
    match json_text(&status) {
        Ok(json) => answer(StatusCode::OK, JSON, json + "\n"),
        Err(error) => plain(StatusCode::INTERNAL_SERVER_ERROR, format!("cannot encode the status: {error}\n")),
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
