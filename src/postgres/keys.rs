//! The settings of a connection string, with libpq's names and variables. An application may share the string, so the
//! listed settings of its driver and its pool are ignored. Security settings that walpost cannot honor are rejected.

/// One known setting of a connection string.
pub(super) struct ConnectionParameter {
    /// The name that libpq uses.
    pub name: &'static str,
    pub variable: &'static str,
    pub treatment: ParameterSupport,
}

/// How walpost treats a setting of a connection string.
#[derive(Clone, Copy)]
pub(super) enum ParameterSupport {
    Used,
    Unsupported(&'static str),
}

const fn used(name: &'static str, variable: &'static str) -> ConnectionParameter {
    ConnectionParameter { name, variable, treatment: ParameterSupport::Used }
}
const fn unsupported(name: &'static str, variable: &'static str, why: &'static str) -> ConnectionParameter {
    ConnectionParameter { name, variable, treatment: ParameterSupport::Unsupported(why) }
}

const SERVICE: &str = "copy the service's settings into the connection string";
const OAUTH: &str = "walpost does not support OAuth: use a password or a client certificate";
const SCRAM_KEY: &str = "use the password instead";
const VERIFY: &str = "use sslmode=verify-full, with sslrootcert=FILE or sslrootcert=system";
const MODE: &str = "drivers differ in whether it verifies the server; write sslmode=verify-full, or sslmode=require to \
    encrypt without verifying, or sslmode=disable";
const PEM: &str = "use sslcert=FILE and sslkey=FILE, both in PEM format";

pub(super) const KEYS: &[ConnectionParameter] = &[
    used("host", "PGHOST"),
    used("hostaddr", "PGHOSTADDR"),
    used("port", "PGPORT"),
    used("dbname", "PGDATABASE"),
    used("user", "PGUSER"),
    used("password", "PGPASSWORD"),
    used("passfile", "PGPASSFILE"),
    used("options", "PGOPTIONS"),
    // These two are not libpq's, but decide which table the application means by a name without a schema.
    used("search_path", ""),
    used("schema", ""),
    used("connect_timeout", "PGCONNECT_TIMEOUT"),
    used("target_session_attrs", "PGTARGETSESSIONATTRS"),
    used("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    used("channel_binding", "PGCHANNELBINDING"),
    used("keepalives", ""),
    used("keepalives_idle", ""),
    used("keepalives_interval", ""),
    used("keepalives_count", ""),
    used("tcp_user_timeout", ""),
    used("sslmode", "PGSSLMODE"),
    used("sslnegotiation", "PGSSLNEGOTIATION"),
    used("sslrootcert", "PGSSLROOTCERT"),
    used("sslcert", "PGSSLCERT"),
    used("sslkey", "PGSSLKEY"),
    used("sslpassword", ""),
    used("sslcertmode", "PGSSLCERTMODE"),
    used("sslcrl", "PGSSLCRL"),
    used("sslcrldir", "PGSSLCRLDIR"),
    used("sslsni", "PGSSLSNI"),
    used("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    used("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    used("gssencmode", "PGGSSENCMODE"),
    unsupported("service", "PGSERVICE", SERVICE),
    unsupported("servicefile", "", SERVICE),
    unsupported("requirepeer", "PGREQUIREPEER", "walpost does not check the owner of a Unix socket"),
    unsupported("require_auth", "PGREQUIREAUTH", "use channel_binding=require or sslmode=verify-full"),
    unsupported("scram_client_key", "", SCRAM_KEY),
    unsupported("scram_server_key", "", SCRAM_KEY),
    unsupported("sslkeylogfile", "", "walpost does not write TLS keys to a file"),
    unsupported("oauth_issuer", "", OAUTH),
    unsupported("oauth_client_id", "", OAUTH),
    unsupported("oauth_client_secret", "", OAUTH),
    unsupported("oauth_scope", "", OAUTH),
    unsupported("ssl", "", MODE),
    unsupported("requiressl", "", MODE),
    unsupported("sslfactory", "", VERIFY),
    unsupported("sslhostnameverifier", "", VERIFY),
    unsupported("sslaccept", "", VERIFY),
    unsupported("check_certificate_revocation", "", "use sslcrl=FILE"),
    unsupported("sslidentity", "", PEM),
];

/// The settings that have no effect. walpost sets the session's name and settings itself, and the others configure
/// features of libpq that it lacks, or the application's driver, pool, statement cache or log.
const IGNORED: &str = "
    application_name fallback_application_name client_encoding replication sslcompression gssdelegation gsslib krbsrvname
    min_protocol_version max_protocol_version

    app_name encoding charset character_encoding use_unicode collation timezone tz use_timezone datestyle intervalstyle
    extra_float_digits bytea_output statement_timeout lock_timeout idle_in_transaction_session_timeout
    transaction_timeout read_only autocommit autosave isolation_level advisory_locks

    adapter driver engine dialect provider type supa protocol protocol_version server_version assume_min_server_version
    uselibpqcompat async_fallback binary_parameters binary_transfer stringtype prefer_query_mode default_query_exec_mode
    default_row_fetch_size fetch_size rewrite_batched_inserts relation_mode tcp_nodelay keepalive
    keepalive_initial_delay_millis auto_reconnect reconnect command_timeout query_timeout socket_timeout
    connection_timeout_millis log_level logger_level echo

    pgbouncer pool pooling pool_mode pool_size pool_timeout pool_recycle pool_pre_ping pool_max_conns pool_min_conns
    pool_min_idle_conns pool_max_conn_lifetime pool_max_conn_lifetime_jitter pool_max_conn_idle_time
    pool_health_check_period max_pool_size min_pool_size connection_limit connection_lifetime connection_idle_lifetime
    connection_pruning_interval max_connection_lifetime max_idle_connection_lifetime max_connections min_connections
    max_conns min_conns max_size min_size max min max_overflow max_lifetime max_idle_time idle_timeout idle_timeout_millis
    checkout_timeout reaping_frequency conn_max_age conn_health_checks disable_server_side_cursors atomic_requests

    prepare prepared_statements prepare_threshold prepared_statement_cache_size statement_cache_size
    statement_cache_capacity statement_cache_mode description_cache_capacity statement_limit statement_name_func
    max_auto_prepare auto_prepare_min_usages
";

/// The names that other drivers have for libpq's settings, normalized by [`bare`]. They serve only for suggestions.
const SYNONYMS: &[(&str, &str)] = &[
    ("host", "server hostname addr socketdir unixsocket"),
    ("dbname", "database databasename name db"),
    ("user", "username userid uid"),
    ("password", "pwd pass passwd"),
    ("schema", "currentschema schemasearchpath"),
    ("connect_timeout", "timeout connectiontimeout logintimeout"),
    ("target_session_attrs", "targetsessionattributes targetservertype"),
    ("keepalives", "tcpkeepalive"),
    ("sslmode", "ssl usessl sslrequire encrypt"),
    ("sslrootcert", "rootcertificate sslrootcertificate sslca"),
    ("sslcert", "sslcertificate"),
];

/// Normalizes a name, so that `pool_size` and `poolSize` are equal.
fn bare(name: &str) -> String {
    name.chars().filter(|c| !matches!(c, ' ' | '_' | '-' | '.')).map(|c| c.to_ascii_lowercase()).collect()
}

pub(super) fn find(name: &str) -> Option<&'static ConnectionParameter> {
    KEYS.iter().find(|key| key.name == name)
}

/// Returns whether a setting has no effect. Each driver has its own convention for the spelling of such a name.
pub(super) fn is_ignored(name: &str) -> bool {
    let name = bare(name);
    IGNORED.split_ascii_whitespace().any(|ignored| bare(ignored) == name)
}

/// Returns the setting that was probably meant.
pub(super) fn nearest(name: &str) -> Option<&'static str> {
    let name = bare(name);
    if let Some((key, _)) = SYNONYMS.iter().find(|(_, names)| names.split(' ').any(|synonym| synonym == name)) {
        return Some(key);
    }
    KEYS.iter()
        .map(|key| (strsim::damerau_levenshtein(&name, &bare(key.name)), key.name))
        .min()
        .filter(|(distance, near)| *distance <= 1.max(near.len() / 4))
        .map(|(_, near)| near)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_a_known_setting_is_ignored() {
        let synonyms = SYNONYMS.iter().flat_map(|(_, names)| names.split(' '));
        for name in KEYS.iter().map(|key| key.name).chain(synonyms) {
            assert!(!is_ignored(name), "{name}");
            assert!(nearest(name).and_then(find).is_some(), "{name}");
        }
    }
}
