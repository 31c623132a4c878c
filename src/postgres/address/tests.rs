use super::*;
use crate::postgres::tls::SslMode;

fn parse(text: &str, variables: &[(&str, &str)]) -> Result<ConnectionConfig, ConnectionStringError> {
    let environment = |name: &str| {
        variables
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| (*value).to_owned())
            .or((name == "PGUSER").then(|| "me".to_owned()))
    };
    ConnectionConfig::parse(text, &environment)
}

/// Formats the servers, database, user and password for comparison.
fn summary(address: &ConnectionConfig) -> String {
    let password = address.password.as_ref().map_or("-", Secret::expose);
    format!("{} {password}", address.describe())
}

#[test]
fn addresses_are_read_as_libpq_reads_them() {
    let table = [
        ("", "localhost:5432/me as me -"),
        ("postgres://", "localhost:5432/me as me -"),
        ("postgresql://host", "host:5432/me as me -"),
        ("postgres://u:p@h:6000/d", "h:6000/d as u p"),
        ("  postgres://u@h/d\n", "h:5432/d as u -"),
        ("postgres://u:@h/d", "h:5432/d as u -"),
        ("postgres://u:p%40%2F%3A%25@h/d%20b", "h:5432/d b as u p@/:%"),
        ("postgres://u:a:b?c#d@h/d", "h:5432/d as u a:b?c#d"),
        ("postgres://[::1]:7/d", "[::1]:7/d as me -"),
        ("postgres://[fe80::1]/d", "[fe80::1]:5432/d as me -"),
        ("postgres://a:1,b,[::1]:3/d", "a:1,b:5432,[::1]:3/d as me -"),
        ("postgres://a,b:2/d", "a:5432,b:2/d as me -"),
        ("postgres://%2Frun%2Fpg/d", "/run/pg:5432/d as me -"),
        ("postgres:///d?host=/run/pg&port=6", "/run/pg:6/d as me -"),
        ("postgres://u@/d?host=h&password=p%26q", "h:5432/d as u p&q"),
        ("postgres://h?dbname=d&user=u", "h:5432/d as u -"),
        ("postgres://h/d?user=u&password=p@q", "h:5432/d as u p@q"),
        ("postgres://u:p ;&=%0A@h/d", "h:5432/d as u p ;&=\n"),
        ("host=::1 user=u password=\"p\"", "[::1]:5432/u as u \"p\""),
        ("host=h user=u password='a;user=b'", "h:5432/u as u a;user=b"),
        ("postgres://h/d?sslmode=disable&", "h:5432/d as me -"),
        ("postgres://ü%C3%BC:pä@h/d", "h:5432/d as üü pä"),
        ("host=h dbname=d user=u password=p", "h:5432/d as u p"),
        ("host = h  dbname= d user ='u'", "h:5432/d as u -"),
        (r"host=h user='o\'b \\x' dbname=d password=a\ b\'", r"h:5432/d as o'b \x a b'"),
        ("host=h user=u password=a;b&c=d", "h:5432/u as u a;b&c=d"),
        ("host=h user=u password=abc;", "h:5432/u as u abc;"),
        ("host=a,b port=1,2", "a:1,b:2/me as me -"),
        ("host=a,b port=7", "a:7,b:7/me as me -"),
        ("hostaddr=10.0.0.1", "10.0.0.1:5432/me as me -"),
        ("host=h password='' dbname=''", "h:5432/me as me -"),
        ("host=h gssencmode=prefer application_name=x replication=database", "h:5432/me as me -"),
    ];
    for (text, expected) in table {
        let seen = parse(text, &[]).map_or_else(|error| error.to_string(), |address| summary(&address));
        assert_eq!(seen, expected, "{text}");
    }
}

#[test]
fn the_url_of_an_application_may_name_its_driver_its_schema_and_its_pool() {
    for url in [
        "postgresql+psycopg://u@h/d?schema=shop",
        "ecto://u@h/d?pool_size=10&schema=shop",
        "pgsql://u@h/d?charset=utf8&schema=shop",
        "postgres://u@h/d?schema=shop&pgbouncer=true&connection_limit=5&pool_timeout=10&socket_timeout=3",
        "postgres://u@h/d?search_path=shop&pool_max_conns=10&statement_cache_size=0",
        "postgresql://u@h/d?serverVersion=16&charset=utf8&pool=5&conn_max_age=600&schema=shop",
    ] {
        let address = parse(url, &[]).unwrap();
        assert_eq!(summary(&address), "h:5432/d as u -");
        assert_eq!(address.options.as_deref(), Some("-c search_path=shop"));
    }
}

