//! Detects the hosting provider of a server, and words remedies in that provider's terms. A managed server refuses
//! `ALTER SYSTEM` and has no superuser. `docs/providers.md` describes each provider.

use std::collections::BTreeSet;

/// The provider that operates a Postgres server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// The server is self-hosted, or its provider is unknown.
    Owner,
    Rds,
    Aurora,
    CloudSql,
    AlloyDb,
    Azure,
    Supabase,
    Neon,
    CloudNativePg,
    Patroni,
}

impl Provider {
    /// Detects the provider from the `signs` that `statement!(server, server)` looks for. A server on which the role is
    /// a superuser is considered self-hosted, because a dump can carry over a provider's roles. The exceptions are
    /// CloudNativePG and Patroni, which write the configuration regardless of the role, and Aurora, whose function no
    /// dump contains.
    pub fn detect(signs: &BTreeSet<String>, superuser: bool) -> Provider {
        let has = |sign: &str| signs.contains(sign);
        match () {
            () if has("cnpg.config_sha256") => Provider::CloudNativePg,
            () if superuser && has("patroni") => Provider::Patroni,
            () if has("aurora_version") => Provider::Aurora,
            () if superuser => Provider::Owner,
            () if has("rds_superuser") || has("rds.logical_replication") => Provider::Rds,
            () if has("alloydbsuperuser") || has("alloydb.logical_decoding") => Provider::AlloyDb,
            () if has("cloudsqlsuperuser") || has("cloudsql.logical_decoding") => Provider::CloudSql,
            () if has("azure_pg_admin") => Provider::Azure,
            () if has("neon_superuser") => Provider::Neon,
            () if has("supabase_admin") => Provider::Supabase,
            () if has("patroni") => Provider::Patroni,
            () => Provider::Owner,
        }
    }

