//! Reads the server's configuration and the connected role's privileges, for `doctor` and for the start of a relay.
//! This module changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::TableFacts;
use super::provider::Provider;
use super::synchronous::{self, SynchronousStandbys};
use crate::diagnosis::Diagnosis;
use crate::postgres::{Client, QueryError, query};

/// The oldest supported version, which is the first with logical messages in pgoutput and with slot statistics.
pub(crate) const OLDEST_VERSION: u32 = 140_000;

/// The server as its settings and system views describe it.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct ServerFacts {
    /// The version as a number, such as 170011 for 17.11.
    pub version: u32,
    pub version_text: String,
    pub in_recovery: bool,
    pub database: String,
    pub database_oid: u32,
    /// The encoding of the database.
    pub encoding: String,
    /// The server's clock, in Unix time.
    pub clock: f64,
    /// The settings that are relevant to walpost and exist in this version.
    pub settings: BTreeMap<String, ServerSetting>,
    /// The name of the connected role.
    pub role: String,
    /// Whether the connected role is a superuser.
    pub superuser: bool,
    /// Roles, settings, functions and sessions that identify a provider.
    pub signs: BTreeSet<String>,
    /// The number of WAL senders in use.
    pub senders_used: u32,
    pub slots: Vec<SlotSummary>,
    #[serde(skip)]
    pub synchronous: SynchronousStandbys,
}

/// A row of `pg_settings`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ServerSetting {
    pub setting: String,
    pub unit: Option<String>,
    /// Whether the configuration files contain a different value that takes effect after a restart.
    pub pending_restart: bool,
}

/// A summary of any replication slot on the server, including those of other programs.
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
    /// Returns the server's provider, which determines the wording of remedies.
    pub fn provider(&self) -> Provider {
        Provider::detect(&self.signs, self.superuser)
    }

    /// Returns the value of a setting, without its unit.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(|setting| setting.setting.as_str())
    }

    /// Returns whether this `wal_level` allows logical decoding. From version 19 on, `replica` does, because the first
    /// logical slot enables decoding. `effective_wal_level` is therefore uninformative until a slot exists.
    pub fn decodes_at(&self, wal_level: &str) -> bool {
        wal_level == "logical" || (wal_level == "replica" && self.version >= 190_000)
    }

    /// Returns a diagnosis if `wal_level` does not allow logical decoding.
    pub(crate) fn without_decoding(&self) -> Option<Diagnosis> {
        let level = self.settings.get("wal_level").filter(|level| !self.decodes_at(&level.setting))?;
        let pending = if level.pending_restart { " (a new value takes effect at the next restart)" } else { "" };
        let reason =
            format!("wal_level is {}, but logical decoding requires wal_level = logical{pending}", level.setting);
        Some(Diagnosis::new(reason, self.provider().logical_decoding()))
    }

    /// Returns the value of a numeric setting, in the setting's own unit.
    pub fn number(&self, name: &str) -> Option<i64> {
        self.setting(name)?.parse().ok()
    }

    /// Returns the slot through which this standby replicates.
    pub fn physical_slot(&self) -> Option<&str> {
        self.setting("primary_slot_name").filter(|slot| !slot.is_empty())
    }

    /// Returns the slots in `synchronized_standby_slots` that no standby is reading.
    pub fn unread_standby_slots(&self) -> Vec<&str> {
        let listed = self.setting("synchronized_standby_slots").unwrap_or_default().split(',');
        let is_read = |name: &str| self.slots.iter().any(|slot| slot.name == name && slot.active);
        listed.map(|name| name.trim().trim_matches('"')).filter(|name| !name.is_empty() && !is_read(name)).collect()
    }

    /// Returns how many bytes of WAL a slot may retain, or `None` if there is no limit.
    pub fn slot_wal_limit_bytes(&self) -> Option<u64> {
        self.number("max_slot_wal_keep_size").and_then(|megabytes| u64::try_from(megabytes).ok()).map(|mb| mb << 20)
    }

    /// Returns the number of seconds after which Postgres 18 and later invalidate an idle slot, or `None` if they never
    /// do.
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

/// A server as a member of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MemberFacts {
    /// Identifies the running server, which several host names can lead to.
    pub instance: String,
    /// Whether it is streaming WAL from another server.
    pub receives_wal: bool,
}

