//! The steps of a session's start that concern each table: warning about its columns, storing its definition, and
//! deciding whether it gets receipts.

use std::sync::Arc;

use super::{SessionStarter, StartBlocked, StartWarning};
use crate::catalog::checkpoint::Checkpoint;
use crate::catalog::{self, Inspection, PublicationFacts, TableFacts, columns};
use crate::diagnosis::ErrorChainText as _;
use crate::message::outbox::Mapping;
use crate::postgres::{Client, QueryError};
use crate::relay::continuity::TopicGate;
use crate::relay::receipts::ReceiptPolicy;
use crate::store::backlog::{self, SlotCreationSnapshot};
use crate::store::definition::{self, DefinitionWriter};
use crate::store::interval;
use crate::store::receipts::{self, ReceiptAccess, ReceiptStore};

impl SessionStarter {
    /// Logs the warnings about each table. `publication` describes the publication as it relates to the first table.
    pub(super) fn warn_about_tables(&mut self, tables: &[TableFacts], publication: Option<&PublicationFacts>) {
        for dropped in &self.config.additional_tables {
            if dropped.dropped_oid.is_some_and(|oid| self.warned.insert(StartWarning::Columns(oid))) {
                tracing::warn!("table {} was dropped; remove its section from the settings", dropped.name);
            }
        }
        let configs = self.config.tables();
        let tables = configs.iter().zip(tables);
        for (config, table) in tables.filter(|(_, table)| self.warned.insert(StartWarning::Columns(table.oid))) {
            let name = table.sql();
            let relation = table.relation();
            Mapping::warnings(&relation, config)
                .into_iter()
                .chain(table.unpublished_partitions())
                .for_each(|warning| tracing::warn!("{warning}"));
            Mapping::unused_columns(&relation, config).iter().for_each(|note| tracing::info!("{note}"));
            match (
                columns::mapped_columns(config, table),
                publication.filter(|_| config.postgres.first_table.is_none()),
            ) {
                (Err(error), _) => {
                    tracing::warn!(
                        "rows of {name} will be parked, because its columns cannot be read: {}",
                        error.text()
                    );
                }
                (Ok(mapped), Some(publication)) if !publication.without(&mapped).is_empty() => tracing::warn!(
                    "the publication's column list omits {} of {name}, so its records lack them; `walpost setup` adds \
                     them",
                    publication.without(&mapped).join(", ")
                ),
                (Ok(_), _) => {}
            }
        }
    }

    /// Stores the definition of each table. It also upgrades a schema from an earlier release, and records what
    /// `walpost setup` would have recorded for a slot that was created with SQL.
    pub(super) async fn store_definitions(
        &self,
        client: &Client,
        inspection: &Inspection,
        tables: &[TableFacts],
    ) -> Result<(), StartBlocked> {
        if receipts::create_if_missing(client, &self.config).await? != ReceiptAccess::Writable {
            return Ok(());
        }
        for (config, table) in self.config.tables().iter().zip(tables) {
            definition::store(client, config, table, DefinitionWriter::Relay)
                .await?
                .map_or(Ok(()), |why| Err(StartBlocked::Misconfigured(why)))?;
            let (None, Ok(mapping)) = (&inspection.checkpoint, columns::mapping(config, table)) else { continue };
            let outbox = config.postgres.outbox();
            let slot = &config.postgres.slot;
            interval::end(client, outbox, Some(table.oid)).await?;
            // If the role may not read the table, its rows get no evidence from the horizon.
            let _ = interval::begin(client, config, table, &mapping).await;
            if let Some(rows) = SlotCreationSnapshot::of_existing_slot(client, slot).await? {
                backlog::note(client, slot, table.oid, &rows).await?;
            }
        }
        Ok(())
    }

    /// Enables the topic checks if no relay has streamed from the slot, or if such a check stopped the previous relay.
    pub(super) async fn prepare_topic_gate(
        &mut self,
        client: &Client,
        inspection: &Inspection,
        table: &TableFacts,
    ) -> Result<(), QueryError> {
        if self.topic_gate.is_none() {
            let was_refused = definition::topic_refusal(client, &self.config, Some(table)).await?.is_some();
            let is_first = was_refused || inspection.checkpoint.as_ref().is_none_or(Checkpoint::is_unused);
            self.topic_gate =
                is_first.then(|| TopicGate::new(self.config.clone(), Some(self.connector.clone()), was_refused));
        }
        Ok(())
    }

    pub(super) async fn receipts(
        &mut self,
        client: &Client,
        version: u32,
        tables: &[TableFacts],
    ) -> Result<(ReceiptStore, Vec<Arc<ReceiptPolicy>>), QueryError> {
        let access = receipts::access(client).await?;
        let mut policies = Vec::new();
        if access == ReceiptAccess::Writable {
            for (config, table) in self.config.tables().iter().zip(tables) {
                let publication =
                    catalog::publication(client, version, &config.postgres.publication, Some(table)).await?;
                let row_filter = publication.as_ref().and_then(PublicationFacts::row_filter);
                policies.push(Arc::new(ReceiptPolicy::read(client, config, table, row_filter).await?));
            }
        } else if self.warned.insert(StartWarning::NoReceipts) {
            tracing::warn!(
                "walpost.receipts is missing or not writable, so the column mapping is not stored, and cleanup relies \
                 only on the checkpoint's horizon; run `walpost setup --grants ROLE` as the owner, and restart the \
                 relay"
            );
        }
        let outbox = self.config.postgres.outbox().to_owned();
        Ok((ReceiptStore { outbox, access, queue: self.receipts.clone() }, policies))
    }
}
