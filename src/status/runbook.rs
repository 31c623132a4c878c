//! `docs/alerts.md` as the page at `/runbook`, to which alerts and the status page link. It converts only the Markdown
//! that this document uses. A link to another page of the manual is shown as that page's file name.

use std::sync::LazyLock;

use super::page::{STYLE, escaped, with_code};

pub(super) static PAGE: LazyLock<String> = LazyLock::new(|| {
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n<meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\">\n<title>Runbook · walpost</title>\n<link rel=\"icon\" \
         href=\"data:,\">\n<style>{STYLE}</style>\n</head>\n<body class=\"runbook\">\n{}</body>\n</html>\n",
        html(include_str!("../../docs/alerts.md"))
    )
});

fn html(markdown: &str) -> String {
    let mut page = String::new();
    let mut lines = markdown.lines().peekable();
    while let Some(line) = lines.next() {
        let text = line.trim_start();
        let level = line.len() - line.trim_start_matches('#').len();
        if text.starts_with("```") {
            let code = lines.by_ref().take_while(|line| !line.trim_start().starts_with("```"));
            page += &format!("<pre><code>{}</code></pre>\n", escaped(&code.collect::<Vec<_>>().join("\n")));
        } else if level > 0 {
            let title = line[level..].trim();
            page += &format!("<h{level} id=\"{}\">{}</h{level}>\n", anchor(title), inline(title));
        } else if text.starts_with('|') {
            let rows = std::iter::from_fn(|| lines.next_if(|line| line.trim_start().starts_with('|')));
            // The line after the headings only separates them from the rows.
            let rows: String = rows.skip(1).map(|line| table_row(line, "td")).collect();
            page += &format!("<table>\n{}{rows}</table>\n", table_row(text, "th"));
        } else if !text.is_empty() {
            let continued = std::iter::from_fn(|| lines.next_if(|line| continues_paragraph(line.trim_start())));
            let text = Vec::from_iter([text].into_iter().chain(continued.map(str::trim_start))).join(" ");
            page += &match text.strip_prefix("- ") {
                Some(item) => format!("<p class=\"item\">{}</p>\n", inline(item)),
                None => format!("<p>{}</p>\n", inline(&text)),
            };
        }
    }
    page
}

fn continues_paragraph(line: &str) -> bool {
    let is_numbered = line.split_once(". ").is_some_and(|(number, _)| number.parse::<u8>().is_ok());
    !(line.is_empty() || is_numbered || ["#", "|", "- ", "```"].iter().any(|markup| line.starts_with(markup)))
}

fn table_row(line: &str, tag: &str) -> String {
    let cells = line.trim().trim_matches('|').split('|');
    format!("<tr>{}</tr>\n", cells.map(|cell| format!("<{tag}>{}</{tag}>", inline(cell.trim()))).collect::<String>())
}

/// Returns the anchor that GitHub gives a heading, so that the same links work in both places.
fn anchor(title: &str) -> String {
    let kept = title.chars().filter(|character| character.is_alphanumeric() || matches!(character, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

/// Converts code, bold text and links.
fn inline(text: &str) -> String {
    let text = with_code(&escaped(text));
    let bold = |(index, part): (usize, &str)| if index % 2 == 1 { format!("<b>{part}</b>") } else { part.to_owned() };
    let text: String = text.split("**").enumerate().map(bold).collect();
    let mut html = String::new();
    let mut rest = text.as_str();
    while let Some((head, tail)) = rest.split_once("](")
        && let Some(((before, label), (target, after))) = head.rsplit_once('[').zip(tail.split_once(')'))
    {
        html += &match target.starts_with('#') {
            true => format!("{before}<a href=\"{target}\">{label}</a>"),
            false => format!("{before}{label} (<code>docs/{target}</code>)"),
        };
        rest = after;
    }
    html + rest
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
                        <p><b>Now:</b> see <a href=\"#a-b\">x</a> and y (<code>docs/z.md</code>).</p>\n\
                        <pre><code># a &lt; b</code></pre>\n\
                        <table>\n<tr><th>c</th></tr>\n<tr><td>d</td></tr>\n</table>\n";
        assert_eq!(html(markdown), expected);
    }
}
