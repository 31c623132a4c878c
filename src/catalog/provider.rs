//! Who runs the server, as far as SQL tells, and how settings are made and rights given there: where a provider runs it, ALTER
//! SYSTEM is refused, and there is no superuser. The sources for these texts are in `docs/providers.md`.

use std::collections::BTreeSet;

/// Who runs the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Provider {
    /// Self-hosted, or an unknown provider.
    Owner,
    Rds,
    Aurora,
    CloudSql,
    AlloyDb,
    Azure,
    Supabase,
    Neon,
    CloudNativePg,
}

impl Provider {
    /// `signs` are those that `statement!(server, server)` looks for. To a superuser the server is its own: roles of a provider come along
    /// with a dump. The operator of Kubernetes writes the configuration whichever role asks.
    pub fn recognise(signs: &BTreeSet<String>, superuser: bool) -> Provider {
        let has = |sign: &str| signs.contains(sign);
        match () {
            () if has("cnpg.config_sha256") => Provider::CloudNativePg,
            () if superuser => Provider::Owner,
            () if has("aurora_version") => Provider::Aurora,
            () if has("rds_superuser") || has("rds.logical_replication") => Provider::Rds,
            () if has("alloydbsuperuser") || has("alloydb.logical_decoding") => Provider::AlloyDb,
            () if has("cloudsqlsuperuser") || has("cloudsql.logical_decoding") => Provider::CloudSql,
            () if has("azure_pg_admin") => Provider::Azure,
            () if has("neon_superuser") => Provider::Neon,
            () if has("supabase_admin") => Provider::Supabase,
            () => Provider::Owner,
        }
    }

    /// None: nobody but its owner, as far as that can be seen.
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
        })
    }

    /// How a setting that takes a reload is made, as a clause. `value` is without quotes.
    pub fn setting(self, name: &str, value: &str) -> String {
        match self {
            Provider::Owner => {
                let [set, reload] = set_and_reload(name, value);
                format!("`{set}`, then `{reload}`")
            }
            Provider::Rds => format!("set {name} = {value} in the instance's parameter group"),
            Provider::Aurora => format!("set {name} = {value} in the cluster's parameter group"),
            Provider::CloudSql | Provider::AlloyDb => format!("set the instance's database flag {name} = {value}"),
            Provider::Azure => format!("set {name} = {value} among the server parameters"),
            Provider::Supabase => format!("set {name} = {value} with Supabase's command line (postgres-config update)"),
            Provider::Neon => format!("ask Neon's support for {name} = {value}"),
            Provider::CloudNativePg => {
                format!("set {name}: \"{value}\" under spec.postgresql.parameters of the Cluster")
            }
        }
    }

    /// How `wal_level` becomes logical.
    pub fn logical_decoding(self) -> &'static str {
        match self {
            Provider::Owner => "`ALTER SYSTEM SET wal_level = logical`, then restart the server",
            Provider::Rds => {
                "set rds.logical_replication = 1 in the instance's parameter group, then reboot the instance"
            }
            Provider::Aurora => {
                "set rds.logical_replication = 1 in the cluster's parameter group, then reboot the writer"
            }
            Provider::CloudSql => "set the database flag cloudsql.logical_decoding = on, which restarts the instance",
            Provider::AlloyDb => "set the database flag alloydb.logical_decoding = on, which restarts the instance",
            Provider::Azure => "set wal_level = logical among the server parameters, then restart the server",
            Provider::Supabase => "ask Supabase's support: projects have wal_level = logical from the beginning",
            Provider::Neon => "enable logical replication in the project's settings, which restarts its computes",
            Provider::CloudNativePg => {
                "set wal_level: \"logical\" under spec.postgresql.parameters of the Cluster; the operator restarts it"
            }
        }
    }

    /// How a role gets the right to replicate. `role` is quoted where that is needed.
    pub fn replication_right(self, role: &str) -> String {
        match self {
            Provider::Owner => format!("`ALTER ROLE {role} REPLICATION`, as a superuser"),
            Provider::Rds | Provider::Aurora => format!(
                "`GRANT rds_replication TO {role}`, as the master user; where the role logs in by IAM also set \
                rds.iam_auth_for_replication = 1 in the parameter group"
            ),
            Provider::CloudSql | Provider::AlloyDb | Provider::Azure => {
                format!("`ALTER ROLE {role} REPLICATION`, as the admin user")
            }
            Provider::Supabase => {
                format!(
                    "`ALTER ROLE {role} REPLICATION`, as postgres (before PostgreSQL 17: let the relay connect as postgres)"
                )
            }
            Provider::Neon => {
                "create the relay's role in Neon's console or by its API: one that was created by SQL cannot replicate"
                    .to_owned()
            }
            Provider::CloudNativePg => {
                format!(
                    "set replication: true for {role} under spec.managed.roles of the Cluster, or `ALTER ROLE {role} REPLICATION`"
                )
            }
        }
    }

    /// What a standby needs so that marked slots are copied to it, as lines; None where standbys are managed by the provider, or
    /// take over with the disk and all slots on it.
    pub fn standby_settings(self, physical_slot: &str) -> Option<String> {
        let slot = crate::names::quote_literal(physical_slot);
        match self {
            Provider::Owner => Some(format!(
                "wal_level = logical  # takes a restart, the others a reload; not needed from PostgreSQL 19 on\nsync_replication_slots = on\nhot_standby_feedback = on\n\
                primary_slot_name = {slot}\nprimary_conninfo = '... dbname=postgres'  # as it is, with a dbname"
            )),
            Provider::Rds => Some(
                "in the replica's parameter group: rds.logical_replication = 1 (takes a reboot), sync_replication_slots = 1, \
                hot_standby_feedback = 1, and rds.logical_slot_sync_dbname = a database that exists"
                    .to_owned(),
            ),
            Provider::Azure => {
                Some(
                    "among the server parameters: wal_level = logical (takes a restart), sync_replication_slots = on, \
                    hot_standby_feedback = on"
                        .to_owned(),
                )
            }
            Provider::CloudNativePg => Some(
                "spec.replicationSlots.highAvailability.synchronizeLogicalDecoding: true, and under \
                spec.postgresql.parameters: sync_replication_slots: \"on\", hot_standby_feedback: \"on\""
                    .to_owned(),
            ),
            Provider::Aurora | Provider::CloudSql | Provider::AlloyDb | Provider::Supabase | Provider::Neon => None,
        }
    }
}

