//! PgBouncer stands between walpost and Postgres in a common configuration: it ignores startup parameters and pools by
//! transaction.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use kit::*;

/// Finds PgBouncer, which Debian installs in a directory that is only on root's `PATH`.
fn pgbouncer() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/usr/local/sbin".into()]);
    folders.map(|folder: PathBuf| folder.join("pgbouncer")).find(|program| program.is_file())
}

#[test]
fn a_pooler_is_refused_before_anything_is_set_on_its_connections() {
    let Some(program) = pgbouncer() else {
        return skip("PgBouncer is not installed (package pgbouncer)");
    };
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let (folder, port) = (new_dir("pgbouncer"), free_port());
    let settings = format!(
        "[databases]\n* = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
         unix_socket_dir =\nauth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n\
         ignore_startup_parameters = extra_float_digits,options\n",
        postgres.port
    );
    let file = folder.join("pgbouncer.ini");
    fs::write(&file, settings).expect("a file of settings");
    let log = fs::File::create(folder.join("log")).expect("a log");
    let mut command = Command::new(program);
    // As root, PgBouncer starts only if it is told to switch to another user.
    if fs::metadata("/proc/self").is_ok_and(|ours| std::os::unix::fs::MetadataExt::uid(&ours) == 0) {
        command.args(["-u", "nobody"]);
    }
    let pooler = Process::spawn("pgbouncer", command.arg(&file).stderr(log));
    let url = format!("postgres://postgres@127.0.0.1:{port}/{}", fixture.name);
    wait_for(seconds(20), "PgBouncer", || {
        assert!(pooler.is_running(), "{}", fs::read_to_string(folder.join("log")).unwrap_or_default());
        Sql::try_connect(&url).is_ok()
    });

    let application = Sql::connect(&url);
    application.execute("set transaction_timeout = '1min'");
    let walpost = |arguments: &str| fixture.walpost(arguments).env("WALPOST_DATABASE_URL", &url).output(seconds(60));
    let (doctor, setup) = (walpost("doctor"), walpost("setup"));
    assert_eq!((doctor.code, setup.code), (1, 78), "{}{}", doctor.stdout, setup.stderr);
    for said in [doctor.stdout, setup.stderr] {
        assert!(said.contains("a pooler in front of Postgres") && said.contains("direct connection"), "{said}");
    }
    assert_eq!(application.value("show transaction_timeout"), "1min", "walpost's own setting stayed in the pool");
}
