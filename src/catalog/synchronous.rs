//! Synchronous replication: commits wait for standbys, and to Postgres every walsender that reports a flushed position may be one, also
//! one that only reads a logical slot. Where `synchronous_standby_names` counts the relay, every commit of every application would wait
//! for Kafka, so the relay hides its flushed position there ([`StandbyStatusUpdate::without_flush`]): Postgres takes such a walsender for
//! no standby.
//!
//! [`StandbyStatusUpdate::without_flush`]: crate::postgres::replication::protocol::StandbyStatusUpdate::without_flush

use serde::Deserialize;

use super::provider::Provider;
use crate::postgres::{Client, QueryError, query};

/// Whom commits on this server wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct SynchronousStandbys {
    /// `synchronous_standby_names`.
    pub names: String,
    /// The `application_name` of each standby that is connected; those that the role may not see are missing.
    pub standbys: Vec<String>,
    /// Commits need a standby, and nothing is connected that could be one.
    pub none_connected: bool,
    /// Some commit has waited for seconds.
    pub commits_wait: bool,
}

/// Reads whom commits wait for.
pub async fn standbys(client: &Client) -> Result<SynchronousStandbys, QueryError> {
    query::read(client, "the synchronous standbys").json(statement!(server, synchronous_standbys), &[]).await
}

impl SynchronousStandbys {
    /// Whether a walsender of that name is among them, as Postgres compares names.
    pub fn count(&self, application: &str) -> bool {
        let mut rest = self.names.as_str();
        while let Some(start) = rest.find(|c: char| !c.is_whitespace() && !matches!(c, ',' | '(' | ')')) {
            rest = &rest[start..];
            let (name, after) = match rest.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
                None => rest.split_at(
                    rest.find(|c: char| c.is_whitespace() || matches!(c, ',' | '(' | ')' | '"')).unwrap_or(rest.len()),
                ),
            };
            if name == "*" || name.eq_ignore_ascii_case(application) {
                return true;
            }
            rest = after;
        }
        false
    }

    /// How commits are made to wait for real standbys alone.
    pub fn remedy(&self, provider: Provider) -> String {
        const NAME: &str = "synchronous_standby_names";
        if self.standbys.is_empty() {
            return format!(
                "name the standbys by their application_name (SELECT application_name FROM pg_stat_replication); where there is \
                 none: {}",
                provider.setting(NAME, "")
            );
        }
        let names: Vec<String> = self.standbys.iter().map(|name| format!("\"{name}\"")).collect();
        provider.setting(NAME, &format!("FIRST 1 ({})", names.join(", ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_counts_where_everybody_does_or_where_it_is_named() {
        let counts = |names: &str| SynchronousStandbys { names: names.into(), ..Default::default() }.count("walpost");
        for names in ["*", "\"*\"", "FIRST 1 (*)", "ANY 2 (s1, *)", "2 (s1,WalPost)", "s1, \"walpost\"", "s1 ,walpost"]
        {
            assert!(counts(names), "{names}");
        }
        for names in ["", " ", "s1", "FIRST 1 (s1, \"my walpost\")", "ANY 1 (walpost_2, s1)", "\"s1, walpost\"", "\""] {
            assert!(!counts(names), "{names}");
        }
    }

    #[test]
    fn the_remedy_names_the_standbys_that_are_there() {
        let seen = SynchronousStandbys { names: "*".into(), standbys: vec!["s-1".into()], ..Default::default() };
        let remedy = seen.remedy(Provider::Owner);
        assert!(remedy.starts_with("`ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (\"s-1\")'"), "{remedy}");
    }
}
