//! `walpost version` prints the version and the commit.

use std::io::{self, Write};

/// The arguments of `walpost version`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct VersionArgs {
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// The commit that `build.rs` found. It is `None` if the source was not in a Git repository and `SOURCE_COMMIT` was not
/// set.
const COMMIT: Option<&str> = option_env!("BUILT_FROM_COMMIT");

/// Prints the version and the commit. Later versions may add fields to the JSON object.
pub(crate) fn run(args: &VersionArgs, out: &mut dyn Write) -> io::Result<()> {
    let name = env!("CARGO_PKG_NAME");
    let version = env!("CARGO_PKG_VERSION");
    if args.json {
        let platform = format!("{}-{}", std::env::consts::ARCH, std::env::consts::OS);
        let document = serde_json::json!({ "name": name, "version": version, "platform": platform, "commit": COMMIT });
        return writeln!(out, "{document}");
    }
    match COMMIT {
        Some(commit) => writeln!(out, "{name} {version} ({commit})"),
        None => writeln!(out, "{name} {version}"),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn printed(json: bool) -> String {
        let mut out = Vec::new();
        run(&VersionArgs { json }, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn both_output_formats_contain_the_package_version() {
        assert_eq!(printed(false).split_whitespace().nth(1), Some(env!("CARGO_PKG_VERSION")));
        let value: serde_json::Value = serde_json::from_str(&printed(true)).unwrap();
        assert_eq!(value["version"], env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn a_build_from_a_repository_reports_its_commit() {
        let sources = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
        let head = Command::new("git").args(["rev-parse", "HEAD"]).current_dir(sources).output();
        let is_repository = sources.join(".git").exists() && head.is_ok_and(|head| head.status.success());
        let value: serde_json::Value = serde_json::from_str(&printed(true)).unwrap();
        let Some(commit) = value["commit"].as_str() else { return assert!(!is_repository, "{value}") };
        let hash = commit.trim_end_matches("-modified");
        assert!(hash.len() == 12 && hash.chars().all(|digit| digit.is_ascii_hexdigit()), "{commit}");
        assert!(printed(false).ends_with(&format!(" ({commit})\n")));
    }
}
