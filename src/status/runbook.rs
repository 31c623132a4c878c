//! `docs/alerts.md` as the page at `/runbook`, to which alerts and the status page link. Its reader may not have the
//! manual, so the pages that an incident needs follow it. A link to any other page is shown as that page's name.

use std::sync::LazyLock;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::page::STYLE;

/// The file name and the text of each page, beginning with the runbook.
const PAGES: [(&str, &str); 4] = [
    ("alerts.md", include_str!("../../docs/alerts.md")),
    ("parked.md", include_str!("../../docs/parked.md")),
    ("recovery.md", include_str!("../../docs/recovery.md")),
    ("slow-relay.md", include_str!("../../docs/slow-relay.md")),
];

pub(super) static PAGE: LazyLock<String> = LazyLock::new(|| {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\">\n<title>Runbook · walpost</title>\n<link rel=\"icon\" \
         href=\"data:,\">\n<style>{STYLE}</style>\n</head>\n<body class=\"runbook\">\n{}</body>\n</html>\n",
        PAGES.map(|(file, markdown)| html(file, markdown)).concat()
    )
});

/// Returns the id of a heading of a page, or of the page itself if `anchor` is empty.
fn id(file: &str, anchor: &str) -> String {
    let is_in_runbook = file == PAGES[0].0 && !anchor.is_empty();
    if is_in_runbook { anchor.to_owned() } else { format!("{file}/{anchor}") }
}

fn html(file: &str, markdown: &str) -> String {
    let mut events = vec![Event::Html(format!("<div id=\"{}\"></div>\n", id(file, "")).into())];
    let mut other_page = None;
    for (event, range) in Parser::new_ext(markdown, Options::ENABLE_TABLES).into_offset_iter() {
        match event {
            Event::Start(Tag::Heading { level, classes, attrs, .. }) => {
                let id = Some(id(file, &anchor(markdown[range].trim_start_matches('#').trim())).into());
                events.push(Event::Start(Tag::Heading { level, id, classes, attrs }));
            }
            Event::Start(Tag::Link { link_type, dest_url, title, id: reference }) => {
                let (page, place) = dest_url.split_once('#').unwrap_or((&dest_url, ""));
                let page = if page.is_empty() { file } else { page };
                if PAGES.iter().any(|(served, _)| *served == page) {
                    let dest_url = format!("#{}", id(page, place)).into();
                    events.push(Event::Start(Tag::Link { link_type, dest_url, title, id: reference }));
                } else {
                    other_page = Some(page.to_owned());
                }
            }
            Event::End(TagEnd::Link) => match other_page.take() {
                Some(page) => {
                    let name = Event::Code(page.into());
                    events.extend([Event::Text(" (in the manual, ".into()), name, Event::Text(")".into())]);
                }
                None => events.push(event),
            },
            event => events.push(event),
        }
    }
    let mut page = String::new();
    pulldown_cmark::html::push_html(&mut page, events.into_iter());
    page
}

/// Returns the anchor that GitHub gives a heading, so that the same links work in both places.
fn anchor(title: &str) -> String {
    let kept = title.chars().filter(|character| character.is_alphanumeric() || matches!(character, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{State, Status};

    #[test]
    fn every_state_and_every_link_has_its_section() {
        let states = State::ALL.into_iter().filter_map(|state| Status::of(state).runbook_section());
        let links = PAGE.split("href=\"#").skip(1).filter_map(|rest| Some(rest.split_once('"')?.0.to_owned()));
        for section in states.chain(links) {
            assert!(PAGE.contains(&format!(" id=\"{section}\">")), "{section}");
        }
        for markup in ["](", "**", "`", "| --- |"] {
            assert!(!PAGE.contains(markup), "{markup} was not converted");
        }
    }

    #[test]
    fn markdown_becomes_escaped_html() {
        let markdown = "## A `b`\n\n**Now:** see [x](#a-b)\nand [y](z.md), or [z](parked.md#c).\n```sh\n# a < b\n```\n| c |\n| --- |\n| d |\n";
        let expected = "<div id=\"alerts.md/\"></div>\n<h2 id=\"a-b\">A <code>b</code></h2>\n\
                        <p><strong>Now:</strong> see <a href=\"#a-b\">x</a>\nand y (in the manual, \
                        <code>z.md</code>), or <a href=\"#parked.md/c\">z</a>.</p>\n\
                        <pre><code class=\"language-sh\"># a &lt; b\n</code></pre>\n\
                        <table><thead><tr><th>c</th></tr></thead><tbody>\n<tr><td>d</td></tr>\n</tbody></table>\n";
        assert_eq!(html("alerts.md", markdown), expected);
    }
}