    /// Returns the provider's name, or `None` for a self-hosted server.
    pub fn name(self) -> Option<&'static str> {
        Some(match self {
            Provider::Owner => return None,
            Provider::Rds => "Amazon RDS",
            Provider::Aurora => "Amazon Aurora",
            Provider::CloudSql => "Google Cloud SQL",
            Provider::AlloyDb => "Google AlloyDB",
            Provider::Azure => "Azure Database for PostgreSQL",
            Provider::Supabase => "Supabase",
            Provider::Neon => "Neon",
            Provider::CloudNativePg => "CloudNativePG",
            Provider::Patroni => "Patroni",
        })
    }

    /// Returns a clause that explains how to change a setting that needs a reload. `value` must not be quoted.
    pub fn setting(self, name: &str, value: &str) -> String {
        match self {
            Provider::Owner => {
                let [set, reload] = set_and_reload(name, value);
                format!("`{set}`, then `{reload}`")
            }
            Provider::Patroni => {
                format!("set {name}: '{value}' under postgresql.parameters with `patronictl edit-config`")
            }
            Provider::Rds => format!("set {name} = {value} in the instance's parameter group"),
            Provider::Aurora => format!("set {name} = {value} in the cluster's parameter group"),
            Provider::CloudSql | Provider::AlloyDb => format!("set the instance's database flag {name} = {value}"),
            Provider::Azure => format!("set {name} = {value} in the server parameters"),
            Provider::Supabase => format!("set {name} = {value} with the Supabase CLI (postgres-config update)"),
            Provider::Neon => format!("ask Neon's support to set {name} = {value}"),
            Provider::CloudNativePg => {
                format!("set {name}: \"{value}\" under spec.postgresql.parameters of the Cluster")
            }
        }
    }

    /// Like [`Provider::setting`], for a quantity. Parameter groups and database flags take only a number, which is in
    /// the setting's own unit.
    pub fn quantity(self, name: &str, with_unit: &str, number: u64) -> String {
        match self {
            Provider::Rds | Provider::Aurora | Provider::CloudSql | Provider::AlloyDb | Provider::Azure => {
                self.setting(name, &number.to_string())
            }
            _ => self.setting(name, with_unit),
        }
    }

    /// Explains how to limit the WAL that a slot retains. Returns `None` if the provider does not let its users do so.
    pub fn wal_limit(self, megabytes: u64) -> Option<String> {
        if matches!(self, Provider::Azure | Provider::CloudSql | Provider::AlloyDb) {
            return None;
        }
        let with_unit =
            if megabytes.is_multiple_of(1024) { format!("{}GB", megabytes / 1024) } else { format!("{megabytes}MB") };
        Some(self.quantity("max_slot_wal_keep_size", &with_unit, megabytes))
    }

    /// Explains how to set `wal_level` to `logical`.
    pub fn logical_decoding(self) -> &'static str {
        match self {
            Provider::Owner => "`ALTER SYSTEM SET wal_level = logical`, then restart the server",
            Provider::Patroni => "`patronictl edit-config --pg wal_level=logical`, then restart every member",
            Provider::Rds => {
                "set rds.logical_replication = 1 in the instance's parameter group, then reboot the instance"
            }
            Provider::Aurora => {
                "set rds.logical_replication = 1 in the cluster's parameter group, then reboot the writer"
            }
            Provider::CloudSql => "set the database flag cloudsql.logical_decoding = on, which restarts the instance",
            Provider::AlloyDb => "set the database flag alloydb.logical_decoding = on, which restarts the instance",
            Provider::Azure => "set wal_level = logical in the server parameters, then restart the server",
            Provider::Supabase => "ask Supabase's support, because projects normally have wal_level = logical",
            Provider::Neon => "enable logical replication in the project's settings, which restarts its computes",
            Provider::CloudNativePg => {
                "set wal_level: \"logical\" under spec.postgresql.parameters of the Cluster; the operator restarts it"
            }
        }
    }

    /// Explains how to grant a role the replication privilege. `role` must already be quoted if necessary.
    pub fn replication_right(self, role: &str) -> String {
        match self {
            Provider::Owner | Provider::Patroni => format!("`ALTER ROLE {role} REPLICATION`, as a superuser"),
            Provider::Rds | Provider::Aurora => format!(
                "`GRANT rds_replication TO {role}`, as the master user; if the role logs in with IAM, also set \
                 rds.iam_auth_for_replication = 1 in the parameter group"
            ),
            Provider::CloudSql | Provider::AlloyDb | Provider::Azure => {
                format!("`ALTER ROLE {role} REPLICATION`, as the admin user")
            }
            Provider::Supabase => {
                format!(
                    "`ALTER ROLE {role} REPLICATION`, as postgres (before PostgreSQL 17: let the relay connect as \
                     postgres)"
                )
            }
            Provider::Neon => "create the relay's role in Neon's console or with its API, because a role that was \
                               created with SQL cannot replicate"
                .to_owned(),
            Provider::CloudNativePg => {
                format!(
                    "set replication: true for {role} under spec.managed.roles of the Cluster, or `ALTER ROLE {role} \
                     REPLICATION`"
                )
            }
        }
    }

    /// Explains how to make commits wait for a standby, whichever server is the primary.
    pub fn synchronous_replication(self) -> &'static str {
        match self {
            Provider::Owner => {
                "on every server, list the other servers in synchronous_standby_names, as in 'ANY 1 (db2, db3)'. \
                 Commits then wait while none of them is connected"
            }
            Provider::Patroni => "`patronictl edit-config --set synchronous_mode=true`",
            _ => "use the provider's synchronous replication for every standby that can be promoted",
        }
    }

    /// Returns whether a failover promotes a standby, as opposed to moving the disk with all its slots.
    pub fn promotes_standbys(self) -> bool {
        self.standby_settings("").is_some()
    }

    /// Returns the settings that a standby server needs to synchronize failover slots. Returns `None` if the provider
    /// manages the standbys, or if they take over the primary's disk with all its slots.
    pub fn standby_settings(self, physical_slot: &str) -> Option<String> {
        let slot = crate::names::quote_literal(physical_slot);
        match self {
            Provider::Owner => Some(format!(
                "wal_level = logical  # needs a restart, the others a reload; not needed from PostgreSQL 19 on\n\
                 sync_replication_slots = on\nhot_standby_feedback = on\nprimary_slot_name = {slot}\nprimary_conninfo \
                 = '... dbname=postgres'  # the current value, with a dbname added"
            )),
            Provider::Patroni => {
                Some("patronictl edit-config --pg sync_replication_slots=on --pg hot_standby_feedback=on".to_owned())
            }
            Provider::Rds => Some(
                "in the replica's parameter group: rds.logical_replication = 1 (needs a reboot), \
                 sync_replication_slots = 1, hot_standby_feedback = 1, and rds.logical_slot_sync_dbname = an existing \
                 database"
                    .to_owned(),
            ),
            Provider::Azure => Some(
                "in the server parameters: wal_level = logical (needs a restart), sync_replication_slots = on, \
                 hot_standby_feedback = on"
                    .to_owned(),
            ),
            Provider::CloudNativePg => Some(
                "spec.replicationSlots.highAvailability.synchronizeLogicalDecoding: true, and under \
                spec.postgresql.parameters: sync_replication_slots: \"on\", hot_standby_feedback: \"on\""
                    .to_owned(),
            ),
            Provider::Aurora | Provider::CloudSql | Provider::AlloyDb | Provider::Supabase | Provider::Neon => None,
        }
    }
}