/// The error for an ambiguous or invalid string names the cause and the remedy.
#[test]
fn what_is_not_clear_is_refused_with_its_cause() {
    let table = [
        ("h", "neither a postgres:// URL"),
        ("s3cret", "neither a postgres:// URL"),
        ("postgres:/u:p@h/d", "neither a postgres:// URL"),
        ("postgres//u:p@h/d", "neither a postgres:// URL"),
        ("postgres:u:p@h/d", "neither a postgres:// URL"),
        ("postgres://u:p@h/d,postgres://u:p@i/d", "the name of the database"),
        ("<postgres://u:p@h/d>", "neither a postgres:// URL"),
        ("u:p@h:1/d", "neither a postgres:// URL"),
        ("pgsql:host=h;dbname=d", "neither a postgres:// URL"),
        (r#"{"host":"h","password":"p="}"#, "neither a postgres:// URL"),
        ("mysql://h/d", "does not begin with postgres://"),
        ("jdbc:postgresql://h/d", "does not begin with postgres://"),
        ("DATABASE_URL=postgres://h/d", "an unknown setting"),
        ("Host=h;Database=d;SSL Mode=Require", "separate the settings with spaces"),
        ("user=u,password=p", "separate the settings with spaces"),
        ("host=h database=d", "did you mean dbname?"),
        ("postgres://u:p@ss@h/d", "as %40"),
        ("postgres://u:p/ss@h/d", "as %40"),
        ("postgres://u:12/ss@h/d", "%40"),
        ("postgres://u:p\n@h/d", "a line break"),
        ("postgres://h/d?ssl=true", "write sslmode=verify-full"),
        ("postgres://h/d?sslmode=true", "sslmode in"),
        ("postgres://h/d?SSLMode=require", "did you mean sslmode?"),
        ("postgres://h/d?currentSchema=shop", "did you mean schema?"),
        ("postgres://h/d?schema=shop;sslmode=require", "more than one"),
        ("postgres://h/d?connect_timeout=10s", "an integer"),
        ("postgres://h/d?my_pool_timeout=5", "an unknown setting"),
        ("postgres://u:${PASSWORD}@h/d", "an unexpanded variable"),
        ("postgres://{{ user }}@h/d", "an unexpanded variable"),
        ("postgres://u:p@h\u{200b}/d", "the character U+200B as character 17 of 19"),
        ("host\u{2013}h", "a typographic dash as character 5 of 6"),
        ("-h h -U u d", "host=... user=... dbname=..."),
        ("host=h user='o''", "without `=`"),
        ("host=h user='o", "unclosed quote"),
        ("host=h password=two words", "single quotes"),
        ("host=h =x", "without `=`"),
        ("host=h dbname=app;x", "a `;`"),
        ("host=a,b port=1,2,3", "port lists 3 values for 2 hosts"),
        ("host=h hostaddr=10.0.0.1,10.0.0.2", "hostaddr lists 2 values"),
        ("host=h port=0", "port in the Postgres connection string must be a number from 1 to 65535"),
        ("host=h:6000", "give the port separately"),
        ("host=h sslmode=verify", "sslmode in"),
        ("host=h hostaddr=h", "hostaddr in"),
        ("host=h connect_timeout=x", "connect_timeout in"),
        ("postgres://u:p%4@h", "two hexadecimal digits"),
        ("postgres://u:p%ff@h", "not UTF-8"),
        ("postgres://u%00@h", "zero byte"),
        ("postgres://u:p@[::1/d", "a `[` without a `]`, where user:password@host:port belongs"),
        ("postgres://u:p@::1:5432/d", "write [address]:port"),
        ("postgres://u:p@h:x/d", "a port that is not a number"),
        ("postgres://u:p@h/d # note", "the name of the database in the Postgres URL has a space as character 2 of 8"),
        ("postgres://u:p@h/d;foo=bar", "has `;` as character 2 of 9"),
        ("postgres://u%3Ap@h/d", "not as %3A"),
        ("postgres://h/d?sslmode", "without `=`"),
        ("postgres://h/d?conect_timeout=5", "did you mean connect_timeout?"),
        ("postgres://h/d?sslmod=require", "\"sslmod\" (did you mean sslmode?)"),
        ("postgres://h/d?frobnicate=5", "a name (10 characters, not shown), after dbname"),
        ("host=h service=x", "service's settings into the connection string"),
        ("host=h require_auth=scram-sha-256", "channel_binding=require"),
        ("host=h gssencmode=require", "use sslmode"),
        ("host=h sslrootcert=system sslmode=require", "requires sslmode=verify-full"),
        ("host=h sslnegotiation=direct", "needs sslmode=require"),
    ];
    for (text, expected) in table {
        let seen = match parse(text, &[]) {
            Ok(address) => format!("taken as {}", summary(&address)),
            Err(error) => format!("{error}: {}", error.remedy()),
        };
        assert!(seen.contains(expected), "{text}: {seen}");
    }
}

#[test]
fn variables_fill_what_the_address_leaves_out() {
    let variables = [
        ("PGHOST", "envhost"),
        ("PGPORT", "6000"),
        ("PGUSER", "envuser"),
        ("PGPASSWORD", "envpass"),
        ("PGDATABASE", "envdb"),
        ("PGSSLMODE", "require"),
        ("PGCONNECT_TIMEOUT", "3"),
        ("PGTARGETSESSIONATTRS", "read-write"),
        ("PGCHANNELBINDING", "disable"),
        ("PGOPTIONS", "-c work_mem=1MB"),
        ("PGPASSFILE", "/x/pass"),
        ("PGSSLCERT", ""),
        ("HOME", "/home/me"),
    ];
    let address = parse("", &variables).unwrap();
    assert_eq!(summary(&address), "envhost:6000/envdb as envuser envpass");
    assert_eq!(address.tls.mode, SslMode::Require);
    assert_eq!(address.connect_timeout, Some(Duration::from_secs(3)));
    assert_eq!(address.session_attrs, SessionAttrs::ReadWrite);
    assert_eq!(address.channel_binding, ChannelBinding::Disable);
    assert_eq!(address.options.as_deref(), Some("-c work_mem=1MB"));
    assert_eq!(address.passfile, Some("/x/pass".into()));
    assert_eq!(address.home, Some("/home/me".into()));
    assert_eq!(address.tls.certificate, None);

    let address = parse("postgres://u:p@h:1/d?sslmode=disable&connect_timeout=0", &variables).unwrap();
    assert_eq!(summary(&address), "h:1/d as u p");
    assert_eq!((address.tls.mode, address.connect_timeout), (SslMode::Disable, None));
}

#[test]
fn a_variable_that_protects_other_programs_is_not_passed_over() {
    assert!(parse("host=h", &[("PGSERVICE", "x")]).is_ok(), "the address has all that a service could say");
    for (text, variable, value) in [
        ("", "PGSERVICE", "x"),
        ("host=h", "PGREQUIREAUTH", "scram-sha-256"),
        ("host=h", "PGREQUIREPEER", "postgres"),
        ("host=h", "PGSSLMODE", "strict"),
    ] {
        let error = parse(text, &[(variable, value)]).unwrap_err();
        assert!(error.to_string().contains(variable), "{error}");
    }
    assert_eq!(parse("host=h", &[("PGREQUIRESSL", "1")]).unwrap().tls.mode, SslMode::Require);
}

#[test]
fn defaults_notice_a_dead_peer() {
    let address = parse("host=h", &[]).unwrap();
    assert_eq!(address.connect_timeout, Some(Duration::from_secs(10)));
    assert_eq!(address.keepalive, Keepalive::default());
    let address = parse("host=h keepalives=0 keepalives_idle=5 tcp_user_timeout=1500", &[]).unwrap();
    assert!(!address.keepalive.enabled);
    assert_eq!(address.keepalive.idle, Duration::from_secs(5));
    assert_eq!(address.keepalive.user_timeout, Some(Duration::from_millis(1500)), "libpq counts milliseconds");
}

#[test]
fn system_certificates_mean_verify_full() {
    let address = parse("host=h sslrootcert=system", &[]).unwrap();
    assert_eq!(address.tls.mode, SslMode::VerifyFull);
}

#[test]
fn no_secret_is_ever_shown() {
    let texts = [
        "postgres://u:hunter2@h/d?sslpassword=hunter2",
        "postgres://u:x@hunter2@h/d",
        "postgres://u:hunter2/x@h/d",
        "postgres://u:hunter2%4@h/d",
        "postgres://u:hunter2 x@h:x/d",
        "postgres://h/d;user=u;password=hunter2;x=y",
        "?user=u;password=hunter2",
        "port=5432;host=h/x;password=hunter2",
        "host=h;user=u;password=hunter2;hunter2=x",
        "host=h|pass:hunter2",
        "u%3Ahunter2@h",
        "host=h password=x hunter2",
        "host=h password='hunter2",
        "host=h password=x hunter2=",
        "hunter2",
    ];
    for text in texts {
        let shown = match parse(text, &[("PGPASSWORD", "hunter2")]) {
            Ok(address) => format!("{address:?} {}", address.describe()),
            Err(error) => format!("{error:?} {error} {}", error.remedy()),
        };
        assert!(!shown.contains("hunter2"), "{text}: {shown}");
    }
}
