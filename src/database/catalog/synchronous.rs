//! Inspects synchronous replication. Postgres can treat any WAL sender that reports a flushed position as a synchronous
//! standby, even one that reads a logical slot. If `synchronous_standby_names` matched the relay, every commit of every
//! application would wait for Kafka. In that case the relay omits its flushed position
//! ([`StandbyStatusUpdate::without_flush`]), which disqualifies it as a standby.
//!
//! [`StandbyStatusUpdate::without_flush`]: crate::postgres::replication::protocol::StandbyStatusUpdate::without_flush

use serde::Deserialize;

use super::provider::Provider;
use crate::postgres::{Client, QueryError, query};

/// The standby servers for which commits on this server wait.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct SynchronousStandbys {
    /// `synchronous_standby_names`.
    pub names: String,
    /// The `application_name` of each connected standby that the role can see.
    pub standbys: Vec<String>,
    /// Whether commits need a standby while no candidate is connected.
    pub none_connected: bool,
    /// Whether a commit has been waiting for several seconds.
    pub commits_wait: bool,
}

/// Reads the state of synchronous replication.
pub(crate) async fn standbys(client: &Client) -> Result<SynchronousStandbys, QueryError> {
    let server = query::read(client, "the synchronous standbys").recurring();
    // A relay asks every second, and planning a query on the views takes milliseconds.
    if server.one("SELECT current_setting('synchronous_standby_names') = ''", &[]).await? {
        return Ok(SynchronousStandbys::default());
    }
    server.json(statement!(server, synchronous_standbys), &[]).await
}

impl SynchronousStandbys {
    /// Returns whether a commit can have to wait for a standby.
    pub fn are_configured(&self) -> bool {
        !self.names.is_empty()
    }

    /// Returns whether `synchronous_standby_names` matches this application name, by the rules of Postgres.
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

    /// Explains how to make commits wait only for real standby servers.
    pub fn remedy(&self, provider: Provider) -> String {
        const NAME: &str = "synchronous_standby_names";
        if self.standbys.is_empty() {
            return format!(
                "list the standby servers by their application_name (SELECT application_name FROM \
                 pg_stat_replication); if there are none: {}",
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
    fn a_relay_is_a_synchronous_standby_if_a_wildcard_or_its_name_is_listed() {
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
    fn the_remedy_names_the_connected_standbys() {
        let seen = SynchronousStandbys { names: "*".into(), standbys: vec!["s-1".into()], ..Default::default() };
        let remedy = seen.remedy(Provider::Owner);
        assert!(remedy.starts_with("`ALTER SYSTEM SET synchronous_standby_names = 'FIRST 1 (\"s-1\")'"), "{remedy}");
    }
}
