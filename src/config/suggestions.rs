//! Finds the setting that the user meant by a wrong name, for the error message. No such name is ever accepted.

use super::problem::nearest;
use super::settings::{SETTINGS, Setting};

/// The names that other programs have for a setting, in folded form.
const SYNONYMS: &[(&str, &str)] = &[
    (
        "postgres.url",
        "url dsn dburl dbdsn databaseuri databasedsn pgurl pguri pgdsn postgresuri postgresdsn postgresqlurl \
         postgresqluri connectionstring databaseconnectionstring postgresaddress postgresconnectionstring",
    ),
    ("postgres.password", "pgpassword dbpassword databasepassword postgresqlpassword postgrespass"),
    ("postgres.table", "tablename outboxtable postgrestablename"),
    ("postgres.slot", "slotname replicationslot postgresslotname"),
    ("postgres.publication", "publicationname postgrespublicationname"),
    (
        "kafka.brokers",
        "broker bootstrapserver brokerlist kafkabroker kafkabootstrapserver kafkaservers kafkabrokerlist \
         bootstrapservers metadatabrokerlist kafkahosts",
    ),
    ("route.topic", "topictemplate routetopictemplate"),
    ("http.listen", "httpaddress httpaddr listen listenaddress metricsaddress adminaddress"),
    ("log.level", "log logfilter logginglevel"),
];

/// Names that only hint at a setting, because their values have a different format.
const RELATED: &[(&str, &str)] = &[
    ("http.listen", "port httpport adminport metricsport healthport"),
    ("log.level", "v verbose verbosity debug quiet q"),
    ("postgres.password", "password pass"),
    (
        "postgres.url",
        "host hostname user username database dbname dbhost dbport dbuser pghost pgport pguser pgdatabase postgreshost \
         postgresport postgresuser postgresdatabase postgresdbname postgressslmode sslmode",
    ),
];

/// Removes case and punctuation from a name, so that `on-poison`, `onPoison` and `ON_POISON` are equal.
pub(super) fn fold(name: &str) -> String {
    name.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Returns the setting for which `name` clearly stands: its key, flag or variable in any spelling, or a synonym.
pub(super) fn meant(name: &str) -> Option<&'static Setting> {
    let name = fold(name).trim_start_matches("walpost").to_owned();
    let own = SETTINGS.iter().find(|setting| names(setting).any(|own| own == name));
    own.or_else(|| listed(SYNONYMS, &name))
}

/// Returns the secret setting for whose file a name such as `db-password-file` stands.
pub(super) fn meant_secret_file(name: &str) -> Option<&'static Setting> {
    meant(fold(name).strip_suffix("file")?).filter(|setting| setting.is_secret())
}

/// Returns the setting that was most likely meant by an unknown name, which may also be mistyped.
pub(crate) fn likely(name: &str) -> Option<&'static Setting> {
    let folded = fold(name);
    let leaf = fold(name.rsplit('.').next().unwrap_or(name));
    let by_leaf = || {
        let same = |setting: &&Setting| setting.key.rsplit('.').next().is_some_and(|own| fold(own) == leaf);
        SETTINGS.iter().find(|setting| fold(setting.key) == leaf).or_else(|| SETTINGS.iter().find(same))
    };
    let by_spelling = || {
        let known: Vec<(String, &Setting)> =
            SETTINGS.iter().flat_map(|setting| names(setting).map(move |name| (name, setting))).collect();
        let near = nearest(&folded, known.iter().map(|(name, _)| name.as_str()))?;
        known.iter().find(|(name, _)| name == near).map(|(_, setting)| *setting)
    };
    meant(name).or_else(|| listed(RELATED, &folded)).or_else(|| meant(&leaf)).or_else(by_leaf).or_else(by_spelling)
}

fn names(setting: &'static Setting) -> impl Iterator<Item = String> {
    let variable = fold(setting.variable().trim_start_matches("WALPOST_"));
    [fold(setting.key), variable]
        .into_iter()
        .chain(setting.flag.into_iter().chain(setting.foreign.iter().copied()).map(fold))
}

fn listed(list: &[(&str, &str)], name: &str) -> Option<&'static Setting> {
    let (key, _) = list.iter().find(|(_, names)| names.split_ascii_whitespace().any(|own| own == name))?;
    super::settings::find(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_spelling_of_a_name_stands_for_one_setting() {
        for (name, key) in [
            ("on-poison", "on_poison"),
            ("onPoison", "on_poison"),
            ("ON_POISON", "on_poison"),
            ("dead-letter.topic", "dead_letter.topic"),
            ("Postgres.Slot", "postgres.slot"),
            ("DB_URL", "postgres.url"),
            ("BOOTSTRAP_SERVERS", "kafka.brokers"),
            ("bootstrap-server", "kafka.brokers"),
            ("kafka-brokers", "kafka.brokers"),
            ("PGPASSWORD", "postgres.password"),
            ("LOG", "log.level"),
            ("WALPOST_SLOT", "postgres.slot"),
        ] {
            assert_eq!(meant(name).map(|setting| setting.key), Some(key), "{name}");
        }
        let listed = SYNONYMS.iter().chain(RELATED).flat_map(|(_, names)| names.split_ascii_whitespace().map(fold));
        let mut all: Vec<String> = listed.chain(SETTINGS.iter().map(|setting| fold(setting.key))).collect();
        all.sort();
        assert!(all.windows(2).all(|pair| pair[0] != pair[1]), "a name with two meanings: {all:?}");
    }

    #[test]
    fn a_wrong_name_gets_a_suggestion() {
        for (name, key) in [
            ("port", "http.listen"),
            ("v", "log.level"),
            ("window.mesages", "window.messages"),
            ("postgres.name", "name"),
            ("slto", "postgres.slot"),
            ("max_rows", "parked.max_rows"),
        ] {
            assert_eq!(likely(name).map(|setting| setting.key), Some(key), "{name}");
        }
        assert!(likely("frobnicate").is_none());
    }
}
