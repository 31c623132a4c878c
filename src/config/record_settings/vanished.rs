//! Compares a relay's settings with the stored ones, to find those that are no longer given at all.

use serde_json::Value;

use super::{DECIDING, MESSAGES_PREFIX, RecordSettings, full_key, is_among};
use crate::config::Settings;
use crate::config::settings::{self, Kind};

/// A stored setting that a relay lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VanishedSetting {
    /// The entry of `[tables]` that had the setting.
    table: Option<String>,
    key: String,
    stored: Value,
    /// The default or inherited value that applies instead, if there is one.
    fallback: Option<Value>,
}

impl VanishedSetting {
    /// Describes a missing `postgres.table`.
    pub fn table(stored: &str, default: &str) -> VanishedSetting {
        let key = "postgres.table".to_owned();
        VanishedSetting { table: None, key, stored: stored.into(), fallback: Some(default.into()) }
    }

    /// Returns whether the table's columns decide what applies without the setting.
    pub fn is_detected(&self) -> bool {
        self.key == "preset" || self.key.starts_with("columns.")
    }

    pub fn former_value(&self) -> String {
        format!("{} was {}", full_key(self.table.as_deref(), &self.key), self.stored)
    }

    /// Returns the assignment with which an operator gives the setting up.
    pub fn explicit_value(&self) -> String {
        let is_choice = settings::find(&self.key).is_some_and(|setting| matches!(setting.kind, Kind::Choice(_)));
        let value = match &self.fallback {
            Some(value) => &value.to_string(),
            None if self.key == "preset" => "\"LAYOUT\"",
            None if self.is_detected() => "\"COLUMN\"",
            None if is_choice => "\"none\"",
            None => "\"\"",
        };
        format!("{} = {value}", full_key(self.table.as_deref(), &self.key))
    }
}

impl Settings {
    /// Returns the settings of `earlier` that this process lacks, unless the same value applies without them.
    pub fn vanished_since(&self, earlier: &RecordSettings) -> Vec<VanishedSetting> {
        let own = &self.record_settings.own;
        let tables = own.tables.iter().filter_map(|(name, now)| Some((Some(&**name), now, earlier.of_table(name)?)));
        let mut vanished = Vec::new();
        for (table, now, before) in [(None, &own.values, &earlier.values)].into_iter().chain(tables) {
            for (key, stored) in before {
                let is_guarded = is_among(&DECIDING, key) || key == MESSAGES_PREFIX;
                if !is_guarded || now.contains_key(key) {
                    continue;
                }
                let setting = VanishedSetting {
                    table: table.map(str::to_owned),
                    key: key.clone(),
                    stored: stored.clone(),
                    fallback: own.effective(table, key),
                };
                if setting.is_detected() || setting.fallback != earlier.effective(table, key) {
                    vanished.push(setting);
                }
            }
        }
        vanished
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tables::tests::loaded;

    fn vanished(before: &str, now: &str) -> Vec<String> {
        let vanished = loaded(now).unwrap().vanished_since(&loaded(before).unwrap().record_settings.own);
        vanished.iter().map(VanishedSetting::explicit_value).collect()
    }

    #[test]
    fn each_vanished_setting_can_be_given_up_with_the_advised_value_and_then_removed() {
        for before in [
            "route.topic = 'orders'",
            "route.partitioner = 'crc32'",
            "headers.profile = 'plain'",
            "headers.token = ''",
            "headers.created_at = 'at'",
            "headers.fixed = { team = 'shop' }",
            "connect.key = 'json'",
            "connect.value = 'string'",
            "connect.headers = 'json'",
            "connect.expand_json = true",
            "connect.envelope = ['id']",
            "connect.schema_prefix = 'shop'",
            "connect.timestamp = 'created_at'",
            "messages.prefix = 'outbox'",
        ] {
            let [explicit] = &vanished(before, "")[..] else { panic!("{before}") };
            assert!(vanished(before, explicit).is_empty(), "{explicit}");
            assert!(vanished(explicit, "").is_empty(), "{explicit}");
        }
    }

    #[test]
    fn a_table_does_not_fall_back_to_the_common_topic_unless_its_section_says_so() {
        let common = "route.topic = 'orders'\n[tables.'billing.outbox']\n";
        let own = format!("{common}route.topic = 'bills'");
        assert_eq!(vanished(&own, common), [r#"tables."billing.outbox".route.topic = "orders""#]);
        let explicit = format!("{common}route.topic = 'orders'");
        assert!(vanished(&own, &explicit).is_empty());
        assert!(vanished(&explicit, common).is_empty());
        assert!(vanished(common, &common.replace("orders", "all")).is_empty());
    }
}
