//! The output that the manual shows is what the commands print. Only numbers, ids and generated names may differ.

use regex_lite::Regex;

use kit::*;

pub(super) fn masked(text: &str) -> String {
    let varying = Regex::new(r"[0-9a-f-]{36}|[0-9A-F]+/[0-9A-F]+|[0-9][0-9.]*( [KM]?i?B)?").unwrap();
    varying.replace_all(text, "N").into_owned()
}

/// Returns the lines that a page shows after a command. A line of three dots stands for omitted ones.
fn shown(page: &str, command: &str) -> Vec<String> {
    let text = std::fs::read_to_string(repository().join("docs").join(page)).unwrap();
    let (_, rest) = text.split_once(&format!("$ walpost {command}\n")).expect("the command");
    rest.lines().take_while(|line| *line != "```").filter(|line| *line != "...").map(masked).collect()
}

#[test]
fn the_manual_shows_the_current_output() {
    let postgres = Postgres::start_major(MAJOR);
    let outbox = ShortPayloadOutbox::with(&postgres, "");
    outbox.run("setup --create-table");
    let address = format!("127.0.0.1:{}", free_port());
    let _relay = outbox.walpost("run --http").arg(&address).spawn();
    outbox.sql.execute(
        "insert into outbox_messages (aggregate_type, aggregate_id, event_type, payload) values ('order', 4711, 'Placed', '{}')",
    );
    outbox.wait_horizon();
    for (page, command) in [("find.md", "find --key 4711 --since 2h"), ("monitoring.md", "status")] {
        let output = outbox.walpost(command).env("WALPOST_HTTP", &address).output(seconds(60)).stdout;
        assert_shown(page, command, &output.replace(&outbox.name, "orders"));
    }
}

/// Asserts that the lines which a page shows for a command occur in its output, in the same order.
pub(super) fn assert_shown(page: &str, command: &str, output: &str) {
    let printed = masked(output);
    let (mut lines, shown) = (printed.lines(), shown(page, command));
    let lacking = shown.iter().find(|line| !lines.any(|printed| printed == **line));
    assert!(shown.len() > 1 && lacking.is_none(), "{page} shows {lacking:?}, but walpost prints:\n{output}");
}
