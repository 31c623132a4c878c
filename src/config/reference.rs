//! docs/configuration.md: every setting with its names, its default and its help, and what may be said to librdkafka. Made from the
//! tables that the program itself reads by, so it cannot go stale; the copy in the repository is compared with it by a test.

use std::fmt::Write as _;

use super::defaults::default_text;
use super::settings::{SETTINGS, Setting};
use super::template::facts;
use super::{Config, further, kafka};

const HEAD: &str = "\
# Configuration

Every setting, with its default, variables and flag. `walpost config template --markdown` prints this page, `walpost config template` the same as a file to fill in
([walpost.example.toml](../walpost.example.toml)). No file is needed: an address of Postgres, brokers, and the defaults are enough to begin.

- **Precedence**: a flag, then a `WALPOST_` variable, then the file (`--config`, `-c` or `WALPOST_CONFIG`), then variables of other programs, then
  the default. `walpost config show` says for each setting what counts and where it comes from, `walpost config check` everything that is wrong.
- **In the file** the part before the dot is the section: `window.bytes` is `bytes` below `[window]`.
- **Secrets** (\u{1f511}) are never shown, and can be files: the variable with `_FILE` behind it, the key of the file with `_file`. A file is read again
  when a connection is made, and a file of Kafka's properties whenever it changes. More in [security.md](security.md#secrets).
- **Several tables**: a setting with \u{2020} may differ from table to table, below `[tables.\"schema.name\"]`; see
  [several outboxes](operations.md#several-outboxes).
- A `columns.*` setting may list several names: the first that exists is used.
- Durations are written `100ms`, `25s`, `5m`, `7d`; sizes as bytes or `32MiB`, `64MB`.
- Spaces, a line break and one pair of quotes around a value are removed. To keep them, quote the value again: `\"' a '\"`.
";

/// Titles, and what of the settings is below each: whole keys, or sections with their dot.
const GROUPS: &[(&str, &[&str])] = &[
    ("Postgres", &["postgres."]),
    ("Kafka and its topics", &["kafka.", "topics.", "route."]),
    ("From a row to a record", &["preset", "columns.", "headers.", "on_null_payload", "on_null_key", "messages."]),
    ("Debezium's formats", &["connect."]),
    ("What cannot be sent", &["on_poison", "on_route_error", "parked.", "dead_letter."]),
    ("Published rows", &["after_publish", "prune."]),
    ("The relay", &["name", "shard", "read_back", "window.", "feedback.", "shutdown."]),
    ("Monitoring", &["http.", "traces.", "log."]),
];

const PROPERTIES: &str = "
## Properties of librdkafka

Any other of [its properties](https://github.com/confluentinc/librdkafka/blob/v2.16.0/CONFIGURATION.md) is passed on, by its own name: `-X linger.ms=5`,
`WALPOST_KAFKA_LINGER_MS=5`, or in the file

```toml
[kafka.properties]
linger.ms = 5
```
";

/// The whole page.
pub fn markdown() -> String {
    let mut text = HEAD.to_owned();
    for (title, keys) in GROUPS {
        // Writing to a String cannot fail.
        let _ = write!(text, "\n## {title}\n\n");
        for setting in SETTINGS.iter().filter(|setting| belongs(setting, keys)) {
            line(&mut text, setting);
        }
    }
    text.push_str(PROPERTIES);
    let secrets: Vec<String> = kafka::SECRETS.iter().map(|name| format!("`{name}`")).collect();
    let _ = write!(text, "\nSecrets among them: {}.\n\n", secrets.join(", "));
    text.push_str("walpost refuses values that would break its guarantees:\n\n");
    for (name, kept, reason) in kafka::fixed() {
        let _ = writeln!(text, "- `{name}` (allowed: {}): {reason}.", kept.join(", "));
    }
    for (name, reason) in kafka::OWNED {
        let _ = writeln!(text, "- `{name}`: {reason}.");
    }
    text
}

fn belongs(setting: &Setting, keys: &[&str]) -> bool {
    keys.iter().any(|key| setting.key == *key || key.ends_with('.') && setting.key.starts_with(key))
}

fn line(text: &mut String, setting: &Setting) {
    let mark = match (setting.is_secret(), further::is_of_a_table(setting)) {
        (true, _) => " \u{1f511}",
        (_, true) => " \u{2020}",
        _ => "",
    };
    let default = default_text(setting, &Config::default()).map(|text| format!(" = `{text:?}`")).unwrap_or_default();
    let mut names = vec![format!("`{}`", setting.variable())];
    names.extend(setting.foreign.iter().map(|name| format!("`{name}`")));
    let flag = setting.flag.map(|flag| format!("; `--{flag}`")).unwrap_or_default();
    let (key, names, facts) = (setting.key, names.join(", "), facts(setting));
    let _ = writeln!(text, "- **`{key}`**{mark}{default} ({names}{flag})\\\n  {facts}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_in_the_repository_is_this_one() {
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
