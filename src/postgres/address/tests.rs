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
        ("jdbc:postgresql:d?user=u", "localhost:5432/d as u -"),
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

/// Each of these can only mean the database `app` on `h`, port 6000, for `relay` with the password `s3cret`.
#[test]
fn the_spellings_of_other_programs_are_understood() {
    let schemes = [
        "postgres",
        "PostgreSQL",
        "POSTGRES",
        "postgresql+psycopg2",
        "postgresql+psycopg",
        "postgresql+asyncpg",
        "postgres+pool",
        "postgis",
        "pg",
        "pgsql",
        "timescale",
        "pgx5",
        "jdbc:postgresql",
        "jdbc:PostgreSQL",
        "r2dbc:postgresql",
        "ecto",
        "postgre",
        "pdo_pgsql",
        "django.db.backends.postgresql",
    ];
    let mut texts: Vec<String> = schemes.iter().map(|scheme| format!("{scheme}://relay:s3cret@h:6000/app")).collect();
    let clean = "postgres://relay:s3cret@h:6000/app";
    let parameters = [
        "",
        "/",
        ";",
        ",",
        " ",
        "?",
        "&",
        "?&",
        "?ssl=require",
        "?ssl=false",
        "?ssl=true",
        "?SSLMode=Require",
        "?sslmode=no-verify",
        "?schema=public",
        "?currentSchema=public",
        "?search_path=public",
        "?pool_timeout=10",
        "?pool=5",
        "?encoding=unicode",
        "?charset=utf8",
        "?serverVersion=16",
        "?ApplicationName=shop",
        "?prepareThreshold=0",
        "?statement_cache_size=0",
        "?prepared_statements=false",
        "?pool_max_conns=10",
        "?max_pool_size=10",
        "?conn_max_age=600",
        "?timezone=UTC",
        "?connectTimeout=10",
        "?connect_timeout=10s",
        "?ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory",
        "?connect_timeout=10.0",
        "?tcpKeepAlive=true",
        "?uselibpqcompat=true",
        "?pgbouncer=true",
        "?connection_limit=5&socket_timeout=3",
        "?sslmode=require&amp;connect_timeout=5",
        "?sslmode=require;connect_timeout=5",
        "?sslmode=require;",
        "?sslmode=require?connect_timeout=5",
        ";sslmode=require",
        "&sslmode=require",
        "?sslmode = require",
        "?target_session_attrs=Read-Write",
        "?targetServerType=primary",
        "?reWriteBatchedInserts=true",
        "?binary_parameters=yes",
    ];
    texts.extend(parameters.iter().map(|parameters| format!("{clean}{parameters}")));
    texts.extend([
        format!("\"{clean}\""),
        format!("'{clean}'"),
        format!("DATABASE_URL={clean}"),
        format!("export DATABASE_URL='{clean}'"),
        format!("psql \"{clean}?sslmode=require\""),
        clean.replace("://", ":// "),
        clean.replace("://", ":///"),
        clean.replace("://", ":://"),
        clean.replace("s3cret", "s3cret\n"),
        clean.replace("s3cret", "s3cret%0A"),
        clean.replace("/app", "/\napp"),
        format!("\u{201c}{clean}\u{201d}"),
        format!("url: \"{clean}\""),
        format!("spring.datasource.url = jdbc:{}", clean.replace("postgres", "postgresql")),
    ]);
    let others = [
        "relay:s3cret@h:6000/app",
        "//relay:s3cret@h:6000/app",
        "jdbc:postgresql://h:6000/app?user=relay&password=s3cret",
        "jdbc:postgresql://h:6000/app?user=relay&password=s3cret&ssl=true&currentSchema=public",
        "postgres://h:6000/app;user=relay;password=s3cret",
        "postgres://h:6000/app?user=relay;password=s3cret",
        "postgres://h:6000?database=app&username=relay&password=s3cret",
        "host=h port=6000 dbname=app user=relay password=s3cret",
        "host=h,port=6000,dbname=app,user=relay,password=s3cret",
        "host=h;port=6000;dbname=app;user=relay;password=s3cret",
        "host=h; port=6000; dbname=app; user=relay; password=s3cret;",
        "host=h&port=6000&dbname=app&user=relay&password=s3cret",
        "host=h|port=6000|dbname=app|user=relay|password=s3cret",
        "host=h\nport=6000\ndbname=app\nuser=relay\npassword=s3cret",
        "port=6000;host=h;database=app;user=relay;password=s3cret",
        "host=\"h\" port=\"6000\" dbname=\"app\" user=\"relay\" password=\"s3cret\"",
        "host=h port=6000 database=app user=relay password=s3cret",
        "host=h port=6000 user=relay password=s3cret dbname=app;",
        "HOST=h PORT=6000 DBNAME=app USER=relay PASSWORD=s3cret",
        "Host=h;Port=6000;Database=app;Username=relay;Password=s3cret;SSL Mode=Require;Trust Server Certificate=true",
        "Host=h:6000;Database=app;Username=relay;Password='s3cret';Pooling=true;Maximum Pool Size=20;Timeout=15;",
        "Server=h;Port=6000;Database=app;User Id=relay;Password=s3cret;",
        "Data Source=h;Port=6000;Initial Catalog=app;UID=relay;PWD=s3cret",
        "Host=h Port=6000 Database=app User=relay Password=s3cret",
        "pgsql:host=h;port=6000;dbname=app;user=relay;password=s3cret",
        "DATABASE_URL=\"host=h port=6000 dbname=app user=relay password=s3cret\"",
        "NAME=app USER=relay PASSWORD=s3cret HOST=h PORT=6000",
        "POSTGRES_HOST=h POSTGRES_PORT=6000 POSTGRES_DB=app POSTGRES_USER=relay POSTGRES_PASSWORD=s3cret",
        "DB_HOST=h;DB_PORT=6000;DB_DATABASE=app;DB_USERNAME=relay;DB_PASSWORD=s3cret",
        "postgres://relay:s3cret @h :6000/app",
        "PGHOST=h PGPORT=6000 PGDATABASE=app PGUSER=relay PGPASSWORD=s3cret",
        r#"{"username":"relay","password":"s3cret","engine":"postgres","host":"h","port":6000,"dbname":"app"}"#,
    ];
    texts.extend(others.map(str::to_owned));
    let wrong: Vec<String> = texts
        .iter()
        .filter_map(|text| {
            let seen = match parse(text, &[]) {
                Ok(address) => summary(&address),
                Err(error) => format!("{error}: {}", error.remedy()),
            };
            (seen != "h:6000/app as relay s3cret").then(|| format!("{text:?}\n    {seen}"))
        })
        .collect();
    assert!(wrong.is_empty(), "{} of {} are misread:\n{}", wrong.len(), texts.len(), wrong.join("\n"));
}

