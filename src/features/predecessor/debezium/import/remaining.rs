//! Reports the options that do not translate into a setting.

use super::ConnectorTranslator;
use super::output::word;

pub(super) const OF_THE_PLATFORM: &str = "this configures Kafka Connect or Debezium Server, not the records";
pub(super) const OF_THE_SLOT: &str = "walpost has its own slot and publication, and decodes with pgoutput";
const OF_CHANGE_EVENTS: &str = "this affects only change events, which the event router replaces";

/// The options that do not affect the records of an outbox, grouped by reason. A name that ends with a dot is a prefix.
const UNNECESSARY: &[(&str, &str)] = &[
    (
        OF_THE_PLATFORM,
        "name tasks.max tasks.max.enforce connector.plugin.version config.action.reload config.providers \
         config.providers. offset. offsets. transaction.boundary transaction.boundary. quarkus. \
         debezium. log. custom. openlineage. statistics. notification. guardrail. executor. internal. \
         memory.management. topic.creation. admin.override. consumer.override. signal. read.only",
    ),
    (
        OF_THE_SLOT,
        "plugin.name slot. publication. publish.via.partition.root replica.identity.autoset.values \
         status.update.interval.ms lsn. flush.lsn.source xmin.fetch.interval.ms schema.refresh.mode",
    ),
    ("walpost keeps no schema history", "schema.history. database.history database.history. include.schema.changes"),
    ("walpost advances an idle slot without heartbeats", "heartbeat. topic.heartbeat."),
    (
        "walpost does not take snapshots; `walpost take-over` continues where the connector stops",
        "snapshot. incremental.snapshot. legacy.snapshot. streaming.delay.ms",
    ),
    (
        "walpost has its own buffers, connections and retries",
        "max.batch.size max.queue. poll.interval.ms queue. query.fetch.size retriable. connection. topic.cache.size",
    ),
    ("walpost logs and parks a row that cannot be sent", "errors. event.processing. event.converting."),
    (
        OF_CHANGE_EVENTS,
        "topic.prefix topic.delimiter topic.naming.strategy topic.transaction tombstones.on.delete message.key.columns \
         sourceinfo. skip.messages.without.change unavailable.value.placeholder toasted.value.placeholder \
         transaction.metadata.factory table.ignore.builtin provide.transaction.metadata extended.headers.enabled \
         skipped.operations truncate.handling.mode field.name.adjustment.mode schema.name.adjustment.mode \
         include.schema.comments message.prefix.",
    ),
    ("this configures only the JDBC connection of the connector", "database. driver."),
    (
        "`walpost setup` refuses a column of such a type if a record contains it",
        "hstore.handling.mode interval.handling.mode money.fraction.digits include.unknown.datatypes",
    ),
];

/// The prefixes of options whose effect on records walpost cannot reproduce.
const REFUSED: &[(&str, &str)] = &[
    ("column.mask.", "walpost does not mask columns; remove the option if no published column is masked"),
    ("column.truncate.", "walpost does not truncate columns; remove the option if no published column is truncated"),
    (
        "column.propagate.",
        "walpost does not add source types to schemas; remove the option if the records have no schemas",
    ),
    (
        "datatype.propagate.",
        "walpost does not add source types to schemas; remove the option if the records have no schemas",
    ),
    ("converters", "walpost cannot run a custom converter; remove the option if it converts no published column"),
    ("post.processors", "walpost cannot run a post processor; remove the option if it changes no inserted row"),
];

impl ConnectorTranslator<'_> {
    pub(super) fn remaining_options(&mut self) {
        self.note_differences();
        self.not_needed("predicates", "the predicates were evaluated for each table");
        self.unused_transforms();
        for key in self.options.remaining("") {
            let matches = |name: &str| key == name || name.ends_with('.') && key.starts_with(name);
            let unnecessary = UNNECESSARY.iter().find(|(_, names)| names.split_ascii_whitespace().any(matches));
            let name = self.options.name(&key);
            // A stray line in a properties file may be part of a secret.
            let looks_like_option = name.contains('.') && word(&name) == name;
            let name = if self.options.is_of_worker(&key) || looks_like_option || unnecessary.is_some() {
                name
            } else {
                "(a name that is not shown)".to_owned()
            };
            match (REFUSED.iter().find(|(start, _)| key.starts_with(start)), unnecessary) {
                _ if !self.options.has(&key) => self.out.not_needed(name, "the value is empty"),
                (Some((_, why)), _) => self.refuse(&key, *why),
                (None, Some((why, _))) => self.out.not_needed(name, why),
                (None, None) => self.out.unknown(&name),
            }
        }
    }

    /// Reports what the connector does in addition to publishing the rows.
    fn note_differences(&mut self) {
        let is = |import: &Self, key: &str, wanted: &str| {
            import.options.peek(key).is_some_and(|it| it.eq_ignore_ascii_case(wanted))
        };
        if self.options.peek("skipped.operations").is_some_and(|list| list.split(',').any(|it| it.trim() == "c")) {
            self.refuse("skipped.operations", "the connector skips inserts, but walpost publishes only inserts");
        }
        if is(self, "snapshot.mode", "initial_only") {
            self.refuse("snapshot.mode", "the connector only takes a snapshot and does not stream");
        }
        if !is(self, "extended.headers.enabled", "false") {
            self.out.differs(
                "walpost does not write the headers __debezium.context.*, which name the connector and its task."
                    .to_owned(),
            );
        }
        let mut differs = |key: &str, wanted: Option<&str>, text: &str| {
            if wanted.map_or(self.options.has(key), |wanted| is(self, key, wanted)) {
                self.options.take(key);
                self.out.differs(format!("{}: {text}", self.options.name(key)));
            }
        };
        differs(
            "provide.transaction.metadata",
            Some("true"),
            "walpost does not publish transaction boundaries to a topic.",
        );
        differs(
            "exactly.once.support",
            None,
            "walpost delivers at least once, not exactly once, so consumers must discard duplicates by message id.",
        );
        differs("include.schema.comments", Some("true"), "walpost does not add column comments to schemas.");
        differs(
            "errors.tolerance",
            Some("all"),
            "walpost parks a row that cannot be sent instead of dropping it. See on_poison.",
        );
        differs(
            "heartbeat.action.query",
            None,
            "walpost does not run this query. If it marks or deletes rows, see after_publish.",
        );
        differs(
            "message.prefix.include.list",
            None,
            "walpost publishes logical decoding messages only in its own format. See messages.prefix.",
        );
    }
}
