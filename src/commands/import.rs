//! `walpost config import` prints the settings with which walpost writes the same records as a Debezium connector.

use std::io::Write;
use std::path::PathBuf;

use super::cli::ParsedArguments;
use super::config;
use crate::config::{Environment, environment};
use crate::connect;
use crate::database::catalog::{self, CatalogTable};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::debezium::import::{ConnectorAndWorkerOptions, ImportError, TableNameSource};
use crate::names::TableName;
use crate::printable::Printable;

/// The name of this command's connections in `pg_stat_activity`.
const APPLICATION_NAME: &str = "walpost config import";
/// At most this many rejected options are printed.
const REFUSALS_SHOWN: usize = 20;

/// The arguments of `walpost config import`.
#[derive(Clone, Debug, clap::Args)]
pub struct ImportArgs {
    /// The connector's configuration file, or - for standard input
    #[arg(value_name = "FILE")]
    pub connector: PathBuf,
    /// The Kafka Connect worker's configuration file, which supplies the converters and brokers that the connector does
    /// not specify
    #[arg(long, value_name = "FILE")]
    pub worker: Option<PathBuf>,
}

impl ImportArgs {
    pub async fn run(&self, cli: &ParsedArguments, environment: &Environment, out: &mut dyn Write) -> Fallible {
        let files = ConnectorAndWorkerOptions::read(&self.connector, self.worker.as_deref())
            .map_err(|error| Failure::caused_by(FailureKind::Configuration, error))?;
        let table =
            cli.settings.values.get("postgres.table").map(|table| TableName::parse(table.expose())).transpose()?;
        let mut result =
            files.translate(table.as_ref().map_or(TableNameSource::Unknown, TableNameSource::Named), environment);
        if result == Err(ImportError::NeedsCatalog)
            && let Some(tables) = read_catalog(cli, environment).await?
        {
            result = files.translate(TableNameSource::Catalog(&tables), environment);
        }
        let (reason, remedy) = match result {
            Ok(text) => return Ok(out.write_all(text.as_bytes())?),
            Err(ImportError::NeedsCatalog) => (
                "table.include.list is a pattern or is not set, so the file does not say which tables are outboxes"
                    .to_owned(),
                "name the outbox table with --table, or pass --database-url so that walpost can look up the tables",
            ),
            Err(ImportError::Refused(refusals)) => (refusals[..refusals.len().min(REFUSALS_SHOWN)].join("\n  "), ""),
        };
        Err(Failure::new(FailureKind::Configuration, format!("cannot import the connector: {reason}"), remedy))
    }
}

/// Returns the tables of the database, or `None` unless walpost's own settings name a database. The connection settings
/// in the connector's file are never used.
async fn read_catalog(cli: &ParsedArguments, environment: &Environment) -> Fallible<Option<Vec<CatalogTable>>> {
    let loaded =
        config::load(cli, environment).map_err(|errors| config::report(&errors, &mut Printable(std::io::stderr())))?;
    if loaded.settings.postgres.url.is_none() && !environment::names_a_database(environment) {
        return Ok(None);
    }
    let (_, session) = connect::postgres(&loaded.settings, APPLICATION_NAME).await?;
    Ok(Some(catalog::all_tables(&session).await?))
}
