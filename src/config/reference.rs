//! Generates `docs/configuration.md` from the tables that the loader uses. A test compares the result with the copy in
//! the repository.

use std::fmt::Write as _;

use super::settings::{SETTINGS, Setting};
use super::template::{default_toml, description, wrapped};
use super::{kafka, tables};

const WIDTH: usize = 120;

const INTRODUCTION: &str = r#"# Configuration

Most installations need only a Postgres connection string and the Kafka brokers, and no
[configuration file](../walpost.example.toml). The [`config` commands](commands.md#setting-up) show and validate the
settings, and `walpost config template --markdown` prints this page.

## Sources and syntax

walpost takes each setting from the first of these sources that has it:

1. A command-line flag.
2. An environment variable whose name begins with `WALPOST_`.
3. The configuration file, which you name with `--config`, `-c` or `WALPOST_CONFIG`.
4. An environment variable that other programs also use, such as `DATABASE_URL`.
5. The default.

Each entry on this page gives a setting's key and its default, followed in parentheses by its variables and its flag.
[Concepts](concepts.md#terms) explains the terms. The following rules apply:

- In the file, the part of a key before the dot is the section. For example, `window.bytes` is `bytes` in `[window]`.
- A setting that is marked with 🔑 is a [secret](security.md#secrets). walpost never prints it. To read the secret from
  a file, append `_file` to the key, as in `postgres.password_file`. In the environment, append `_FILE` to the
  `WALPOST_` variable instead. You can [replace the secret's file](security.md#rotation) while the relay is running.
- A setting that is marked with † can be overridden for [each table or pattern](guides/several-tables.md), in the
  section `[tables."schema.name"]`.
- A setting in `[columns]` takes a column, an [expression](tables.md#column-expressions), or a list of them. For each
  row, walpost uses the first entry in the list that has a value. For example, `["body", "payload"]` uses `payload` if
  the column `body` is missing or NULL. The entry `NULL` allows all others to be missing, and an empty setting uses no
  column. `columns.published_at` has [its own syntax](tables.md#the-published-mark).
- A duration other than 0 needs a unit, as in `100ms`, `25s`, `5m` or `7d`. A size is a number of bytes, or has a unit,
  as in `32MiB` or `64MB`. Other numbers, including those of librdkafka's properties, have only digits.
- In an environment variable, write a list as `a,b`, and pairs of names and values as `a=1,b=2`. In the file, you can
  also use a TOML array or table.

### Values with spaces, quotes or `#`

- walpost removes whitespace and one pair of quotes from around a value. In `postgres.table` and `route.row_filter`, it
  keeps the double quotes around a name, because they are SQL syntax.
- In the environment variable of a setting that is not a secret, a `#` after a space is an error, because it looks like
  a comment. To keep it, enclose the whole value in quotes. SQL strings and `#>`, `#>>` and `#-` need no such quotes.
- walpost trims spaces from the ends of a password, and rejects a password that contains a `#` between two spaces,
  because that looks like a comment. To keep the spaces or the `#`, enclose the password in quotes, which walpost
  removes. In the file, these quotes go inside TOML's own quotes: `password = "'a # b'"`.
"#;

/// The headings of the page, each with the keys of its settings. A key that ends with a dot stands for a whole section.
const GROUPS: &[(&str, &[&str])] = &[
    ("Postgres", &["postgres."]),
    ("Kafka and topics", &["kafka.", "topics.", "route."]),
    (
        "Columns and headers",
        &["preset", "columns.", "headers.", "on_null_payload", "on_null_key", "skip_marked_rows", "messages."],
    ),
    ("Debezium's formats", &["connect."]),
    ("Unsendable messages", &["on_poison", "on_route_error", "parked.", "dead_letter."]),
    ("Row retention", &["after_publish", "prune."]),
    ("The relay", &["name", "shard", "read_back", "auto_recover", "window.", "feedback.", "shutdown."]),
    ("Monitoring", &["http.", "traces.", "log."]),
];

const PROPERTIES: &str = "
## Properties of librdkafka

You can set most [librdkafka properties](https://github.com/confluentinc/librdkafka/blob/v2.16.0/CONFIGURATION.md) with
a flag such as `-X linger.ms=5`, with a variable such as `WALPOST_KAFKA_LINGER_MS=5`, or in the file:

```toml
[kafka.properties]
linger.ms = 5
```
";

/// Returns the whole page.
pub(crate) fn markdown() -> String {
    let mut text = INTRODUCTION.to_owned();
    for (title, keys) in GROUPS {
        // Writing to a `String` cannot fail.
        let _ = write!(text, "\n## {title}\n\n");
        for setting in SETTINGS.iter().filter(|setting| belongs(setting, keys)) {
            write_entry(&mut text, setting);
        }
    }
    text.push_str(PROPERTIES);
    let secrets: Vec<String> = kafka::SECRETS.iter().map(|name| format!("`{name}`")).collect();
    text.push('\n');
    text += &wrapped(&format!("These properties are secrets: {}.", secrets.join(", ")), "", WIDTH);
    text.push_str("\nwalpost restricts the following properties, because other values would break its guarantees:\n\n");
    text.push_str("| Property | Allowed values | Reason |\n| --- | --- | --- |\n");
    for (name, allowed, reason) in kafka::fixed() {
        let _ = writeln!(text, "| `{name}` | `{}` | {}. |", allowed.join("`, `"), capitalized(reason));
    }
    text.push_str("\nConsumer properties, such as `group.id`, cannot be set, and neither can the following:\n\n");
    text.push_str("| Property | Reason |\n| --- | --- |\n");
    for (name, reason) in kafka::OWNED {
        let _ = writeln!(text, "| `{name}` | {}. |", capitalized(reason));
    }
    text
}

/// Turns a clause into a sentence. The name of the program stays in lowercase.
fn capitalized(clause: &str) -> String {
    match clause.split_at_checked(1) {
        Some((first, rest)) if !clause.starts_with("walpost") => first.to_uppercase() + rest,
        _ => clause.to_owned(),
    }
}

fn belongs(setting: &Setting, keys: &[&str]) -> bool {
    keys.iter().any(|key| setting.key == *key || key.ends_with('.') && setting.key.starts_with(key))
}

fn write_entry(text: &mut String, setting: &Setting) {
    let mark = match (setting.is_secret(), tables::is_per_table(setting)) {
        (true, _) => " \u{1f511}",
        (_, true) => " \u{2020}",
        _ => "",
    };
    let default = default_toml(setting).map(|value| format!(" = `{value}`")).unwrap_or_default();
    let mut names = vec![format!("`{}`", setting.variable())];
    names.extend(setting.foreign.iter().map(|name| format!("`{name}`")));
    let flag = setting.flag.map(|flag| format!("; `--{flag}`")).unwrap_or_default();
    let _ = writeln!(text, "- **`{}`**{mark}{default} ({}{flag})\\", setting.key, names.join(", "));
    text.push_str(&wrapped(&description(setting, ""), "  ", WIDTH));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_committed_reference_page_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/configuration.md");
        let page = std::fs::read_to_string(path).unwrap_or_default();
        assert!(page == markdown(), "run `walpost config template --markdown > docs/configuration.md`");
    }

    #[test]
    fn every_setting_is_in_one_group() {
        for setting in SETTINGS {
            let groups = GROUPS.iter().filter(|(_, keys)| belongs(setting, keys)).count();
            assert_eq!(groups, 1, "{}", setting.key);
        }
    }
}
