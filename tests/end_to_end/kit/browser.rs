//! A real browser without a window, where there is one: what it makes of a page, and whom that page asked.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::run::{Process, new_dir};
use super::wait::seconds;

/// Chromium under the names that distributions give it.
const NAMES: [&str; 4] = ["chromium", "chromium-browser", "google-chrome-stable", "google-chrome"];

/// A page after the browser has run its scripts, with the requests that it made.
pub struct RenderedPage {
    /// The document after its scripts have run for some seconds.
    pub dom: String,
    /// Every address that the page itself asked for.
    pub asked: Vec<String>,
    /// What the browser has to say against it.
    pub console: String,
}

/// A headless browser that is installed on this host.
pub struct Browser {
    program: PathBuf,
}

impl Browser {
    /// None: this machine has none.
    pub fn find() -> Option<Browser> {
        let path = std::env::var_os("PATH")?;
        let programs = std::env::split_paths(&path).flat_map(|folder| NAMES.map(|name| folder.join(name)));
        programs.into_iter().find(|program| program.is_file()).map(|program| Browser { program })
    }

    /// Opens a page of 127.0.0.1; no other address can be reached.
    #[track_caller]
    pub fn open(&self, url: &str) -> RenderedPage {
        let dir = self.run(url, &["--dump-dom"]);
        let text = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let console = text("stderr").lines().filter(|line| line.contains("CONSOLE")).collect::<Vec<_>>().join("\n");
        RenderedPage { dom: text("stdout"), asked: asked(&text("net.json")), console }
    }

    /// The upper part of a page as a PNG, so many pixels wide and high.
    #[track_caller]
    pub fn picture(&self, url: &str, (width, height): (u32, u32), file: &Path) {
        let size = format!("--window-size={width},{height}");
        self.run(url, &[&format!("--screenshot={}", file.display()), &size, "--hide-scrollbars"]);
        assert!(file.is_file(), "the browser made no picture");
    }

    /// Runs it to its end on a page, and returns the folder with all it said.
    #[track_caller]
    fn run(&self, url: &str, wanted: &[&str]) -> PathBuf {
        let dir = new_dir("browser");
        let path = |name: &str| dir.join(name);
        let file = |name| fs::File::create(path(name)).expect("a file for the browser's output");
        let mut command = Command::new(&self.program);
        command
            .args(["--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"])
            // Its sandbox refuses root, and the page is our own.
            .args([
                "--no-sandbox",
                "--disable-dev-shm-usage",
                "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            ])
            // Time runs ahead while nothing is loaded: two renewals of the page.
            .args(["--virtual-time-budget=5000", "--enable-logging=stderr"])
            .args(wanted)
            .arg(format!("--user-data-dir={}", path("profile").display()))
            .arg(format!("--log-net-log={}", path("net.json").display()))
            .arg(url)
            .env("HOME", &dir)
            .stdout(file("stdout"))
            .stderr(file("stderr"));
        let code = Process::spawn("the browser", &mut command).wait_exit(seconds(60));
        assert_eq!(code, 0, "the browser: {}", fs::read_to_string(path("stderr")).unwrap_or_default());
        dir
    }
}

/// Requests that a page began, not the browser for purposes of its own.
fn asked(net_log: &str) -> Vec<String> {
    let log: Value = serde_json::from_str(net_log).expect("the browser's log of its requests");
    let events = log["events"].as_array().expect("a list of events");
    let of_a_page = |event: &Value| {
        let initiator = event["params"]["initiator"].as_str()?;
        let url = event["params"]["url"].as_str()?;
        initiator.contains("://").then(|| url.to_owned())
    };
    events.iter().filter_map(of_a_page).collect()
}