/// Reads the server's place in its cluster.
pub async fn member(client: &Client) -> Result<MemberFacts, QueryError> {
    let read = query::read(client, "the WAL receiver");
    let statement = |receives_wal| statement!(server, member).replace("{receives_wal}", receives_wal);
    match read.json(&statement("EXISTS (SELECT FROM pg_stat_wal_receiver)"), &[]).await {
        // feature_not_supported: Aurora's replicas share the primary's storage.
        Err(error) if error.sqlstate() == Some("0A000") => read.json(&statement("pg_is_in_recovery()"), &[]).await,
        member => member,
    }
}

/// Returns the value that a setting will have after a restart. Returns `None` if the role may not read the
/// configuration files, which is the usual case.
pub async fn pending_setting(client: &Client, name: &str) -> Option<String> {
    query::read(client, name).one(statement!(server, pending_setting), &[&name]).await.ok()
}

/// The attributes and privileges of the connected role. A field is `None` if its object does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct RoleFacts {
    pub name: String,
    pub superuser: bool,
    /// The role's own REPLICATION attribute.
    pub replication: bool,
    /// Whether it is a member of a role through which a provider grants the replication privilege.
    pub replication_member: bool,
    pub table_schema_usage: Option<bool>,
    pub table_select: Option<bool>,
}

/// Reads the role's attributes and privileges.
pub async fn role(client: &Client, table: Option<&TableFacts>) -> Result<RoleFacts, QueryError> {
    let (schema, oid) = table.map_or(("", 0), |table| (table.schema.as_str(), table.oid));
    query::read(client, "the role's privileges").json(statement!(server, role), &[&schema, &oid]).await
}

/// A physical replica of this server, or a physical slot that waits for one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct PhysicalReplica {
    /// Its physical slot.
    pub slot: Option<String>,
    pub application: Option<String>,
    pub address: Option<String>,
    pub attached: bool,
    /// Whether its state is hidden from this role.
    pub hidden: bool,
    /// Whether it replays the WAL, which an archiver does not.
    pub replays: bool,
    /// Whether it reports which transactions it needs (`hot_standby_feedback`).
    pub feedback: bool,
    /// Whether it reports logical slots of its own, which are usually synchronized copies of this server's slots.
    pub has_logical_slots: bool,
}

impl PhysicalReplica {
    /// Returns whether this is a connected standby server. If its state is hidden, its slot's feedback decides.
    pub fn is_standby(&self) -> bool {
        self.attached && (self.replays || self.feedback)
    }

    /// Returns whether this is a connected standby, or a client that this role cannot tell from one.
    pub fn may_be_standby(&self) -> bool {
        self.is_standby() || self.hidden
    }

    /// Returns a name by which an operator can recognize it.
    pub fn label(&self) -> String {
        let application = self.application.as_deref().filter(|name| !name.is_empty());
        let name = self.slot.as_deref().or(application).unwrap_or("(unnamed)");
        match &self.address {
            Some(address) => format!("{name} at {address}"),
            None => name.to_owned(),
        }
    }
}

/// Reads the physical replicas of this server.
pub async fn followers(client: &Client) -> Result<Vec<PhysicalReplica>, QueryError> {
    query::read(client, "the standbys").json(statement!(server, standbys), &[]).await
}

/// Returns whether a role of that name exists.
pub async fn role_exists(client: &Client, name: &str) -> Result<bool, QueryError> {
    query::read(client, "the roles").one("SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = $1)", &[&name]).await
}

/// Returns the session's role if it cannot grant the relay's privileges for this table.
pub(crate) async fn role_without_grant_option(client: &Client, table_oid: u32) -> Result<Option<String>, QueryError> {
    query::read(client, "the role's privileges")
        .first(statement!(server, role_without_grant_option), &[&table_oid])
        .await
}

/// Returns whether the role has the attributes LOGIN and REPLICATION.
pub async fn role_replicates(client: &Client, role: &str) -> Result<bool, QueryError> {
    let statement = "SELECT EXISTS (SELECT FROM pg_roles WHERE rolname = $1::text AND rolcanlogin AND rolreplication)";
    query::read(client, "the roles").one(statement, &[&role]).await
}

/// Whether a session is encrypted or local, as the server sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionEncryption {
    /// The TLS version, or `None` if the session is unencrypted.
    pub tls: Option<String>,
    /// Whether the session uses a Unix socket or the loopback interface.
    pub local: bool,
}

/// Reads the encryption of this session.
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
            database: "app".into(),
            database_oid: 5,
            encoding: "UTF8".into(),
            settings,
            role: "relay".into(),
            ..ServerFacts::default()
        }
    }

    #[test]
    fn minus_one_means_unlimited_wal_retention() {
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
