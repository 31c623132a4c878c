//! The settings of a connection string: libpq's names and variables, and the spellings of other drivers and frameworks.
//! Settings that concern only such a program, like its pool or statement cache, are ignored. Security settings that
//! walpost cannot honor are rejected.

/// One known setting of a connection string.
pub(super) struct ConnectionParameter {
    /// The name that libpq uses.
    pub name: &'static str,
    pub variable: &'static str,
    /// The names that other programs use, normalized by [`bare`].
    also: &'static [&'static str],
    pub treatment: ParameterSupport,
}

impl ConnectionParameter {
    /// Returns whether its value may contain any character.
    pub(super) fn is_free_text(&self) -> bool {
        self.name == "options" || self.name.ends_with("password")
    }
}

/// How walpost treats a setting of a connection string.
#[derive(Clone, Copy)]
pub(super) enum ParameterSupport {
    Used,
    /// The setting is irrelevant to walpost, or walpost sets it itself.
    Ignored,
    Unsupported(&'static str),
}

const fn used(name: &'static str, variable: &'static str, also: &'static [&'static str]) -> ConnectionParameter {
    ConnectionParameter { name, variable, also, treatment: ParameterSupport::Used }
}
const fn unsupported(name: &'static str, variable: &'static str, why: &'static str) -> ConnectionParameter {
    ConnectionParameter { name, variable, also: &[], treatment: ParameterSupport::Unsupported(why) }
}
/// Defines a well-known setting that has no effect.
const fn ignored(name: &'static str, also: &'static [&'static str]) -> ConnectionParameter {
    ConnectionParameter { name, variable: "", also, treatment: ParameterSupport::Ignored }
}

const SERVICE: &str = "copy the service's settings into the connection string";
const OAUTH: &str = "walpost does not support OAuth: use a password or a client certificate";
const SCRAM_KEY: &str = "use the password instead";
const VERIFY: &str = "use sslmode=verify-full, with sslrootcert=FILE or sslrootcert=system";
const PEM: &str = "use sslcert=FILE and sslkey=FILE, both in PEM format";

pub(super) const KEYS: &[ConnectionParameter] = &[
    used("host", "PGHOST", &["server", "hostname", "datasource", "addr", "socketdir", "unixsocket"]),
    used("hostaddr", "PGHOSTADDR", &[]),
    used("port", "PGPORT", &[]),
    used("dbname", "PGDATABASE", &["database", "databasename", "name", "db", "initialcatalog"]),
    used("user", "PGUSER", &["username", "userid", "uid"]),
    used("password", "PGPASSWORD", &["pwd", "pass", "passwd"]),
    used("passfile", "PGPASSFILE", &[]),
    used("options", "PGOPTIONS", &[]),
    used("search_path", "", &["schema", "currentschema", "schemasearchpath"]),
    used("connect_timeout", "PGCONNECT_TIMEOUT", &["timeout", "connectiontimeout", "logintimeout"]),
    used("target_session_attrs", "PGTARGETSESSIONATTRS", &["targetsessionattributes", "targetservertype"]),
    used("load_balance_hosts", "PGLOADBALANCEHOSTS", &[]),
    used("channel_binding", "PGCHANNELBINDING", &[]),
    used("keepalives", "", &["tcpkeepalive"]),
    used("keepalives_idle", "", &[]),
    used("keepalives_interval", "", &[]),
    used("keepalives_count", "", &[]),
    used("tcp_user_timeout", "", &[]),
    used("sslmode", "PGSSLMODE", &[]),
    // These names come from JDBC, Node, asyncpg, Ecto, Django and old versions of libpq.
    used("ssl", "", &["usessl", "sslrequire", "requiressl", "encrypt"]),
    used("sslnegotiation", "PGSSLNEGOTIATION", &[]),
    used("sslrootcert", "PGSSLROOTCERT", &["rootcertificate", "sslrootcertificate", "sslca"]),
    used("sslcert", "PGSSLCERT", &["sslcertificate"]),
    used("sslkey", "PGSSLKEY", &[]),
    used("sslpassword", "", &[]),
    used("sslcertmode", "PGSSLCERTMODE", &[]),
    used("sslcrl", "PGSSLCRL", &[]),
    used("sslcrldir", "PGSSLCRLDIR", &[]),
    used("sslsni", "PGSSLSNI", &[]),
    used("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", &[]),
    used("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", &[]),
    used("gssencmode", "PGGSSENCMODE", &["gssencryptionmode"]),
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
    unsupported("sslfactory", "", VERIFY),
    unsupported("sslhostnameverifier", "", VERIFY),
    unsupported("sslaccept", "", VERIFY),
    unsupported("check_certificate_revocation", "", "use sslcrl=FILE"),
    unsupported("sslidentity", "", PEM),
    // walpost sets the session's name and settings itself, and TLS no longer has compression.
    ignored("application_name", &["fallbackapplicationname", "appname", "applicationintent"]),
    ignored("client_encoding", &["encoding", "charset", "characterencoding", "useunicode", "collation"]),
    ignored("timezone", &["tz", "datestyle", "intervalstyle", "extrafloatdigits", "byteaoutput", "usetimezone"]),
    ignored("statement_timeout", &["locktimeout", "idleintransactionsessiontimeout", "transactiontimeout"]),
    ignored("command_timeout", &["internalcommandtimeout", "cancellationtimeout", "cancelsignaltimeout"]),
    ignored("socket_timeout", &["querytimeout", "sslresponsetimeout", "connectiontimeoutmillis"]),
    ignored("replication", &["readonly", "autocommit", "autosave", "isolationlevel", "advisorylocks"]),
    ignored("sslcompression", &["uselibpqcompat", "trustservercertificate"]),
    ignored("gssdelegation", &["gsslib", "krbsrvname", "krbspn", "kerberosservicename", "kerberosservername"]),
    ignored("include_realm", &["integratedsecurity", "jaasapplicationname", "jaaslogin", "usespnego"]),
    ignored("min_protocol_version", &["maxprotocolversion", "protocol", "protocolversion"]),
    // These describe the driver or the server for other programs.
    ignored("server_version", &["assumeminserverversion", "servercompatibilitymode", "driver", "adapter", "engine"]),
    ignored("dbinstanceidentifier", &["dbclusteridentifier", "masterarn", "supa", "provider", "dialect", "type"]),
    // These configure pools, caches and logs.
    ignored("pgbouncer", &["connmaxage", "connhealthchecks", "disableserversidecursors", "atomicrequests"]),
    ignored("connection_limit", &["connectionlifetime", "connectionidlelifetime", "connectionpruninginterval"]),
    ignored("max_connections", &["minconnections", "maxoverflow", "maxlifetime", "maxidletime", "max", "min"]),
    ignored("max_conns", &["minconns", "maxsize", "minsize", "idletimeout", "idletimeoutmillis", "checkouttimeout"]),
    ignored(
        "multiplexing",
        &[
            "tcpkeepalivetime",
            "tcpkeepaliveinterval",
            "enlist",
            "noresetonclose",
            "keepalive",
            "keepaliveinitialdelaymillis",
            "reapingfrequency",
        ],
    ),
    ignored("binary_parameters", &["binarytransfer", "stringtype", "preferquerymode", "defaultqueryexecmode"]),
    ignored("default_row_fetch_size", &["adaptivefetch", "rewritebatchedinserts", "maxresultbuffer", "fetchsize"]),
    ignored("tcp_nodelay", &["hostrecheckseconds", "allowencodingchanges", "autoreconnect", "reconnect"]),
    ignored("log_level", &["loggerlevel", "logunclosedconnections", "logparameters", "logservererrordetail", "echo"]),
    ignored("include_error_detail", &["persistsecurityinfo", "loadtablecomposites", "arraynullabilitymode"]),
    ignored("max_auto_prepare", &["autoprepareminusages", "statementlimit", "statementnamefunc", "relationmode"]),
    ignored("receive_buffer_size", &["sendbuffersize", "readbuffersize", "writebuffersize", "minreadbuffersize"]),
    ignored("socket_receive_buffer_size", &["socketsendbuffersize", "maxsendbuffersize", "asyncfallback"]),
];

/// Substrings of the names that frameworks use for their connection pools and prepared statements.
const OF_POOLS: &[&str] = &["pool", "cache", "prepare", "lifetime", "idle", "timeout"];
const POOL: ConnectionParameter = ignored("pool", &[]);

/// Normalizes a name, so that `SSL Mode`, `ssl_mode` and `sslMode` are equal.
pub(super) fn bare(name: &str) -> String {
    name.chars().filter(|c| !matches!(c, ' ' | '_' | '-' | '.')).map(|c| c.to_ascii_lowercase()).collect()
}

/// Looks up a setting by any program's spelling, or by a variable name such as `PGHOST`, `POSTGRES_HOST` or `DB_HOST`.
pub(super) fn known(name: &str) -> Option<&'static ConnectionParameter> {
    let bare_name = bare(name);
    let find = |wanted: &str| KEYS.iter().find(|key| bare(key.name) == wanted || key.also.contains(&wanted));
    let prefixed =
        || ["postgresql", "postgres", "pg", "db"].iter().find_map(|prefix| find(bare_name.strip_prefix(prefix)?));
    find(&bare_name).or_else(prefixed)
}

/// Like [`known`], but also accepts any name that looks like a pool setting.
pub(super) fn find(name: &str) -> Option<&'static ConnectionParameter> {
    let of_pool = || OF_POOLS.iter().any(|part| bare(name).contains(part)) && nearest(name).is_none();
    known(name).or_else(|| of_pool().then_some(&POOL))
}

/// Returns the libpq setting that was probably meant.
pub(super) fn nearest(name: &str) -> Option<&'static str> {
    let libpq = KEYS.iter().filter(|key| !matches!(key.treatment, ParameterSupport::Ignored));
    libpq
        .map(|key| (strsim::damerau_levenshtein(&bare(name), &bare(key.name)), key.name))
        .min()
        .filter(|(distance, near)| *distance <= 1.max(near.len() / 4))
        .map(|(_, near)| near)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_stands_for_one_setting() {
        let mut seen = std::collections::BTreeMap::new();
        for key in KEYS {
            for name in std::iter::once(bare(key.name)).chain(key.also.iter().map(|name| (*name).to_owned())) {
                assert_eq!(name, bare(&name), "not in the form that is compared");
                assert_eq!(seen.insert(name.clone(), key.name), None, "{name}");
            }
        }
    }
}
