//! Renders a page in a headless browser, if one is installed, and records the requests that the page makes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::run::{Process, new_dir};
use super::wait::seconds;

/// The names under which distributions install Chromium.
const NAMES: [&str; 4] = ["chromium", "chromium-browser", "google-chrome-stable", "google-chrome"];

/// A page after the browser has run its scripts, with the requests that it made.
pub struct RenderedPage {
    /// The document after its scripts have run for some seconds.
    pub dom: String,
    /// Every URL that the page requested.
    pub asked: Vec<String>,
    /// The messages in the browser's console.
    pub console: String,
}

/// A headless browser that is installed on this host.
pub struct Browser {
    program: PathBuf,
}

impl Browser {
    /// Returns `None` if no browser is installed.
    pub fn find() -> Option<Browser> {
        let path = std::env::var_os("PATH")?;
        let programs = std::env::split_paths(&path).flat_map(|folder| NAMES.map(|name| folder.join(name)));
        programs.into_iter().find(|program| program.is_file()).map(|program| Browser { program })
    }

    /// Opens a page on 127.0.0.1. The browser cannot reach any other address.
    #[track_caller]
    pub fn open(&self, url: &str) -> RenderedPage {
        let dir = self.run(url, &["--dump-dom"]);
        let text = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
        let console = text("stderr").lines().filter(|line| line.contains("CONSOLE")).collect::<Vec<_>>().join("\n");
        RenderedPage { dom: text("stdout"), asked: asked(&text("net.json")), console }
    }

    /// Saves the top of a page as a PNG with the given width and height in pixels.
    #[track_caller]
    pub fn picture(&self, url: &str, (width, height): (u32, u32), file: &Path) {
        let size = format!("--window-size={width},{height}");
        self.run(url, &[&format!("--screenshot={}", file.display()), &size, "--hide-scrollbars"]);
        assert!(file.is_file(), "the browser made no picture");
    }

    /// Runs the browser on a page until it exits, and returns the directory that holds its output.
    #[track_caller]
    fn run(&self, url: &str, wanted: &[&str]) -> PathBuf {
        let dir = new_dir("browser");
        let path = |name: &str| dir.join(name);
        let file = |name| fs::File::create(path(name)).expect("a file for the browser's output");
        let mut command = Command::new(&self.program);
        command
            .args(["--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"])
            .args(["--disable-quic", "--disable-component-update", "--disable-sync"])
            // Chromium's sandbox does not work as root, and the page is trusted.
            .args([
                "--no-sandbox",
                "--disable-dev-shm-usage",
                "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
            ])
            // Virtual time advances while nothing is loading. This budget covers two refreshes of the page.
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

/// Returns the requests that the page initiated, without the browser's own background requests.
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