#[test]
fn a_password_may_have_marks_that_belong_into_percent_signs_where_it_can_only_end_in_one_place() {
    let table = [
        ("postgres://u:p@ss@h/d", "p@ss"),
        ("postgres://u:p/ss@h/d", "p/ss"),
        ("postgres://u:12/ss@h/d?sslmode=require", "12/ss"),
        ("postgres://u:p ss@h/d", "p ss"),
        ("postgres://u:p;ss=&x@h/d", "p;ss=&x"),
        ("postgres://u:a@b/c@h:5432/d", "a@b/c"),
        ("postgres://u:p#?ss@h/d", "p#?ss"),
        ("Host=h;Database=d;Username=u;Password=a;b@c", "a;b@c"),
        ("Host=h;Database=d;Username=u;Password=\"a;user=b\"", "a;user=b"),
        ("host=h dbname=d user=u password='a;user=b'", "a;user=b"),
    ];
    for (text, password) in table {
        let seen = parse(text, &[]).map_or_else(|error| error.to_string(), |address| summary(&address));
        assert_eq!(seen, format!("h:5432/d as u {password}"), "{text}");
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
        ("mysql://h/d", "mysql://, which is not Postgres"),
        ("s3cret://h/d", "a scheme that does not belong to Postgres"),
        ("file:///run/secrets/url", "WALPOST_DATABASE_URL_FILE"),
        ("postgres://u:${PASSWORD}@h/d", "an unexpanded variable"),
        ("postgres://{{ user }}@h/d", "an unexpanded variable"),
        ("cG9zdGdyZXM6Ly91OnBAaC9k", "base64 --decode"),
        ("postgres://u:p@h\u{200b}/d", "the character U+200B as character 17 of 19"),
        ("host\u{2013}h", "a typographic dash as character 5 of 6"),
        ("-h h -U u d", "host=... user=... dbname=..."),
        ("host=h user='o''", "without `=`"),
        ("host=h user='o", "unclosed quote"),
        ("host=h password=two words", "single quotes"),
        ("host=h =x", "without `=`"),
        ("host=h dbname=app;x", "without `=`"),
        ("host=a,b port=1,2,3", "port lists 3 values for 2 hosts"),
        ("host=h hostaddr=10.0.0.1,10.0.0.2", "hostaddr lists 2 values"),
        ("host=h port=0", "port in the Postgres connection string must be a number from 1 to 65535"),
        ("host=h:6000 port=5432", "port in"),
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
