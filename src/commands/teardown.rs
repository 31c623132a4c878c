//! `walpost teardown`: the end of a relay. Drops the slot first, so that no WAL is held back any more, then the record,
//! then the publication. It refuses while somebody reads the slot, and never drops what is not walpost's.

use std::io::{BufRead, Write};

use crate::catalog::history::{Seen, Verdict, judge};
use crate::catalog::slot::{self, SlotError, SlotFacts};
use crate::catalog::{self, CatalogError, PublicationFacts, TableLookup};
use crate::commands::confirm::names_slot;
use crate::commands::setup::{by_kind, by_sqlstate};
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::names::{TableName, TableNameError, quote_ident};
use crate::postgres::{AddressError, Client, ConnectError, Connector, SqlError};
use crate::store::checkpoint::{self, CheckpointError};
use crate::store::first_rows;
use crate::store::steps;
use crate::store::{backlog, division};
use crate::table::recovery;

/// What the command line asks for.
#[derive(Clone, Copy, Debug, Default)]
pub struct TeardownOptions {
    /// Do not ask.
    pub yes: bool,
    /// A polling relay has the rows that the slot has not sent.
    pub handed_back: bool,
}

/// Why nothing, or not everything, was dropped.
#[derive(Debug, thiserror::Error)]
pub enum TeardownError {
    #[error("{}; {}", .0, .0.remedy())]
    Address(AddressError),
    #[error("{}; {}", .0, .0.remedy())]
    Connect(Box<ConnectError>),
    #[error("postgres.table cannot be used")]
    TableName(#[from] TableNameError),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
    #[error(transparent)]
    Checkpoint(CheckpointError),
    #[error(transparent)]
    Slot(#[from] SlotError),
    #[error("slot {slot} is held by {holder}; stop that relay first, then run `walpost teardown` again")]
    Active { slot: String, holder: String },
    #[error("slot {slot} is being recovered by {holder}; let that finish, or end it first")]
    AtWork { slot: String, holder: String },
    #[error("the outbox of slot {slot} is being divided or recovered by {holder}; let that finish, or end it first")]
    Busy { slot: String, holder: String },
    #[error("{reason}. {remedy}")]
    Refused { reason: String, remedy: String },
    #[error("teardown destroys the relay's place in the WAL; say --yes, because there is no terminal to ask on")]
    NotConfirmed,
    #[error("that is not the slot's name, so nothing was dropped")]
    Declined,
    #[error("could not drop publication {publication}; its owner is {owner}")]
    Publication { publication: String, owner: String, source: SqlError },
    #[error("could not write the output")]
    Output(#[from] std::io::Error),
}

impl TeardownError {
    /// The exit code of a one-shot command.
    pub fn exit_code(&self) -> u8 {
        match self {
            TeardownError::Address(_) | TeardownError::TableName(_) | TeardownError::Refused { .. } => 78,
            TeardownError::Connect(error) => by_kind(error.kind()),
            TeardownError::Catalog(error) => by_sqlstate(error.sqlstate()),
            TeardownError::Checkpoint(error) => by_sqlstate(error.sqlstate()),
            TeardownError::Slot(error) => by_sqlstate(error.sqlstate()),
            TeardownError::Publication { source, .. } => by_sqlstate(source.code().map(|code| code.code())),
            TeardownError::Active { .. }
            | TeardownError::AtWork { .. }
            | TeardownError::Busy { .. }
            | TeardownError::Output(_) => 75,
            TeardownError::NotConfirmed => 2,
            TeardownError::Declined => 1,
        }
    }
}

/// Connects and tears down, each shard where the outbox is divided. `ask` is where an answer is read from; None: there is no terminal.
pub async fn run(
    config: &Config,
    options: TeardownOptions,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), TeardownError> {
    let connector = Connector::new(&config.postgres).map_err(TeardownError::Address)?;
    let session = connector.sql("walpost teardown").await.map_err(|error| TeardownError::Connect(Box::new(error)))?;
    let division = division::read(&session, &config.postgres.slot).await?;
    if !division.is_divided() {
        return apply(&session.client, config, options, ask, out).await;
    }
    if config.shard.is_some() {
        return Err(TeardownError::Refused {
            reason: "the rows of a single shard would then go nowhere".to_owned(),
            remedy: "Tear the outbox down as a whole, without --shard, or divide it anew: `walpost setup --shards`"
                .to_owned(),
        });
    }
    let outbox = &config.postgres.slot;
    if let Some(holder) = recovery::lock(&session, outbox).await? {
        return Err(TeardownError::Busy { slot: outbox.clone(), holder });
    }
    // All or none: the rows of a shard that is gone alone would go nowhere.
    for place in &division.places {
        if let Some(holder) = slot::facts(&session, &place.slot).await?.as_ref().and_then(SlotFacts::held_by) {
            return Err(TeardownError::Active { slot: place.slot.clone(), holder });
        }
    }
    if !options.yes {
        writeln!(
            out,
            "This ends all {} slots of the outbox; rows in them will not be published.",
            division.places.len()
        )?;
        confirm(outbox, ask, out)?;
    }
    for place in &division.places {
        apply(&session.client, &place.config(config), TeardownOptions { yes: true, ..options }, None, out).await?;
    }
    let _ = first_rows::forget(&session, outbox).await;
    // Until then a shard that lacks its slot says so.
    for place in &division.places {
        division::forget(&session, &place.slot).await?;
    }
    Ok(())
}

/// Tears down over `client`.
pub async fn apply(
    client: &Client,
    config: &Config,
    options: TeardownOptions,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), TeardownError> {
    let (slot_name, publication_name) = (config.postgres.slot.as_str(), config.postgres.publication.as_str());
    let name = TableName::parse(&config.postgres.table)?;
    let version = catalog::server_version(client).await?;
    let lookup = catalog::table(client, &name).await?;
    let table = match &lookup {
        TableLookup::Found(table) => Some(&**table),
        TableLookup::Elsewhere { .. } | TableLookup::Missing { .. } => None,
    };
    let publication = catalog::publication(client, version, publication_name, table).await?;
    let publication = publication.map(|found| found.knowing(&config.postgres.others));
    let slot = slot::facts(client, slot_name).await?;
    let record = match checkpoint::read(client, slot_name).await {
        Ok(record) => record,
        Err(CheckpointError::NotSetUp { .. } | CheckpointError::Unversioned) => None,
        Err(error) => return Err(error.into()),
    };
    let identity = catalog::identity(client).await?;
    let seen = Seen {
        relay: &config.name,
        slot_name,
        slot: slot.as_ref(),
        record: record.as_ref(),
        identity: &identity,
        memory: None,
        fingerprint: None,
        kafka_cluster_id: None,
    };
    if let Verdict::Refused(Diagnosis { reason, remedy }) = judge(&seen) {
        return Err(TeardownError::Refused { reason, remedy });
    }
    // Whatever publication the settings name: that of the other outbox, too.
    if let Some(Diagnosis { reason, remedy }) =
        catalog::Inspection::read(client, config, &crate::names::TableName::parse(&config.postgres.table)?)
            .await?
            .other_outbox(client, "")
            .await?
    {
        return Err(TeardownError::Refused { reason, remedy });
    }
    if let Some(holder) = recovery::lock(client, slot_name).await? {
        return Err(TeardownError::AtWork { slot: slot_name.to_owned(), holder });
    }
    if let Some(holder) = slot.as_ref().and_then(SlotFacts::held_by) {
        return Err(TeardownError::Active { slot: slot_name.to_owned(), holder });
    }
    let mut ours = publication.as_ref().filter(|publication| publication.is_only_for(&name));
    let mut sharing = Vec::new();
    if let Some(publication) = ours {
        sharing = match checkpoint::sharing(client, slot_name, publication.oid).await {
            Err(CheckpointError::NotSetUp { .. }) => Vec::new(),
            sharing => sharing?,
        };
        if !sharing.is_empty() {
            ours = None;
        }
    }
    if slot.is_none() && record.is_none() && ours.is_none() {
        writeln!(
            out,
            "nothing to tear down: there is no slot {slot_name}, no record of it, and no publication of its own"
        )?;
        return Ok(());
    }

    writeln!(out, "This drops:")?;
    if let Some(slot) = &slot {
        let unsent = slot.lag_bytes().unwrap_or(0).div_ceil(1 << 10);
        let waiting = match publication {
            Some(_) if !options.handed_back => slot::waiting_rows(client, slot_name, publication_name).await,
            _ => None,
        };
        let rows = match waiting {
            _ if options.handed_back => "rows in them are the polling relay's".to_owned(),
            None => "rows in them will not be published".to_owned(),
            Some(0) => "no row of the outbox is in them".to_owned(),
            Some(rows) => format!("rows in them that will not be published: {rows}"),
        };
        writeln!(out, "  slot {slot_name}: {unsent} KiB of WAL are not confirmed; {rows}")?;
    }
    if let Some(record) = &record {
        writeln!(out, "  the record of it, confirmed up to {}", record.confirmed_lsn)?;
    }
    if ours.is_some_and(|publication| publication.owned) {
        writeln!(out, "  publication {}", quote_ident(publication_name))?;
    }
    if !options.yes {
        confirm(slot_name, ask, out)?;
    }

    if slot.is_some() {
        slot::drop(client, slot_name).await?;
        writeln!(out, "slot {slot_name}: dropped")?;
    }
    if record.is_some() {
        checkpoint::end(client, slot_name).await?;
        // Only `after_publish` and `prune` would miss it, and the next setup writes it anew.
        let _ = first_rows::forget(client, slot_name).await;
        let _ = backlog::forget(client, slot_name).await;
        writeln!(out, "record of slot {slot_name}: ended")?;
    }
    match (&publication, ours) {
        (Some(_), Some(publication)) if publication.owned => drop_publication(client, publication, out).await?,
        (Some(_), Some(publication)) => {
            let (name, owner) = (quote_ident(&publication.name), &publication.owner);
            writeln!(
                out,
                "publication {name}: kept, because it belongs to {owner}, who can drop it: DROP PUBLICATION {name}"
            )?;
        }
        (Some(publication), None) => writeln!(
            out,
            "publication {}: kept, because {}",
            quote_ident(&publication.name),
            match sharing.as_slice() {
                [] => "it carries more than the outbox".to_owned(),
                slots => format!("it serves slot {} too", slots.join(", ")),
            }
        )?,
        (None, _) => {}
    }
    writeln!(
        out,
        "kept: the table, and schema walpost, which other relays of this database use too, and applications that call its functions \
         (DROP SCHEMA walpost CASCADE)"
    )?;
    Ok(())
}

fn confirm(
    slot: &str,
    ask: Option<&mut (dyn BufRead + Send)>,
    out: &mut (dyn Write + Send),
) -> Result<(), TeardownError> {
    let ask = ask.ok_or(TeardownError::NotConfirmed)?;
    if names_slot(slot, ask, out)? { Ok(()) } else { Err(TeardownError::Declined) }
}

async fn drop_publication(
    client: &Client,
    publication: &PublicationFacts,
    out: &mut (dyn Write + Send),
) -> Result<(), TeardownError> {
    let name = quote_ident(&publication.name);
    steps::drop_publication(client, &publication.name).await.map_err(|source| TeardownError::Publication {
        publication: name.clone(),
        owner: publication.owner.clone(),
        source,
    })?;
    writeln!(out, "publication {name}: dropped")?;
    Ok(())
}

#[derive(Clone, Debug, Default, clap::Args)]
pub struct TeardownArgs {
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
}

impl TeardownArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> CommandResult {
        run(
            config,
            TeardownOptions { yes: self.yes, handed_back: false },
            console.answers.as_mut().map(|answers| answers as _),
            &mut Console { out: console.out, answers: None },
        )
        .await
        .map_err(|error| CommandError::caused_by(error.exit_code(), error))
    }
}
