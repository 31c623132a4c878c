//! Formats numbers, tables and paragraphs for the manual.

const COLUMNS: usize = 120;

/// Rounds to three significant digits, or to two below 100, and separates thousands with commas.
pub fn number(value: f64) -> String {
    match value {
        _ if value == 0.0 || !value.is_finite() => format!("{value:.0}"),
        ..0.995 => format!("{value:.2}"),
        ..9.95 => format!("{value:.1}"),
        _ => {
            let step = 10_u64.pow((value.log10() as u32).saturating_sub(2));
            integer((value / step as f64).round() as u64 * step)
        }
    }
}

pub fn integer(value: u64) -> String {
    if value < 1000 { value.to_string() } else { format!("{},{:03}", integer(value / 1000), value % 1000) }
}

/// The first `labels` columns are aligned left, and the others right.
pub fn table(labels: usize, header: &[&str], rows: &[Vec<String>]) -> String {
    let alignments: Vec<&str> = (0..header.len()).map(|column| if column < labels { "---" } else { "---:" }).collect();
    let lines = [header.join(" | "), alignments.join(" | ")].into_iter().chain(rows.iter().map(|row| row.join(" | ")));
    lines.map(|line| format!("| {line} |\n")).collect()
}

pub fn paragraph(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= COLUMNS => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

/// Returns the cells of each row of the table after the comment `<!-- bench: NAME -->`, without the header.
pub fn rows_of_block(page: &str, name: &str) -> Option<Vec<Vec<String>>> {
    let (_, rest) = page.split_once(&format!("<!-- bench: {name} -->\n"))?;
    let (block, _) = rest.split_once("<!-- bench: end -->")?;
    let lines = block.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"));
    Some(lines.skip(2).map(|line| line.split(" | ").map(str::to_owned).collect()).collect())
}

/// Replaces the text between the comments `<!-- bench: NAME -->` and `<!-- bench: end -->`.
pub fn replace_block(page: &str, name: &str, content: &str) -> Option<String> {
    let marker = format!("<!-- bench: {name} -->\n");
    let (before, rest) = page.split_once(&marker)?;
    let after = &rest[rest.find("<!-- bench: end -->")?..];
    Some(format!("{before}{marker}\n{content}\n{after}"))
}
