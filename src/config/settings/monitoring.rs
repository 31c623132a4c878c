//! Defines the settings of the sections `[http]`, `[traces]` and `[log]`.

use super::{Kind, Setting};
use crate::config::{LogFormat, values};

pub(super) const HTTP_LISTEN: Setting = Setting::new(
    "http.listen",
    Kind::Text(|c, text| {
        c.http.listen = values::listen(text)?;
        Ok(c.http.listen.map_or_else(|| "off".to_owned(), |address| address.to_string()))
    }),
    "The address of the admin server, or `off` to disable it. It serves the health probes, the metrics and the status. \
     An address without a host, such as `:9464`, stands for all IPv4 interfaces",
)
.flag("http")
.variable_is("WALPOST_HTTP")
.default("127.0.0.1:9464");

pub(super) const HTTP_HOSTS: Setting = Setting::new(
    "http.hosts",
    Kind::List(|c, names| c.http.hosts = names),
    "The host names that the admin server accepts in the Host header. A server that listens on loopback accepts the \
     listed names, localhost and loopback addresses. A server that listens on any other address accepts every host if \
     the list is empty, and otherwise only the listed names and all IP addresses",
)
.unset("the list is empty", "[\"walpost.example\"]")
.empty("the list is empty");

pub(super) const HTTP_TOKEN: Setting = Setting::new(
    "http.token",
    Kind::Secret(|c, secret| c.http.token = Some(secret)),
    "The token that the admin server requires for every route except /livez and /readyz. Clients send it as a \
     bearer token, or as the password in a browser",
)
.unset("the server requires no authentication", "\"...\"");

pub(super) const HTTP_TLS_CERTIFICATE: Setting = Setting::new(
    "http.tls_certificate",
    Kind::Path(|c, path| c.http.tls_certificate = Some(path)),
    "A PEM file that contains the admin server's certificate and its chain. walpost reloads the file when it \
     changes",
)
.unset("the admin server uses plain HTTP", "\"/etc/walpost/tls.crt\"");

pub(super) const HTTP_TLS_KEY: Setting = Setting::new(
    "http.tls_key",
    Kind::Path(|c, path| c.http.tls_key = Some(path)),
    "A PEM file that contains the unencrypted private key of the admin server's certificate",
)
.unset("walpost reads the key from the certificate's file", "\"/etc/walpost/tls.key\"");

pub(super) const TRACES_ENDPOINT: Setting = Setting::new(
    "traces.endpoint",
    text!(web_address, traces.endpoint),
    "The URL of an OpenTelemetry collector that accepts OTLP over HTTP. For each streamed row that has a sampled \
     traceparent header, walpost exports a span that begins at the commit and ends at Kafka's acknowledgement. The \
     variables OTEL_EXPORTER_OTLP_HEADERS and OTEL_SERVICE_NAME have their standard meaning",
)
.unset("no spans are exported", "\"http://localhost:4318\"");

pub(super) const LOG_LEVEL: Setting = Setting::new(
    "log.level",
    Kind::Text(|c, text| {
        c.log.level = values::log_filter(text)?;
        Ok(c.log.level.clone())
    }),
    "The log level: `error`, `warn`, `info`, `debug`, `trace` or `off`. It can also be set for each module, as in \
     `walpost=debug,info`",
)
.flag("log-level")
.foreign(&["RUST_LOG"])
.default("info");

pub(super) const LOG_FORMAT: Setting = Setting::new(
    "log.format",
    choice!(c => c.log.format, LogFormat { "pretty" => Pretty, "json" => Json }),
    "The format of log lines: `pretty` or `json`",
)
.flag("log-format")
.unset("the format is `pretty` on a terminal, and `json` otherwise", "\"json\"");
