//! Creates the replication slot.

use super::scheduled::ScheduledPlan;
use super::{APPLICATION_NAME, Setup, first_rows};
use crate::config::Outbox;
use crate::database::catalog::server::{self, ServerFacts};
use crate::database::catalog::{Inspection, TableFacts, slot};
use crate::database::rows::reader::TableReader;
use crate::database::slot_admin::{CREATION_TIMEOUT, wait_for_creation};
use crate::database::state::pre_slot_rows::SlotCreationSnapshot;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::names::quote_ident;
use crate::postgres::{Client, Connector};
use crate::units::Lsn;

impl Setup<'_> {
    /// An owner who may not create a slot still creates the objects that follow it, because the relay's role cannot.
    pub(super) async fn create_slots_and_objects(&mut self, outbox: &Outbox, scheduled: &ScheduledPlan) -> Fallible {
        let slots = match self.args.shards {
            Some(count) => self.reshard(outbox, count).await,
            None => self.each_shard(outbox).await,
        };
        match &slots {
            Ok(()) => self.abandon_take_over(outbox).await?,
            Err(error) if error.cause::<slot::SlotError>().is_some() && error.kind() == FailureKind::NotPermitted => {}
            Err(_) => return slots,
        }
        // A printed script already has the remaining steps.
        if self.args.print {
            return slots;
        }
        self.install(outbox).await?;
        self.prepare_waiting_rows(outbox).await?;
        self.apply_scheduled(outbox, scheduled).await?;
        slots
    }

    /// Creates the slot if necessary. If it creates the slot and can identify the older rows, it returns them.
    pub(super) async fn ensure_slot(
        &mut self,
        outbox: &Outbox,
        server: &ServerFacts,
        database: &Inspection,
        recreate: bool,
    ) -> Fallible<Option<SlotCreationSnapshot>> {
        let new_tables = self.tables_with_first_rows(outbox, database).await?;
        let client = self.client;
        let out = &mut self.out;
        let name = &outbox.postgres.slot;
        if let Some(existing) = &database.slot {
            if !recreate {
                let is_foreign = database.checkpoint.is_none();
                let state = if is_foreign { "adopted unchanged" } else { "exists" };
                let lsn = existing.confirmed_flush_lsn.unwrap_or_default();
                writeln!(out, "slot {name}: {state}; it streams from {lsn}")?;
                return Ok(None);
            }
            slot::drop(client, name).await?;
            writeln!(out, "slot {name}: dropped, because it cannot send the missing rows")?;
        }
        let connector = Connector::new(&outbox.postgres)?;
        let creation = async {
            match create_with_snapshot(client, &connector, name, &new_tables).await {
                Some(created) => Ok(created),
                // If this also fails, its error reports the reason.
                None => slot::create(client, server.version, name, CREATION_TIMEOUT).await.map(|lsn| (lsn, None)),
            }
        };
        let observer = connector.sql(APPLICATION_NAME).await.ok();
        let report = |line| drop(writeln!(out, "{line}"));
        let created = wait_for_creation(name, creation, observer.as_deref(), None, CREATION_TIMEOUT, report).await?;
        let (lsn, before_slot) = match created {
            // insufficient_privilege
            Err(error) if error.sqlstate() == Some("42501") => {
                let role = server::role(client, None).await?.name;
                let remedy = if outbox.postgres.sharded_slot.is_some() {
                    sharding_remedy(&role)
                } else {
                    replication_remedy(&role, self.args.grants.as_deref())
                };
                return Err(Failure::from(error).with_remedy(remedy));
            }
            created => created?,
        };
        writeln!(out, "slot {name}: created; it streams the rows that commit after {lsn}")?;
        let limit = match server.slot_wal_limit_bytes() {
            None => "without a limit (max_slot_wal_keep_size = -1)".to_owned(),
            Some(bytes) => {
                format!("and is invalidated if it falls {} MiB behind (max_slot_wal_keep_size)", bytes >> 20)
            }
        };
        writeln!(out, "note: while the relay or Kafka is down, the slot retains WAL, {limit}")?;
        Ok(before_slot)
    }
}

/// Returns the remedy for a `role` that may not create a slot. `relay` is the role that `--grants` names.
fn replication_remedy(role: &str, relay: Option<&str>) -> String {
    let role = quote_ident(role);
    let relay = relay.map_or_else(|| "the relay's role".to_owned(), |relay| format!("role {}", quote_ident(relay)));
    format!(
        "role {role} lacks the REPLICATION attribute. Everything except the slot exists now: run `walpost setup` again \
         with the connection string of {relay}. Alternatively, have a superuser run ALTER ROLE {role} REPLICATION \
         (Amazon RDS: GRANT rds_replication TO {role}), and repeat this command"
    )
}

/// Returns the remedy for a `role` that may not create the slot of a shard. Another role cannot finish the job.
fn sharding_remedy(role: &str) -> String {
    let role = quote_ident(role);
    format!(
        "`walpost setup --shards` requires a role that both owns the table and has the REPLICATION attribute. Have a \
         superuser run ALTER ROLE {role} REPLICATION (Amazon RDS: GRANT rds_replication TO {role}), and repeat this \
         command"
    )
}

/// Creates the slot over a replication connection, which is the only way to learn which rows committed before the slot.
async fn create_with_snapshot(
    client: &Client,
    connector: &Connector,
    name: &str,
    new_tables: &[TableFacts],
) -> Option<(Lsn, Option<SlotCreationSnapshot>)> {
    let mut reader = TableReader::connect(connector, APPLICATION_NAME).await.ok()?;
    reader.begin().await.ok()?;
    let lsn = reader.create_slot(name).await.ok()?;
    let snapshot = reader.snapshot().await.ok();
    if let Some(snapshot) = &snapshot {
        first_rows::count(client, &mut reader, new_tables, lsn, snapshot).await;
    }
    let _ = reader.end().await;
    Some((lsn, snapshot.map(SlotCreationSnapshot::of)))
}
