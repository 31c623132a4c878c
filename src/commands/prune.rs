//! `walpost prune`: deletes rows of the outbox that are old and surely in Kafka, a few thousand at a time.

use std::io::{BufRead, Write};
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::catalog::TableProblem;
use crate::catalog::{self, CatalogError};
use crate::commands::cli::exit;
use crate::commands::progress::bar;
use crate::commands::setup::{by_kind, by_sqlstate};
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::Config;
use crate::message::outbox::{Mapping, MappingError};
use crate::names::{TableName, TableNameError};
use crate::postgres::{AddressError, ConnectError, Connector, Session};
use crate::status::{human_count, human_seconds};
use crate::store::checkpoint::CheckpointError;
use crate::store::division;
use crate::table::cleanup::{
    self, Cleaner, CleanupError, CleanupMode, CleanupUnsupported, Outbox, Pass, Published, Untold,
};
use crate::table::days;
use crate::table::recovery::MARK;
use crate::units::counted;

/// What the command line asks for.
#[derive(Clone, Copy, Debug)]
pub struct PruneOptions {
    /// None: `prune.older_than` of the settings.
    pub older_than: Option<Duration>,
    /// Rows from before walpost, too, whoever has published them or not.
    pub include_earlier: bool,
    /// Between two statements.
    pub pause: Duration,
    pub dry_run: bool,
    /// Do not ask.
    pub yes: bool,
    pub json: bool,
}

