//! `walpost prune`: deletes old rows that are known to be in Kafka, a few thousand at a time.

use std::io::Write as _;
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::catalog::{self, TableFacts};
use crate::commands::progress::bar;
use crate::commands::{CommandError, CommandResult, Console, exit};
use crate::config::Config;
use crate::message::outbox::Mapping;
use crate::names::TableName;
use crate::postgres::query::QueryError;
use crate::postgres::{Connector, Session};
use crate::store::shard_layout::{self, ShardState};
use crate::table::cleanup::{Cleaner, CleanupMode, CleanupScan, CleanupUnsupported};
use crate::table::days;
use crate::table::published::{Outbox, PublishedRows, PublishedUnknown, SlotPublication};
use crate::units::{counted, human_seconds};

#[derive(Clone, Debug, clap::Args)]
pub struct PruneArgs {
    /// Only rows that were created at least this long ago, such as 7d or 12h [default: prune.older_than]
    #[arg(long, value_name = "AGE", value_parser = crate::config::duration)]
    pub older_than: Option<Duration>,
    /// Of several tables (`[tables]` in the settings), the one that is meant; else each that has an age in the settings
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
    /// Also rows from before walpost or from an accepted gap, which may never have been published
    #[arg(long)]
    pub include_earlier: bool,
    /// Between two deletions of a few thousand rows
    #[arg(long, value_name = "TIME", default_value = "100ms", value_parser = crate::config::duration)]
    pub pause: Duration,
    /// Count, and delete nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl PruneArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> CommandResult {
        let tables: Vec<&Config> = match &self.in_table {
            Some(table) => vec![config.named(table).ok_or_else(|| CommandError::unknown_table(table))?],
            // An age on the command line applies to the main table only.
            None if self.older_than.is_some() => vec![config],
            None => config.tables().collect(),
        };
        let ages = tables.into_iter().filter_map(|table| Some((table, self.older_than.or(table.prune.older_than)?)));
        let ages: Vec<_> = ages.collect();
        if ages.is_empty() {
            return Err(CommandError::new(
                exit::USAGE,
                "no age given",
                "pass --older-than 7d, or set prune.older_than",
            ));
        }
        for (config, older_than) in ages {
            self.prune(config, older_than, console).await?;
        }
        Ok(())
    }

    async fn prune(&self, config: &Config, older_than: Duration, console: &mut Console<'_>) -> CommandResult {
        let session = &Connector::new(&config.postgres)?.sql("walpost prune").await?;
        let outbox = find(session, config).await?;
        let cleaner = Cleaner::new(&outbox, CleanupMode::Delete { older_than })?;
        let published = outbox.published(session, self.include_earlier).await??;
        if days::is_by_day(session, &outbox.table).await? {
            return self.prune_days(session, &outbox.table, &cleaner, published, older_than, console).await;
        }
        let (table, age, mut expected) = (outbox.table.sql(), human_seconds(older_than.as_secs_f64()), 0);
        if self.dry_run || !self.yes {
            let mut pass = CleanupScan::after(i64::MIN);
            while !pass.is_over {
                expected += cleaner.next_batch(session, published, &mut pass).await?.len() as u64;
            }
            if self.dry_run && self.json {
                return Ok(writeln!(
                    console,
                    "{:#}",
                    json!({ "table": table, "deleted": 0, "would_delete": expected })
                )?);
            }
            let which = if self.include_earlier { "in Kafka, or from before walpost," } else { "in Kafka" };
            writeln!(console, "{} of {table} {which} and older than {age}", counted(expected, "row"))?;
            if let Some(oldest) = pass.oldest_left_seconds.map(human_seconds) {
                writeln!(console, "other old rows that are not known to be in Kafka stay; the oldest is {oldest} old")?;
            }
            self.explain_earlier_rows(session, &cleaner, published, console).await?;
            if self.dry_run || expected == 0 {
                return Ok(writeln!(console, "nothing was deleted")?);
            }
            console.confirm("yes", "delete them")?;
        }
        let (progress, mut pass) = (bar("deleted", expected), CleanupScan::after(i64::MIN));
        while !pass.is_over {
            if cleaner.step(session, published, &mut pass).await.map_err(with_grant_hint)? > 0 {
                progress.set_length(expected.max(pass.swept));
                progress.set_position(pass.swept);
                sleep(self.pause).await;
            }
        }
        progress.finish_and_clear();
        if self.json {
            return Ok(writeln!(console, "{:#}", json!({ "table": table, "deleted": pass.swept }))?);
        }
        writeln!(console, "{} of {table} deleted", counted(pass.swept, "row"))?;
        if self.yes && pass.swept == 0 && !self.include_earlier {
            self.explain_earlier_rows(session, &cleaner, published, console).await?;
        }
        Ok(())
    }

    async fn explain_earlier_rows(
        &self,
        session: &Session,
        cleaner: &Cleaner,
        published: PublishedRows,
        console: &mut Console<'_>,
    ) -> CommandResult {
        let why = "are from before walpost or a change of its publication, and may not be in Kafka";
        match cleaner.count_earlier(session, published).await? {
            _ if self.include_earlier => writeln!(console, "warning: --include-earlier also deletes rows that {why}")?,
            0 => {}
            earlier => writeln!(console, "{earlier} more stay because they {why}; --include-earlier deletes them too")?,
        }
        Ok(())
    }

    /// Drops whole partitions, and creates those of the next days.
    async fn prune_days(
        &self,
        session: &Session,
        table: &TableFacts,
        cleaner: &Cleaner,
        published: PublishedRows,
        older_than: Duration,
        console: &mut Console<'_>,
    ) -> CommandResult {
        let (name, age) = (table.sql(), human_seconds(older_than.as_secs_f64()));
        let old = days::old(session, table, older_than).await?;
        if self.dry_run && self.json {
            return Ok(writeln!(console, "{:#}", json!({ "table": name, "dropped": [], "would_drop": old }))?);
        }
        if self.dry_run || !self.yes {
            writeln!(console, "partitions of {name} older than {age}: {}", old.join(", "))?;
            if self.dry_run || old.is_empty() {
                return Ok(writeln!(console, "nothing was dropped")?);
            }
            console.confirm("yes", "delete them")?;
        }
        let created = days::create_ahead(session, table).await?;
        let pruned = days::drop_published(session, cleaner, published, old).await?;
        if self.json {
            let report = json!({ "table": name, "made": created, "dropped": pruned.dropped, "kept": pruned.kept });
            return Ok(writeln!(console, "{report:#}")?);
        }
        let dropped = counted(pruned.dropped.len() as u64, "partition");
        writeln!(console, "{dropped} dropped, {} created for the next days", created.len())?;
        for partition in &pruned.kept {
            writeln!(console, "{partition} stays: it holds rows that are not in Kafka")?;
        }
        Ok(())
    }
}

