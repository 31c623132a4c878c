//! `docs/alerts.md` as the page at `/runbook`, to which alerts and the status page link. A link to another page of the
//! manual is shown as that page's file name.

use std::sync::LazyLock;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::page::STYLE;

pub(super) static PAGE: LazyLock<String> = LazyLock::new(|| {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\">\n<title>Runbook · walpost</title>\n<link rel=\"icon\" \
         href=\"data:,\">\n<style>{STYLE}</style>\n</head>\n<body class=\"runbook\">\n{}</body>\n</html>\n",
        html(include_str!("../../docs/alerts.md"))
    )
});

fn html(markdown: &str) -> String {
    let mut events = Vec::new();
    let mut other_page = None;
    for (event, range) in Parser::new_ext(markdown, Options::ENABLE_TABLES).into_offset_iter() {
        match event {
            Event::Start(Tag::Heading { level, classes, attrs, .. }) => {
                let id = Some(anchor(markdown[range].trim_start_matches('#').trim()).into());
                events.push(Event::Start(Tag::Heading { level, id, classes, attrs }));
            }
            Event::Start(Tag::Link { dest_url, .. }) if !dest_url.starts_with('#') => other_page = Some(dest_url),
            Event::End(TagEnd::Link) => match other_page.take() {
                Some(page) => {
                    let name = Event::Code(format!("docs/{page}").into());
                    events.extend([Event::Text(" (".into()), name, Event::Text(")".into())]);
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
        let markdown =
            "## A `b`\n\n**Now:** see [x](#a-b)\nand [y](z.md).\n```sh\n# a < b\n```\n| c |\n| --- |\n| d |\n";
        let expected = "<h2 id=\"a-b\">A <code>b</code></h2>\n\
                        <p><strong>Now:</strong> see <a href=\"#a-b\">x</a>\nand y (<code>docs/z.md</code>).</p>\n\
                        <pre><code class=\"language-sh\"># a &lt; b\n</code></pre>\n\
                        <table><thead><tr><th>c</th></tr></thead><tbody>\n<tr><td>d</td></tr>\n</tbody></table>\n";
        assert_eq!(html(markdown), expected);
    }
}