/// How the owner of a server makes a setting that takes a reload. Two statements, because ALTER SYSTEM runs in no transaction, not even in
/// that of one text with several.
pub fn set_and_reload(name: &str, value: &str) -> [String; 2] {
    [format!("ALTER SYSTEM SET {name} = {}", crate::names::quote_literal(value)), "SELECT pg_reload_conf()".to_owned()]
}

#[cfg(test)]
mod tests {
    use super::Provider::{self, *};

    fn of(signs: &[&str]) -> Provider {
        Provider::recognise(&signs.iter().map(|sign| (*sign).to_owned()).collect(), false)
    }

    /// What each of them shows by its manual.
    #[test]
    fn each_is_known_by_its_signs() {
        let cases: [(&[&str], Provider); 9] = [
            (&[], Owner),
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
    fn a_superuser_owns_the_server_whatever_a_dump_has_left_in_it() {
        let left = ["rds_superuser".to_owned()].into();
        assert_eq!(Provider::recognise(&left, true), Owner);
        let operated = ["cnpg.config_sha256".to_owned()].into();
        assert_eq!(Provider::recognise(&operated, true), CloudNativePg);
    }

    #[test]
    fn nobody_is_told_to_do_what_is_refused_there() {
        for provider in [Rds, Aurora, CloudSql, AlloyDb, Azure, Supabase, Neon, CloudNativePg] {
            let said = [
                provider.setting("max_slot_wal_keep_size", "50GB"),
                provider.logical_decoding().to_owned(),
                provider.replication_right("relay"),
                provider.standby_settings("standby_1").unwrap_or_default(),
            ];
            assert!(provider.name().is_some());
            assert!(said.iter().all(|text| !text.contains("ALTER SYSTEM") && !text.contains("superuser")), "{said:?}");
        }
    }
}
