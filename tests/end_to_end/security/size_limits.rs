//! A wrong path or an endless command is refused with the limit that it exceeds.

use kit::*;

#[test]
fn a_file_or_an_output_beyond_its_size_limit_is_refused() {
    let huge = new_dir("huge").join("dump.sql");
    std::fs::File::create(&huge).and_then(|file| file.set_len(200 << 20)).expect("a sparse file");
    let command = |arguments| {
        walpost(arguments)
            .env("WALPOST_DATABASE_URL", "postgres://u@127.0.0.1:1/d")
            .env("WALPOST_BROKERS", "127.0.0.1:1")
    };
    for (variable, limit) in [
        ("WALPOST_CONFIG", "1.0 MiB"),
        ("WALPOST_POSTGRES_PASSWORD_FILE", "64.0 KiB"),
        ("WALPOST_KAFKA_SASL_PASSWORD_FILE", "64.0 KiB"),
        ("WALPOST_KAFKA_SSL_CA_LOCATION", "16.0 MiB"),
    ] {
        for path in [&huge, std::path::Path::new("/dev/zero")] {
            let output = command("config check").env_path(variable, path).output(seconds(30));
            assert!(output.code == 78 && format!("{output:?}").contains(limit), "{variable}: {output:?}");
        }
    }
    for (variable, value, limit) in [
        ("WALPOST_POSTGRES_TOKEN_FILE", huge.to_str().expect("a plain path"), "64.0 KiB"),
        ("WALPOST_POSTGRES_TOKEN_COMMAND", "yes", "64.0 KiB"),
        ("PGSSLROOTCERT", huge.to_str().expect("a plain path"), "16.0 MiB"),
    ] {
        let output = command("setup").env(variable, value).output(seconds(30));
        assert!(output.code != 0 && output.stderr.contains(limit), "{variable}: {output:?}");
    }
}
