//! docker-compose.yml is not run by a test, so as much of it as possible is checked without Docker: its form, its
//! references, and the settings that it gives walpost, which the binary itself accepts.

use std::process::Command;

use yaml_rust2::{Yaml, YamlLoader};

use crate::{File, root};

fn compose() -> Yaml {
    let documents = YamlLoader::load_from_str(&File::read("docker-compose.yml").text);
    documents.unwrap_or_else(|error| panic!("docker-compose.yml: {error}")).remove(0)
}

/// The keys of a map or the items of a list, since Compose accepts either in most places.
fn names(yaml: &Yaml) -> Vec<&str> {
    match yaml {
        Yaml::Hash(entries) => entries.keys().filter_map(Yaml::as_str).collect(),
        Yaml::Array(items) => items.iter().filter_map(Yaml::as_str).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn the_services_are_complete_and_their_references_resolve() {
    let compose = compose();
    let services = &compose["services"];
    for wanted in ["postgres", "kafka", "walpost"] {
        assert!(names(services).contains(&wanted), "no service {wanted}");
    }
    for name in names(services) {
        let service = &services[name];
        let image = service["image"].as_str();
        assert!(image.is_some() || !service["build"].is_badvalue(), "{name} has neither an image nor a build");
        if let Some((_, tag)) = image.map(|image| image.rsplit_once(':').expect("an image with a version")) {
            assert_ne!(tag, "latest", "{name}");
        }
        for needed in names(&service["depends_on"]) {
            assert!(names(services).contains(&needed), "{name} depends on {needed}, which is not a service");
            if service["depends_on"][needed]["condition"].as_str() == Some("service_healthy") {
                assert!(!services[needed]["healthcheck"]["test"].is_badvalue(), "{needed} has no health check");
            }
        }
        for (from, _) in names(&service["volumes"]).iter().filter_map(|volume| volume.split_once(':')) {
            let is_volume = names(&compose["volumes"]).contains(&from);
            assert!(is_volume || root().join(from).exists(), "{name}: {from} is neither a volume nor a file");
        }
    }
    let command = names(&services["postgres"]["command"]);
    assert!(command.contains(&"wal_level=logical"), "Postgres would not decode: {command:?}");
}

#[test]
fn walpost_accepts_its_settings() {
    let compose = compose();
    let environment = compose["services"]["walpost"]["environment"].as_hash().expect("an environment");
    let variables =
        environment.iter().map(|(name, value)| (name.as_str().expect("a name"), value.as_str().expect("a string")));
    let output = Command::new(env!("CARGO_BIN_EXE_walpost"))
        .args(["config", "check"])
        .env_clear()
        .envs(variables.clone())
        .output()
        .expect("the built binary");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let services = names(&compose["services"]);
    for (name, value) in variables.filter(|(name, _)| name.ends_with("_URL") || name.ends_with("_BROKERS")) {
        let named = services.iter().any(|service| value.contains(&format!("{service}:")));
        assert!(named, "{name} names none of the services: {value}");
    }
}

#[test]
fn walpost_has_no_more_privileges_than_it_needs() {
    let compose = compose();
    let walpost = &compose["services"]["walpost"];
    assert_eq!(walpost["read_only"].as_bool(), Some(true));
    assert_eq!(names(&walpost["cap_drop"]), ["ALL"]);
    assert_eq!(names(&walpost["security_opt"]), ["no-new-privileges:true"]);
}

#[test]
fn the_image_is_built_from_what_is_there() {
    let (dockerfile, sent) = (File::read("Dockerfile").text, File::read(".dockerignore").text);
    let mut stages = Vec::new();
    for line in dockerfile.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            ["FROM", image, "AS", stage] => {
                assert!(image.contains(':') && !image.ends_with(":latest"), "{line}");
                stages.push((*stage).to_owned());
            }
            ["FROM", "scratch"] => {}
            ["FROM", image] => assert!(image.contains(':') && !image.ends_with(":latest"), "{line}"),
            ["COPY", source, ..] if source.starts_with("--from=") => {
                assert!(stages.contains(&source["--from=".len()..].to_owned()), "{line}");
            }
            ["COPY", sources @ .., _] => {
                for source in sources {
                    assert!(root().join(source).exists(), "{line}: {source} is not there");
                    assert!(
                        sent.lines().any(|sent| sent == format!("!{source}")),
                        "{line}: .dockerignore keeps it back"
                    );
                }
            }
            _ => {}
        }
    }
    assert!(dockerfile.contains("\nUSER "), "the image runs as root");
    assert!(
        dockerfile.contains("ENTRYPOINT [\"") && dockerfile.contains("walpost\"]"),
        "the image does not run walpost"
    );
    let rust = dockerfile.split("FROM rust:").nth(1).expect("a Rust image");
    let version: Vec<u32> = rust.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    let least: Vec<u32> = env!("CARGO_PKG_RUST_VERSION").split('.').map_while(|part| part.parse().ok()).collect();
    assert!(version >= least, "Rust {version:?} in the image, {least:?} is needed");
}
