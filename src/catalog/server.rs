//! What the server is, what it allows, and what the connected role may do: the facts behind `doctor` and the start of a
//! relay. It only reads.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::TableFacts;
use super::provider::Provider;
use super::synchronous::{self, SynchronousStandbys};
use crate::postgres::{Client, QueryError, query};

/// The server as its settings and views describe it.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct ServerFacts {
    /// 170011 for 17.11.
    pub version: u32,
    pub version_text: String,
    pub in_recovery: bool,
    pub database: String,
    pub database_oid: u32,
    /// Of the database.
    pub encoding: String,
    /// Seconds since 1970 by the server's clock.
    pub clock: f64,
    /// Those of the settings that matter here and that this version has.
    pub settings: BTreeMap<String, ServerSetting>,
    /// The connected role is a superuser.
    pub superuser: bool,
    /// Roles, settings and functions that identify a provider.
    pub signs: BTreeSet<String>,
    /// Walsenders in use.
    pub senders_used: u32,
    pub slots: Vec<SlotSummary>,
    #[serde(skip)]
    pub synchronous: SynchronousStandbys,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ServerSetting {
    pub setting: String,
    pub unit: Option<String>,
    /// The configuration files hold another value, which a restart would bring into force.
    pub pending_restart: bool,
}

/// One of the server's replication slots, ours or another's.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct SlotSummary {
    pub name: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub database: Option<String>,
    pub active: bool,
    pub retained_bytes: Option<i64>,
}

impl ServerFacts {
    /// Who runs the server, and in whose words a remedy has to be said.
    pub fn provider(&self) -> Provider {
        Provider::recognise(&self.signs, self.superuser)
    }

    /// A setting's text, without its unit.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(|setting| setting.setting.as_str())
    }

    /// Whether this `wal_level` allows logical decoding. From version 19 on, `replica` does: the first logical slot enables
    /// decoding, so `effective_wal_level` says nothing until a slot exists.
    pub fn decodes_at(&self, wal_level: &str) -> bool {
        wal_level == "logical" || (wal_level == "replica" && self.version >= 190_000)
    }

    /// A setting that is a number, in its own unit.
    pub fn number(&self, name: &str) -> Option<i64> {
        self.setting(name)?.parse().ok()
    }

    /// The bytes of WAL that a slot may hold back; None: there is no bound.
    pub fn slot_wal_limit_bytes(&self) -> Option<u64> {
        self.number("max_slot_wal_keep_size").and_then(|megabytes| u64::try_from(megabytes).ok()).map(|mb| mb << 20)
    }

    /// After how many seconds of disuse the server invalidates a slot (18+); None: never.
    pub fn idle_slot_timeout_seconds(&self) -> Option<u64> {
        let unit = self.settings.get("idle_replication_slot_timeout")?.unit.as_deref();
        let seconds = match unit {
            Some("min") => 60,
            Some("h") => 3600,
            _ => 1,
        };
        self.number("idle_replication_slot_timeout")
            .and_then(|value| u64::try_from(value).ok())
            .filter(|value| *value > 0)
            .map(|value| value.saturating_mul(seconds))
    }
}

/// Reads the server's facts.
pub async fn server(client: &Client) -> Result<ServerFacts, QueryError> {
    let server = query::read(client, "the server's settings").json(statement!(server, server), &[]).await?;
    Ok(ServerFacts { synchronous: synchronous::standbys(client).await?, ..server })
}

/// The value that the configuration files hold for a setting that waits for a restart; None where the role may not see
/// it, which is no error: few may.
pub async fn pending_setting(client: &Client, name: &str) -> Option<String> {
    query::read(client, name).one(statement!(server, pending_setting), &[&name]).await.ok()
}

/// What the connected role may do. None: the object does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RoleFacts {
    pub name: String,
    pub superuser: bool,
    /// The role's own REPLICATION attribute.
    pub replication: bool,
    pub bypass_row_security: bool,
    /// Member of a role by which a managed host gives the right to replicate.
    pub replication_member: bool,
    /// CREATE on the database, which a new publication or schema needs.
    pub create_in_database: bool,
    pub table_schema_usage: Option<bool>,
    pub table_select: Option<bool>,
    pub table_owner: Option<bool>,
    pub walpost_usage: Option<bool>,
    /// Privileges on `walpost.checkpoint` that are missing; None: there is no such table.
    pub checkpoint_missing: Option<Vec<String>>,
    /// Privileges on `walpost.parked_messages` that are missing; None: there is no such table.
    pub parked_missing: Option<Vec<String>>,
}