/// Why nothing is pruned, or no more.
#[derive(Debug, thiserror::Error)]
pub enum PruneError {
    #[error("how old must a row be? Say --older-than 7d, or set prune.older_than")]
    NoAge,
    #[error("--in-table {0:?} is none of the relay's tables: write it as the settings do")]
    NoSuchTable(String),
    #[error("{}; {}", .0, .0.remedy())]
    Address(AddressError),
    #[error("{}; {}", .0, .0.remedy())]
    Connect(Box<ConnectError>),
    #[error("postgres.table cannot be used")]
    TableName(#[from] TableNameError),
    #[error(transparent)]
    Table(#[from] TableProblem),
    #[error("the columns of the table cannot be read as an outbox")]
    Columns(#[from] Box<MappingError>),
    #[error(transparent)]
    CleanupUnsupported(#[from] CleanupUnsupported),
    #[error("nothing tells which rows are in Kafka: {0}")]
    Untold(#[from] Untold),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Checkpoint(CheckpointError),
    #[error(transparent)]
    CleanupMode(#[from] CleanupError),
    #[error("this deletes rows; say --yes, because there is no terminal to ask on, or --dry-run")]
    NotConfirmed,
    #[error("nothing was deleted")]
    Declined,
    #[error("could not write the output")]
    Output(#[from] std::io::Error),
}

impl From<PruneError> for CommandError {
    fn from(error: PruneError) -> CommandError {
        CommandError::caused_by(error.exit_code(), error)
    }
}

impl PruneError {
    pub fn exit_code(&self) -> u8 {
        match self {
            PruneError::NoAge | PruneError::NoSuchTable(_) | PruneError::NotConfirmed => exit::USAGE,
            PruneError::Declined => exit::FOUND,
            PruneError::Connect(error) => by_kind(error.kind()),
            PruneError::Catalog(error) => by_sqlstate(error.sqlstate()),
            PruneError::Checkpoint(error) => by_sqlstate(error.sqlstate()),
            PruneError::CleanupMode(error) => by_sqlstate(error.sqlstate()),
            PruneError::Untold(Untold::NoRecord { .. } | Untold::NoFirstRow) => exit::CONFIGURATION,
            PruneError::Untold(_) | PruneError::Output(_) => exit::TEMPORARY,
            PruneError::Address(_)
            | PruneError::TableName(_)
            | PruneError::Table(_)
            | PruneError::Columns(_)
            | PruneError::CleanupUnsupported(_) => exit::CONFIGURATION,
        }
    }
}

/// The outbox as the settings name it.
pub(crate) async fn find(session: &Session, config: &Config) -> Result<Outbox, PruneError> {
    if config.headers.id.is_empty() {
        return Err(CleanupUnsupported::NoIdHeader.into());
    }
    let name = TableName::parse(&config.postgres.table)?;
    let lookup = catalog::table(session, &name).await?;
    let table = catalog::usable(&name, &lookup)?.clone();
    let mapping = Mapping::resolve(&table.relation(), &config.columns, config.preset).map_err(Box::new)?;
    // Those of several shards pass all rows among them.
    let Some(whole) = division::read(session, &config.postgres.slot).await?.whole(config) else {
        let recorded_oid = table.oid;
        return Ok(Outbox { recorded_oid, table, mapping, row_filter: None, publishes_mark: true, fingerprint: None });
    };
    let recorded = catalog::recorded_table(session, &config.postgres, &table).await?;
    let (version, name) = (session.server_version(), &whole.postgres.publication);
    let fingerprint = || catalog::fingerprint(session, version, name, &recorded.schema, &recorded.name);
    let before = fingerprint().await?;
    let publication = catalog::publication(session, version, name, Some(&table)).await?;
    let row_filter = publication.as_ref().and_then(|publication| publication.row_filter()).map(str::to_owned);
    if fingerprint().await? != before {
        return Err(Untold::PublicationChanged.into());
    }
    let publishes_mark = publication.is_none_or(|publication| publication.without(&[MARK.to_owned()]).is_empty());
    let recorded_oid = recorded.oid;
    Ok(Outbox { table, recorded_oid, mapping, row_filter, publishes_mark, fingerprint: Some(before) })
}

/// Which rows are in Kafka now.
pub(crate) async fn published(session: &Session, config: &Config, outbox: &Outbox) -> Result<Published, PruneError> {
    let identity = catalog::identity(session).await?;
    Ok(cleanup::published(session, &config.postgres.slot, &identity, outbox).await??)
}

/// Deletes, or counts. `ask` is where an answer is read from; None: there is no terminal.
pub async fn run(
    config: &Config,
    options: PruneOptions,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), PruneError> {
    let older_than = options.older_than.or(config.prune.older_than).ok_or(PruneError::NoAge)?;
    let connector = Connector::new(&config.postgres).map_err(PruneError::Address)?;
    let session = connector.sql("walpost prune").await.map_err(|error| PruneError::Connect(Box::new(error)))?;
    let outbox = find(&session, config).await?;
    let (broom, table) = (Cleaner::new(&outbox, CleanupMode::Delete { older_than })?, &outbox.table);
    let mut published = published(&session, config, &outbox).await?;
    if options.include_earlier {
        published.first_row = i64::MIN;
    }
    let age = human_seconds(older_than.as_secs_f64());
    if days::is_by_day(&session, table).await? {
        return prune_days(&session, &outbox, older_than, published, options, ask, out).await;
    }
    let mut expected = None;
    if options.dry_run || !options.yes {
        let mut pass = Pass::after(i64::MIN);
        while !pass.is_over {
            broom.count(&session, published, &mut pass).await?;
        }
        if options.dry_run && options.json {
            let report = json!({ "table": table.sql(), "deleted": 0, "would_delete": pass.swept });
            return Ok(writeln!(out, "{report:#}")?);
        }
        let which = if options.include_earlier { "in Kafka, or from before walpost," } else { "in Kafka" };
        writeln!(out, "{} of {} {which} and older than {age}", counted(pass.swept, "row"), table.sql())?;
        if let Some(oldest) = pass.oldest_left_seconds {
            writeln!(
                out,
                "older ones stay, of which the record does not tell (yet) that they are in Kafka; the oldest is {} old",
                human_seconds(oldest)
            )?;
        }
        let earlier = broom.old_before(&session, published).await?;
        if earlier > 0 {
            writeln!(
                out,
                "{} more stay because they are from before walpost, or from before its publication was changed, so nothing tells whether they \
                 are in Kafka; --include-earlier deletes them, too",
                human_count(earlier.unsigned_abs())
            )?;
        }
        if options.dry_run || pass.swept == 0 {
            writeln!(out, "nothing was deleted")?;
            return Ok(());
        }
        confirm(ask, out)?;
        expected = Some(pass.swept);
    }
    let progress = bar("deleted", expected.unwrap_or(0));
    let mut pass = Pass::after(i64::MIN);
    while !pass.is_over {
        let before = pass.swept;
        broom.step(&session, published, &mut pass).await?;
        progress.set_length(expected.unwrap_or(0).max(pass.swept));
        progress.set_position(pass.swept);
        if pass.swept > before {
            sleep(options.pause).await;
        }
    }
    progress.finish_and_clear();
    if options.json {
        writeln!(out, "{:#}", json!({ "table": table.sql(), "deleted": pass.swept }))?;
    } else {
        writeln!(out, "{} of {} deleted", counted(pass.swept, "row"), table.sql())?;
    }
    Ok(())
}

/// A table by day loses whole partitions, and gets those of the next days.
async fn prune_days(
    session: &Session,
    outbox: &Outbox,
    older_than: Duration,
    published: Published,
    options: PruneOptions,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), PruneError> {
    let age = human_seconds(older_than.as_secs_f64());
    let table = &outbox.table;
    let old = days::old(session, table, older_than).await?;
    if options.dry_run || !options.yes {
        if options.dry_run && options.json {
            return Ok(writeln!(out, "{:#}", json!({ "table": table.sql(), "dropped": [], "would_drop": old }))?);
        }
        writeln!(out, "partitions of {} older than {age}: {}", table.sql(), old.join(", "))?;
        if options.dry_run || old.is_empty() {
            writeln!(out, "nothing was dropped")?;
            return Ok(());
        }
        confirm(ask, out)?;
    }
    let made = days::make_ahead(session, table).await?;
    let days = days::drop_old(session, outbox, older_than, published).await?;
    if options.json {
        let report = json!({ "table": table.sql(), "made": made, "dropped": days.dropped, "kept": days.kept });
        return Ok(writeln!(out, "{report:#}")?);
    }
    let dropped = counted(days.dropped.len() as u64, "partition");
    writeln!(out, "{dropped} dropped, {} made for the days to come", made.len())?;
    for partition in &days.kept {
        writeln!(out, "{partition} stays: it holds rows that are not in Kafka")?;
    }
    Ok(())
}

fn confirm(ask: Option<&mut (dyn BufRead + Send)>, out: &mut (dyn Write + Send)) -> Result<(), PruneError> {
    let ask = ask.ok_or(PruneError::NotConfirmed)?;
    write!(out, "Type yes to delete them: ")?;
    out.flush()?;
    let mut answer = String::new();
    ask.read_line(&mut answer)?;
    if answer.trim() == "yes" { Ok(()) } else { Err(PruneError::Declined) }
}

#[derive(Clone, Debug, clap::Args)]
pub struct PruneArgs {
    /// Only rows that were created so long ago, such as 7d or 12h [default: prune.older_than]
    #[arg(long, value_name = "AGE", value_parser = crate::config::duration)]
    pub older_than: Option<Duration>,
    /// Of several tables (`[tables]` in the settings), the one that is meant; else each that has an age in the settings
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
    /// Also rows that were there before walpost, or that a gap may have cost: nobody knows whether they were published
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
        let PruneArgs { older_than, include_earlier, pause, dry_run, yes, json, .. } = *self;
        let options = PruneOptions { older_than, include_earlier, pause, dry_run, yes, json };
        let tables: Vec<&Config> = match &self.in_table {
            Some(table) => vec![config.named(table).ok_or_else(|| CommandError::unknown_table(table))?],
            // An age on the command line applies to the main table only.
            None if older_than.is_some() || config.further.is_empty() => vec![config],
            None => config.tables().filter(|config| config.prune.older_than.is_some()).collect(),
        };
        if tables.is_empty() {
            return Err(CommandError::caused_by(exit::USAGE, PruneError::NoAge));
        }
        for config in tables {
            run(
                config,
                options,
                console.answers.as_mut().map(|answers| answers as _),
                &mut Console { out: console.out, answers: None },
            )
            .await
            .map_err(|error| CommandError::caused_by(error.exit_code(), error))?;
        }
        Ok(())
    }
}