/// Returns the statements that change and reload a setting on a self-hosted server. They must be sent separately,
/// because `ALTER SYSTEM` cannot run in a transaction, even an implicit one.
pub(crate) fn set_and_reload(name: &str, value: &str) -> [String; 2] {
    [format!("ALTER SYSTEM SET {name} = {}", crate::names::quote_literal(value)), "SELECT pg_reload_conf()".to_owned()]
}

#[cfg(test)]
mod tests {
    use super::Provider::{self, *};

    fn of(signs: &[&str]) -> Provider {
        Provider::detect(&signs.iter().map(|sign| (*sign).to_owned()).collect(), false)
    }

    /// The signs are taken from each provider's manual.
    #[test]
    fn each_provider_is_detected() {
        let cases: [(&[&str], Provider); 10] = [
            (&[], Owner),
            (&["patroni"], Patroni),
            (&["rds_superuser", "rds_replication", "rds.logical_replication"], Rds),
            (&["rds_superuser", "rds_replication", "rds.logical_replication", "aurora_version"], Aurora),
            (&["cloudsqlsuperuser", "cloudsql.logical_decoding"], CloudSql),
            (&["alloydbsuperuser", "alloydb.logical_decoding"], AlloyDb),
            (&["azure_pg_admin"], Azure),
            (&["supabase_admin"], Supabase),
            (&["neon_superuser"], Neon),
            (&["cnpg.config_sha256"], CloudNativePg),
        ];
        for (signs, provider) in cases {
            assert_eq!(of(signs), provider, "{signs:?}");
        }
    }

    #[test]
    fn a_superuser_implies_a_self_managed_server_despite_restored_provider_roles() {
        let left = ["rds_superuser".to_owned()].into();
        assert_eq!(Provider::detect(&left, true), Owner);
        let operated = ["cnpg.config_sha256".to_owned()].into();
        assert_eq!(Provider::detect(&operated, true), CloudNativePg);
    }

    #[test]
    fn remedies_avoid_commands_that_the_provider_refuses() {
        for provider in [Rds, Aurora, CloudSql, AlloyDb, Azure, Supabase, Neon, CloudNativePg] {
            let said = [
                provider.wal_limit(51_200).unwrap_or_default(),
                provider.logical_decoding().to_owned(),
                provider.replication_right("relay"),
                provider.standby_settings("standby_1").unwrap_or_default(),
            ];
            assert!(provider.name().is_some());
            assert!(said.iter().all(|text| !text.contains("ALTER SYSTEM") && !text.contains("superuser")), "{said:?}");
        }
    }
}
