//! Creates and deletes the table, publication, slot, checkpoint and topic of a measurement.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::commands::Console;
use crate::commands::console::LineEditor;
use crate::commands::setup::{Setup, SetupArgs};
use crate::commands::teardown::TeardownArgs;
use crate::config::{OnPoison, Outbox, Preset, Settings, TopicsCreate};
use crate::database::slot_admin::SlotInUseError;
use crate::failure::{Failure, Fallible};
use crate::kafka::admin::client::AdminClient;
use crate::kafka::properties;
use crate::names::quote_ident;
use crate::postgres::{Client, Connector, query};

/// The replication factor of the temporary topic, if the cluster has that many brokers.
const REPLICATION: usize = 3;
/// The time beyond `shutdown.timeout` that the WAL sender may need to release the slot of a stopped relay.
const FREE_WITHIN: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// The temporary table, publication, slot and topic of a benchmark, which all have the same name.
pub(crate) struct ScratchOutbox {
    /// The settings of the measured relay.
    pub settings: Settings,
    /// Whether the schema `walpost` existed before the benchmark.
    schema_existed: bool,
}

impl ScratchOutbox {
    /// Chooses a name and reports the leftovers of killed measurements. Creates nothing.
    pub(crate) async fn prepare(
        settings: &Settings,
        connector: &Connector,
        partitions: u16,
    ) -> Fallible<ScratchOutbox> {
        properties::check(settings)?;
        let for_kafka = settings.clone();
        let cluster = tokio::task::spawn_blocking(move || AdminClient::overview(&for_kafka)).await;
        let brokers = cluster.expect("a panic ends the process").map_err(Failure::no_broker)?.identity.brokers;

        let session = connector.sql("walpost bench").await?;
        for slot in query::read(&session, "the slots").all::<String>(statement!(bench, left), &[]).await? {
            // This is logged as an error, because warnings are hidden during the measurement.
            tracing::error!(
                "slot {slot} belongs to a benchmark, is inactive, and retains WAL. Unless another benchmark is \
                 starting, it was left by one that was killed. Remove it with SELECT \
                 pg_drop_replication_slot('{slot}'), and then drop the table and the publication of the same name"
            );
        }
        let schema_existed = query::read(&session, "the schemas").one(statement!(bench, schema), &[]).await?;

        let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = format!("walpost_bench_{:08x}", clock.subsec_nanos() ^ std::process::id().rotate_left(16));
        let mut settings = settings.clone();
        settings.name.clone_from(&name);
        settings.main.name.clone_from(&name);
        settings.sections = [].into();
        settings.postgres.slot.clone_from(&name);
        settings.postgres.publication.clone_from(&name);
        settings.main.topic = name;
        settings.main.preset = Some(Preset::Walpost);
        settings.main.columns = Settings::default().main.columns;
        // These columns belong to the user's own table.
        settings.main.header_columns.clear();
        settings.main.connect = Settings::default().main.connect;
        settings.http.listen = None;
        settings.on_poison = OnPoison::Stop;
        settings.topics.allow_single_replica = true;
        if !matches!(settings.topics.create, TopicsCreate::Create { .. }) {
            let replication = i16::try_from(brokers.clamp(1, REPLICATION)).unwrap_or(1);
            settings.topics.create = TopicsCreate::Create { partitions: partitions.max(1), replication };
        }
        Ok(ScratchOutbox { settings, schema_existed })
    }

    pub(crate) fn name(&self) -> &str {
        &self.settings.postgres.slot
    }

    /// Creates the table, the publication and the slot. It prints only that the slot is waiting for other
    /// transactions.
    pub(crate) async fn make(&self, connector: &Connector) -> Fallible {
        let session = connector.sql("walpost bench").await?;
        let args = &SetupArgs { create_table: true, ..SetupArgs::default() };
        let waiting = format!("slot {}: waiting", self.name());
        let only_waiting = |line: &str| if line.starts_with(&waiting) { line.to_owned() } else { String::new() };
        let created = Setup { client: &session, args, out: &mut LineEditor::new(std::io::stderr(), only_waiting) }
            .one_slot(&Outbox::declared(&self.settings), None)
            .await;
        created.map_err(|error| error.context("the temporary table, slot and publication could not be created"))
    }

    /// Deletes every object that was created. It drops the slot first, because the slot retains WAL.
    pub(crate) async fn clean(&self, connector: &Connector) -> Fallible {
        let name = self.name();
        let session = connector.sql("walpost bench").await.map_err(|error| {
            Failure::from(error)
                .context(format!("the temporary slot, publication, table and topic {name} could not be removed"))
                .with_remedy("drop them manually once Postgres is reachable, starting with the slot, which retains WAL")
        })?;
        let client = &session.client;
        let teardown = self.tear_down(client).await;
        let dropped = client.batch_execute(&format!("DROP TABLE IF EXISTS {}", quote_ident(self.name()))).await;
        if !self.schema_existed {
            // If the schema is missing or belongs to another role, the benchmark created nothing in it.
            if let Err(error) = client.batch_execute(statement!(bench, schema_drop)).await {
                tracing::debug!(%error, "the schema walpost was not dropped");
            }
        }
        let settings = self.settings.clone();
        let topic = self.settings.topics.prefixed(self.name());
        let deleted =
            tokio::task::spawn_blocking(move || AdminClient::alone(&settings).map(|admin| admin.delete(&topic))).await;
        if let Ok(Ok(Err(error))) = deleted {
            tracing::error!("the temporary topic {} could not be deleted: {error}; delete it manually", self.name());
        }
        teardown.map_err(|error| {
            error
                .context(format!("the temporary slot and publication {name} could not be dropped"))
                .with_remedy("drop them manually, because the slot retains WAL")
        })?;
        dropped.map_err(|error| {
            Failure::from(error).context(format!("the temporary table {name} must be dropped manually"))
        })
    }

    async fn tear_down(&self, client: &Client) -> Fallible {
        let until = Instant::now() + self.settings.shutdown.timeout + FREE_WITHIN;
        loop {
            let args = TeardownArgs { yes: true, ..TeardownArgs::default() };
            let mut out = std::io::sink();
            match args
                .one_slot(client, &Outbox::declared(&self.settings), &mut Console { out: &mut out, answers: None })
                .await
            {
                Err(error) if error.cause::<SlotInUseError>().is_some() && Instant::now() < until => {
                    tokio::time::sleep(POLL_EVERY).await;
                }
                teardown => return teardown,
            }
        }
    }
}