/// Reads the role's rights.
pub async fn role(client: &Client, table: Option<&TableFacts>) -> Result<RoleFacts, QueryError> {
    let (schema, oid) = table.map_or(("", 0), |table| (table.schema.as_str(), table.oid));
    query::read(client, "the role's privileges").json(statement!(server, role), &[&schema, &oid]).await
}

/// Who follows this server's log physically, or a slot that waits for such a one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct PhysicalReplica {
    /// Its physical slot.
    pub slot: Option<String>,
    pub application: Option<String>,
    pub address: Option<String>,
    pub attached: bool,
    /// Its state may not be seen by this role.
    pub hidden: bool,
    /// It applies the log: an archiver does not.
    pub replays: bool,
    /// It tells which transactions it needs (`hot_standby_feedback`).
    pub feedback: bool,
    /// It has told what logical slots of its own need: copies of ours, as a rule.
    pub has_logical_slots: bool,
}

impl PhysicalReplica {
    /// A standby that is connected now. One whose state is hidden counts where its slot shows that it is one.
    pub fn is_standby(&self) -> bool {
        self.attached && (self.replays || self.feedback)
    }
}

/// Reads who follows this server.
pub async fn followers(client: &Client) -> Result<Vec<PhysicalReplica>, QueryError> {
    query::read(client, "the standbys").json(statement!(server, standbys), &[]).await
}

/// Whether there is a role of that name.
pub async fn role_exists(client: &Client, name: &str) -> Result<bool, QueryError> {
    query::read(client, "the roles").one("SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = $1)", &[&name]).await
}

/// Whether the role has the attributes LOGIN and REPLICATION.
pub async fn role_replicates(client: &Client, role: &str) -> Result<bool, QueryError> {
    let statement = "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = $1::text AND rolcanlogin AND rolreplication)";
    query::read(client, "the roles").one(statement, &[&role]).await
}

/// How a session runs, as the server sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionEncryption {
    /// The TLS version; None: unencrypted.
    pub tls: Option<String>,
    /// A Unix socket or the loopback interface.
    pub local: bool,
}

/// Reads how this session runs.
pub async fn link(client: &Client) -> Result<SessionEncryption, QueryError> {
    let (tls, local) = query::read(client, "pg_stat_ssl").one(statement!(server, link), &[]).await?;
    Ok(SessionEncryption { tls, local })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(settings: &[(&str, &str, Option<&str>)]) -> ServerFacts {
        let settings = settings
            .iter()
            .map(|(name, setting, unit)| {
                let setting =
                    ServerSetting { setting: (*setting).into(), unit: unit.map(str::to_owned), pending_restart: false };
                ((*name).to_owned(), setting)
            })
            .collect();
        ServerFacts {
            version: 180_000,
            version_text: "18.0".into(),
            in_recovery: false,
            database: "app".into(),
            database_oid: 5,
            encoding: "UTF8".into(),
            clock: 0.0,
            settings,
            superuser: false,
            signs: Default::default(),
            senders_used: 0,
            slots: Vec::new(),
            synchronous: SynchronousStandbys::default(),
        }
    }

    #[test]
    fn minus_one_is_no_bound_on_wal() {
        assert_eq!(facts(&[("max_slot_wal_keep_size", "-1", Some("MB"))]).slot_wal_limit_bytes(), None);
        assert_eq!(facts(&[("max_slot_wal_keep_size", "64", Some("MB"))]).slot_wal_limit_bytes(), Some(64 << 20));
    }

    #[test]
    fn the_idle_slot_timeout_is_read_in_its_unit_and_zero_is_never() {
        let timeout =
            |value, unit| facts(&[("idle_replication_slot_timeout", value, unit)]).idle_slot_timeout_seconds();
        assert_eq!(timeout("0", Some("s")), None);
        assert_eq!(timeout("90", Some("s")), Some(90));
        assert_eq!(timeout("2", Some("min")), Some(120));
        assert_eq!(facts(&[]).idle_slot_timeout_seconds(), None);
    }
}