/// The table that the settings name.
pub(super) async fn find_table(session: &Session, config: &Config) -> CommandResult<TableFacts> {
    let name = TableName::parse(&config.postgres.table)?;
    Ok(catalog::usable(&name, &catalog::table(session, &name).await?)?.clone())
}

/// The same with its mapping and publication.
pub(crate) async fn find(session: &Session, config: &Config) -> CommandResult<Outbox> {
    if config.headers.id.is_empty() {
        let reason = "headers.id is empty, so a parked row could be mistaken for one that is in Kafka";
        return Err(CommandError::new(exit::CONFIGURATION, reason, "give that header a name"));
    }
    let (slot, table) = (&config.postgres.slot, find_table(session, config).await?);
    let mapping = Mapping::resolve(&table.relation(), &config.columns, config.preset)?;
    let layout = shard_layout::read(session, slot).await?;
    let mut shards: Vec<Config> = layout.in_state(ShardState::Open).map(|shard| shard.config(config)).collect();
    if shards.is_empty() {
        shards.push(config.clone());
    }
    let recorded = catalog::recorded_table(session, &config.postgres, &table).await?;
    let (version, mut publications) = (session.server_version(), Vec::new());
    for shard in shards {
        let name = &shard.postgres.publication;
        let read_fingerprint = || catalog::fingerprint(session, version, name, &recorded.schema, &recorded.name);
        let fingerprint = read_fingerprint().await?;
        let facts = catalog::publication(session, version, name, Some(&table)).await?;
        if read_fingerprint().await? != fingerprint {
            return Err(PublishedUnknown::PublicationChanged.into());
        }
        publications.push(SlotPublication { slot: shard.postgres.slot, fingerprint, facts });
    }
    Ok(Outbox { name: slot.clone(), table, recorded_oid: recorded.oid, mapping, publications })
}

/// Adds the remedy for a missing privilege to mark or delete.
pub(super) fn with_grant_hint(error: QueryError) -> CommandError {
    let (error, remedy) = (
        CommandError::from(error),
        "run `walpost setup --grants ROLE` as the owner: it grants DELETE if prune.older_than is set, and what after_publish needs",
    );
    if error.exit_code() == exit::NOT_PERMITTED { error.with_remedy(remedy) } else { error }
}

impl From<CleanupUnsupported> for CommandError {
    fn from(error: CleanupUnsupported) -> CommandError {
        CommandError::diagnosed(exit::CONFIGURATION, error.0)
    }
}

impl From<PublishedUnknown> for CommandError {
    fn from(error: PublishedUnknown) -> CommandError {
        let needs_setup = matches!(error, PublishedUnknown::NoCheckpoint(_) | PublishedUnknown::NoFirstRow);
        let code = if needs_setup { exit::CONFIGURATION } else { exit::TEMPORARY };
        CommandError::caused_by(code, error).context("cannot determine which rows are in Kafka")
    }
}
