//! The status page in a real browser, and `walpost top` in a terminal.

use std::io::{Write, pipe};
use std::process::Command;

use kit::*;

/// Returns a relay's rendered status page, or the HTML from the server if no browser is installed.
fn open(relay: &Walpost, user: &str) -> String {
    let origin = format!("http://127.0.0.1:{}/", relay.port);
    let Some(browser) = Browser::find() else {
        skip("Chromium is not installed, so the page is checked without its script");
        return relay.get("/").expect("the page").1;
    };
    let url = origin.replacen("://", &format!("://{user}"), 1);
    // On a busy machine, the browser may exit before the page's first refresh.
    let page = wait_some(seconds(90), "the page to refresh itself", || {
        let page = browser.open(&url);
        assert_eq!(page.console, "", "the browser has something against the page");
        let has_asked = page.asked.iter().any(|url| *url == format!("{origin}status"));
        if !has_asked {
            println!("this page has not renewed itself, it asked for {:?}:\n{}", page.asked, page.dom);
        }
        has_asked.then_some(page)
    });
    let elsewhere: Vec<&String> = page.asked.iter().filter(|url| !url.starts_with(&origin)).collect();
    assert!(elsewhere.is_empty(), "the page asks others: {elsewhere:?}");
    page.dom
}

#[track_caller]
fn shows(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not to be seen in\n{text}");
    }
}

#[test]
fn the_page_and_the_terminal_show_state_remedy_and_numbers() {
    let (kafka, postgres) = (Kafka::shared(), Postgres::start_major(MAJOR));
    let fixture = OutboxFixture::new(&postgres, kafka, TablePreset::Walpost);
    let relay = fixture.walpost("run").spawn();
    relay.wait_streaming();
    let workload = fixture.workload().rows(1_234);
    workload.run();
    relay.wait_published(1_234, seconds(30));
    let page = open(&relay, "");
    shows(&page, &["Streaming", "ready", &fixture.name, "1,234 since startup", "streaming: rows are published"]);
    assert!(!page.contains("What to do"), "nothing is wrong: {page}");

    let screen = top(relay.port, "Streaming");
    shows(&screen, &["Streaming (ready)", "1,234 since startup"]);
    relay.stop();
    shows(&top(relay.port, "No relay responds"), &["Connection refused"]);

    // This relay requires a token and cannot reach a broker. The browser sends the token as a password, including for
    // the script's requests.
    let lonely =
        fixture.walpost("run").env("WALPOST_BROKERS", "127.0.0.1:1").env("WALPOST_HTTP_TOKEN", "hunter2").spawn();
    wait_for(seconds(30), "the relay to report the unreachable broker", || {
        lonely.get("/readyz").is_ok_and(|(_, said)| said.contains("no broker answers"))
    });
    assert_eq!(lonely.get("/status").expect("an answer").0, 401);
    if Browser::find().is_some() {
        let page = open(&lonely, "me:hunter2@");
        shows(&page, &["Starting", "not ready", "no broker answers", "What to do:", "no Kafka"]);
    }
    lonely.stop();
}

/// Runs `walpost top` until the text `until` appears, quits it with `q`, and returns what it drew. Asserts that the
/// terminal is restored.
#[track_caller]
fn top(port: u16, until: &str) -> String {
    let dir = new_dir("terminal");
    let output = dir.join("screen");
    let (keys, mut typed) = pipe().expect("a pipe");
    let program = binary().display().to_string();
    let line = format!("stty rows 40 cols 120; {program} top --http 127.0.0.1:{port}; echo ended with $?; stty -a");
    let mut script = Command::new("script");
    script.args(["-qec", &line, "/dev/null"]).env("NO_COLOR", "1").env("LC_ALL", "C.UTF-8").stdin(keys);
    script.stdout(std::fs::File::create(&output).expect("a file for the screen"));
    let terminal = Process::spawn("walpost top", &mut script);
    let screen = || String::from_utf8_lossy(&std::fs::read(&output).unwrap_or_default()).into_owned();
    wait_for(seconds(20), &format!("{until:?} on the screen"), || screen().contains(until));
    typed.write_all(b"q").expect("a terminal that listens");
    assert_eq!(terminal.wait_exit(seconds(20)), 0, "{}", screen());
    let screen = screen();
    // The cursor, the previous screen and canonical input mode are restored. Colour was turned off.
    shows(&screen, &["\u{1b}[?25h", "\u{1b}[?1049l", "ended with 0", " icanon"]);
    assert!(!screen.contains("\u{1b}[3"), "{screen:?}");
    // Clearing after the text would erase the last character of a full line.
    for (at, _) in screen.match_indices("\u{1b}[K").chain(screen.match_indices("\u{1b}[J")) {
        assert!(screen[..at].ends_with('\n') || screen[..at].ends_with("\u{1b}[1;1H"), "{screen:?}");
    }
    screen
}
