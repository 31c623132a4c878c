//! Tests the shell completions and the manual pages with the programs that consume them.

use std::process::Command;

use super::{is_installed, output, said, walpost};

#[test]
fn bash_completes_commands_and_flags() {
    // The script is longer than an argument may be.
    let script = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&script, said(walpost().args(["completions", "bash"]))).expect("a writable file");
    let complete = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        let (last, before) = (words.len() - 1, words[words.len().saturating_sub(2)]);
        let ask = format!(
            "source \"$0\"\nCOMP_WORDS=({line})\nCOMP_CWORD={last}\n_walpost walpost '{}' '{before}'\n\
             echo \"${{COMPREPLY[*]}}\"",
            words[last]
        );
        said(Command::new("bash").args(["--norc", "-c", &ask]).arg(script.path())).trim().to_owned()
    };
    assert_eq!(complete("walpost pa"), "parked");
    assert_eq!(complete("walpost parked re"), "retry");
    assert_eq!(complete("walpost run --until"), "--until-caught-up");
    assert_eq!(complete("walpost completions f"), "fish");
}

#[test]
fn every_shell_gets_a_script() {
    for (shell, begins) in [("bash", "_walpost() {"), ("zsh", "#compdef walpost"), ("fish", "# Print an optspec")] {
        assert!(said(walpost().args(["completions", shell])).starts_with(begins), "{shell}");
    }
    assert_eq!(output(walpost().args(["completions", "dash"])).status.code(), Some(2));
}

#[test]
fn every_command_has_a_valid_manual_page() {
    let folder = tempfile::tempdir().expect("a folder");
    let pages = folder.path().join("new/man1");
    said(walpost().args(["man", "--folder"]).arg(&pages));
    for page in ["walpost.1", "walpost-run.1", "walpost-config-schema.1", "walpost-parked-retry.1"] {
        assert!(pages.join(page).is_file(), "{page} is missing");
    }
    assert!(!pages.join("walpost-help.1").exists());
    let one = said(walpost().args(["man", "parked", "retry"]));
    assert_eq!(one, std::fs::read_to_string(pages.join("walpost-parked-retry.1")).expect("a page"));
    assert_eq!(output(walpost().args(["man", "parked", "retyr"])).status.code(), Some(2));
    if is_installed("groff", "the form of the manual pages") {
        for page in std::fs::read_dir(&pages).expect("the pages").flatten() {
            let shown = output(Command::new("groff").args(["-man", "-Tutf8", "-ww"]).arg(page.path()));
            let faults = String::from_utf8_lossy(&shown.stderr);
            assert!(shown.status.success() && faults.is_empty(), "{}: {faults}", page.path().display());
        }
    }
}
