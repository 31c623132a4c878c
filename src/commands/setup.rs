//! `walpost setup`: brings about what a database lacks, publication before slot, and says each thing that it did or
//! found. It may be run any number of times. It never makes a slot in place of one that was lost, and never hides a
//! gap: for those it says what is known and who must decide.

use std::io::Write;

use crate::catalog::history::{Seen, Verdict, judge};
use crate::catalog::server::{self, ServerFacts};
use crate::catalog::setup_plan::{self, Plan, Present, Step, StepKind, Wanted};
use crate::catalog::slot::{self, SlotFacts};
use crate::catalog::{self, Identity, PublicationFacts, TableFacts, TableLookup};
use crate::commands::{CommandError, CommandResult, Console};
use crate::config::{Config, Preset};
use crate::diagnosis::Diagnosis;
use crate::diagnosis::ErrorText as _;
use crate::message::outbox::{Field, Mapping};
use crate::names::{TableName, quote_ident};
use crate::postgres::{Client, Connector, Session};
use crate::store::checkpoint::{self, Beginning, Checkpoint, CheckpointError, Replaces, State};
use crate::store::steps::{self, Follow};
use crate::table::cleanup::CleanupMode;

mod adopt;
mod divide;
mod error;
mod failover;
mod first_row;
mod further;
mod gap;
mod pieces;
mod print;
mod slot_made;

pub use error::SetupError;
pub use pieces::Piece;
pub use print::print_unseen;

pub(crate) use error::{by_kind, by_sqlstate};

use adopt::adopt;
use gap::{Decision, decide};
use print::{one_line, print};
use slot_made::ensure_slot;

/// The oldest version that is relayed from: it has messages in pgoutput and statistics of slots.
pub const OLDEST_VERSION: u32 = 140_000;

/// What the command line asks for.
#[derive(Clone, Debug, Default)]
pub struct SetupOptions {
    /// Write the SQL, touch nothing.
    pub print: bool,
    /// Make the table where there is none, in the form of [`Config::preset`], or walpost's own.
    pub create_table: bool,
    /// And with a partition for each day.
    pub by_day: bool,
    /// Grant this role what a relay needs.
    pub grants: Option<String>,
    /// Take the record from the relay, or for the Kafka cluster, that it names.
    pub adopt: bool,
    /// Go on without the rows that a lost slot, a gap or a changed publication may have cost.
    pub accept_gap: bool,
    /// Have the slot copied to standbys, and say what else a failover needs.
    pub failover: bool,
    /// Divide the outbox among so many slots.
    pub shards: Option<u32>,
    /// What the application gets beside.
    pub install: Vec<Piece>,
    /// The condition under which a publication that is made here passes a row.
    pub row_filter: Option<String>,
}

/// What was found before anything was changed.
struct Found {
    server: ServerFacts,
    identity: Identity,
    current_schema: String,
    lookup: TableLookup,
    publication: Option<PublicationFacts>,
    slot: Option<SlotFacts>,
    schema_version: Option<i32>,
    record: Option<Checkpoint>,
    /// Why the record cannot be read, where it is there and the role may not.
    forbidden: Option<CheckpointError>,
    fingerprint: Option<String>,
}

impl Found {
    async fn look(client: &Client, config: &Config, name: &TableName) -> Result<Found, SetupError> {
        let server = server::server(client).await?;
        if server.version < OLDEST_VERSION {
            return Err(SetupError::Version { version: server.version_text });
        }
        let lookup = catalog::table(client, name).await?;
        let table = match &lookup {
            TableLookup::Found(table) => Some(&**table),
            TableLookup::Elsewhere { .. } | TableLookup::Missing { .. } => None,
        };
        let postgres = &config.postgres;
        let publication = catalog::publication(client, server.version, &postgres.publication, table).await?;
        let publication = publication.map(|found| found.knowing(&postgres.others));
        let slot = slot::facts(client, &postgres.slot).await?;
        let (schema_version, record, forbidden) = match checkpoint::read(client, &postgres.slot).await {
            Ok(record) => (checkpoint::schema_version(client).await?, record, None),
            Err(CheckpointError::NotSetUp { .. } | CheckpointError::Unversioned) => (None, None, None),
            Err(error @ CheckpointError::NotPermitted { .. }) => (Some(checkpoint::SCHEMA_VERSION), None, Some(error)),
            Err(error) => return Err(error.into()),
        };
        let (schema, name) = match (table, &record) {
            (Some(table), _) => (table.schema.as_str(), table.name.as_str()),
            (None, _) => (name.schema.as_deref().unwrap_or(""), name.name.as_str()),
        };
        let fingerprint = match &record {
            Some(_) => Some(catalog::fingerprint(client, server.version, &postgres.publication, schema, name).await?),
            None => None,
        };
        Ok(Found {
            identity: catalog::identity(client).await?,
            current_schema: catalog::current_schema(client).await?,
            server,
            lookup,
            publication,
            slot,
            schema_version,
            record,
            forbidden,
            fingerprint,
        })
    }

    /// Makes the table, if that is asked for and there is none. True: it did.
    async fn make_table(
        &mut self,
        client: &Client,
        config: &Config,
        options: &SetupOptions,
        name: &TableName,
        out: &mut (dyn Write + Send),
    ) -> Result<bool, SetupError> {
        if !options.create_table || self.table().is_some() {
            return Ok(false);
        }
        let plan = self.plan(config, options, name)?;
        for step in plan.steps.iter().filter(|step| step.kind == StepKind::Table) {
            run_step(client, step, None, out).await?;
        }
        self.lookup = catalog::table(client, name).await?;
        Ok(true)
    }

    fn table(&self) -> Option<&TableFacts> {
        match &self.lookup {
            TableLookup::Found(table) => Some(table),
            TableLookup::Elsewhere { .. } | TableLookup::Missing { .. } => None,
        }
    }

    fn verdict(&self, config: &Config) -> Verdict {
        judge(&Seen {
            relay: &config.name,
            slot_name: &config.postgres.slot,
            slot: self.slot.as_ref(),
            record: self.record.as_ref(),
            identity: &self.identity,
            memory: None,
            fingerprint: self.fingerprint.as_deref(),
            kafka_cluster_id: None,
        })
    }

    fn plan(&self, config: &Config, options: &SetupOptions, name: &TableName) -> Result<Plan, SetupError> {
        let create_table = options.create_table.then(|| config.preset.unwrap_or(Preset::Walpost));
        let columns = match (self.table(), create_table) {
            (Some(table), _) => Some(catalog::columns::mapped_columns(config, table)?),
            (None, Some(preset)) => Some(catalog::columns::mapped_columns(config, &setup_plan::preset_table(preset))?),
            (None, None) => None,
        };
        let own_filter = Some(config.route.row_filter.as_str()).filter(|filter| !filter.is_empty());
        let wanted = Wanted {
            table: name,
            publication: &config.postgres.publication,
            slot: &config.postgres.slot,
            columns,
            create_table,
            grants: options.grants.as_deref(),
            row_filter: options.row_filter.as_deref().or(own_filter),
            add_row_filter: options.row_filter.is_none(),
            grant_update: CleanupMode::asked_for(config).contains(&CleanupMode::Mark).then(|| {
                self.table()
                    .and_then(|table| Some(catalog::columns::mapping(config, table).ok()?.mark()?.column.to_string()))
                    .unwrap_or_else(|| "published_at".to_owned())
            }),
            grant_delete: CleanupMode::asked_for(config).iter().any(|mode| *mode != CleanupMode::Mark),
            by_day: options.by_day,
        };
        let present = Present {
            version: self.server.version,
            table: self.table(),
            publication: self.publication.as_ref(),
            slot: self.slot.as_ref(),
            schema_version: self.schema_version,
            current_schema: &self.current_schema,
        };
        let mut plan = setup_plan::plan(&wanted, &present);
        if let Some(table) = self.table()
            && let Ok(mapping) = Mapping::resolve(&table.relation(), &config.columns, config.preset)
        {
            if mapping.found(Field::AggregateId).is_none() {
                plan.notes
                    .push(format!("rows of {} have no key, so no order is promised among their records", table.sql()));
            }
        }
        Ok(plan)
    }
}

/// Connects and runs setup. The caller has made sure that Kafka answers: a slot that nobody can empty holds WAL back.
///
/// `--print` works without a server too: it then writes every step, for an empty database.
pub async fn run(config: &Config, options: &SetupOptions, out: &mut (dyn Write + Send)) -> Result<(), SetupError> {
    let session = match connect(config).await {
        Ok(session) => session,
        Err(error) if options.print => {
            writeln!(out, "-- {}", one_line(&error.to_string()))?;
            return print_unseen(config, options, out);
        }
        Err(error) => return Err(error),
    };
    // Only to say for whom the slot waits; setup works without it.
    let watcher = if options.print { None } else { connect(config).await.ok() };
    let watcher = watcher.as_ref().map(|session| &session.client);
    apply_to_shards(&session.client, watcher, config, options, out).await
}

/// Runs setup over `client`, for each shard where the outbox is divided or is to be. `watcher` is a second session that can
/// say, while a slot waits, for whom it waits.
pub async fn apply_to_shards(
    client: &Client,
    watcher: Option<&Client>,
    config: &Config,
    options: &SetupOptions,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let first = first_row::before(client, config, options).await?;
    match options.shards {
        Some(count) => divide::divide(client, watcher, config, count, options, out).await?,
        None => divide::each(client, watcher, config, options, out).await?,
    }
    pieces::install(client, config, &options.install, options.print, out).await?;
    if options.failover {
        failover::prepare(client, config, out).await?;
    }
    if options.print { Ok(()) } else { first_row::note(client, config, first, out).await }
}

async fn connect(config: &Config) -> Result<Session, SetupError> {
    let connector = Connector::new(&config.postgres).map_err(SetupError::Address)?;
    connector.sql("walpost setup").await.map_err(|error| SetupError::Connect(Box::new(error)))
}

/// Runs setup for the one slot of the settings.
pub async fn apply(
    client: &Client,
    watcher: Option<&Client>,
    config: &Config,
    options: &SetupOptions,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let name = TableName::parse(&config.postgres.table)?;
    let mut found = Found::look(client, config, &name).await?;
    // A table of this name in another schema is no other than the wanted one only where no schema was named.
    let is_missing = match &found.lookup {
        TableLookup::Missing { .. } => true,
        TableLookup::Elsewhere { .. } => name.schema.is_some(),
        TableLookup::Found(_) => false,
    };
    if !(options.create_table && is_missing) {
        catalog::usable(&name, &found.lookup)?;
    }
    if options.print {
        return print(&found, config, options, &name, further::steps(client, config, options).await?, out);
    }
    check_server(&found, &config.postgres.slot)?;
    check_role(client, options).await?;
    further::check(client, config, &found).await?;
    if options.adopt {
        adopt(client, config, &mut found, out).await?;
    }
    if let Some(Diagnosis { reason, remedy }) = found.publication.as_ref().and_then(PublicationFacts::unusable) {
        return Err(SetupError::Refused { reason, remedy });
    }
    let accepted = match decide(client, &mut found, config, options, out).await? {
        Decision::GoOn(accepted) => accepted,
        Decision::Open(error) => {
            if let Err(other) = make_steps(client, config, options, &mut found, &name, false, out).await {
                writeln!(out, "warning: not all that is missing could be made: {}", other.text())?;
            }
            return Err(error);
        }
    };
    let (table, records) = make_steps(client, config, options, &mut found, &name, accepted.is_none(), out).await?;
    further::add(client, config, options, &table, out).await?;
    let (made, backlog) = ensure_slot(client, watcher, &found, config, accepted, out).await?;
    if !records {
        writeln!(
            out,
            "warning: schema walpost may not be made or read by this role, so gap detection is \
            off; run setup as the owner of the database, with --grants for the relay's role"
        )?;
        return Ok(());
    }
    if made || accepted.is_some() || found.record.is_none() {
        begin_record(client, &found, config, &table, out).await?;
    }
    if let Some(backlog) =
        backlog.filter(|_| options.row_filter.is_none() && found.record.as_ref().is_none_or(Checkpoint::is_unused))
    {
        first_row::note_backlog(client, config, &backlog, out).await?;
    }
    Ok(())
}

/// Makes what the database lacks beside the slot. `follows`: no row can be missing by it, so that the record goes along with a change of the
/// publication; where rows may be missing already it stays, and keeps saying so. The table, and whether walpost's schema may be used.
async fn make_steps(
    client: &Client,
    config: &Config,
    options: &SetupOptions,
    found: &mut Found,
    name: &TableName,
    follows: bool,
    out: &mut (dyn Write + Send),
) -> Result<(TableFacts, bool), SetupError> {
    let table_made = found.make_table(client, config, options, name, out).await?;
    let table = catalog::usable(name, &found.lookup)?.clone();
    let plan = found.plan(config, options, name)?;
    let mut records = found.forbidden.is_none();
    for step in &plan.steps {
        match step.kind {
            StepKind::Slot => {}
            StepKind::Table if !table_made => said(out, &step.title, "is there")?,
            StepKind::Table => {}
            StepKind::Schema => match run_step(client, step, None, out).await {
                Err(SetupError::Step(error)) if error.sqlstate() == Some("42501") => records = false,
                ran => ran?,
            },
            StepKind::Publication => {
                // In the same transaction.
                let follow = found.record.as_ref().filter(|_| follows).map(|record| Follow {
                    slot: &config.postgres.slot,
                    fingerprint: &record.fingerprint,
                    publication: &config.postgres.publication,
                    table: &table,
                    version: found.server.version,
                    alone: false,
                });
                run_step(client, step, follow, out).await?;
            }
            StepKind::Grants | StepKind::Piece => run_step(client, step, None, out).await?,
        }
    }
    for note in &plan.notes {
        writeln!(out, "note: {note}")?;
    }
    Ok((table, records))
}

fn check_server(found: &Found, slot: &str) -> Result<(), SetupError> {
    let server = &found.server;
    if server.in_recovery {
        return Err(SetupError::Standby);
    }
    if let Some(setting) = server.settings.get("wal_level").filter(|setting| setting.setting != "logical") {
        let pending =
            if setting.pending_restart { " (another value is set already and waits for the restart)" } else { "" };
        let (level, remedy) = (setting.setting.clone(), server.provider().logical_decoding());
        return Err(SetupError::WalLevel { level, remedy, pending });
    }
    let limit = server.number("max_replication_slots").unwrap_or(i64::MAX);
    if found.slot.is_none() && !server.slots.iter().any(|used| used.name == slot) && server.slots.len() as i64 >= limit
    {
        let holders = server.slots.iter().map(|used| used.name.clone()).collect();
        return Err(SetupError::NoSlotLeft { limit, holders });
    }
    Ok(())
}

/// What Postgres computes stands in no publication of most versions.
fn check_columns(config: &Config, table: &TableFacts, server: &ServerFacts) -> Result<(), SetupError> {
    let not_sent = catalog::columns::not_sent(table, &catalog::columns::mapped_columns(config, table)?, server.version);
    if not_sent.is_empty() {
        return Ok(());
    }
    Err(SetupError::Refused {
        reason: format!(
            "Postgres {} computes {} of {} and does not send it",
            server.version_text,
            not_sent.join(", "),
            table.sql()
        ),
        remedy: format!("As its rows would come without it, {}", catalog::columns::PLAIN_COLUMN),
    })
}

async fn check_role(client: &Client, options: &SetupOptions) -> Result<(), SetupError> {
    let Some(role) = options.grants.as_deref() else { return Ok(()) };
    if server::role_exists(client, role).await? {
        return Ok(());
    }
    Err(SetupError::NoRole { role: quote_ident(role) })
}

async fn run_step(
    client: &Client,
    step: &Step,
    follow: Option<Follow<'_>>,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    if step.done {
        return said(out, &step.title, "is there");
    }
    steps::run(client, step, follow).await?;
    said(out, &step.title, "made")
}

fn said(out: &mut (dyn Write + Send), what: &str, how: &str) -> Result<(), SetupError> {
    writeln!(out, "{what}: {how}")?;
    Ok(())
}

async fn begin_record(
    client: &Client,
    found: &Found,
    config: &Config,
    table: &TableFacts,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let postgres = &config.postgres;
    let version = found.server.version;
    let fingerprint = catalog::fingerprint(client, version, &postgres.publication, &table.schema, &table.name).await?;
    let new = Beginning {
        slot: &postgres.slot,
        relay: &config.name,
        identity: &found.identity,
        table_oid: table.oid,
        kafka_cluster_id: None,
        fingerprint: &fingerprint,
        state: State::SignedOff,
        replaces: Replaces::Any,
    };
    let begun = checkpoint::begin(client, new).await?;
    writeln!(
        out,
        "record of slot {}: made for relay {:?}, epoch {}, confirmed up to {}",
        postgres.slot, config.name, begun.epoch, begun.confirmed_lsn
    )?;
    Ok(())
}

/// How long a partition is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PartitionBy {
    Day,
}

#[derive(Clone, Debug, Default, clap::Args)]
pub struct SetupArgs {
    /// Write SQL for a migration to standard output and touch nothing
    #[arg(long)]
    pub print: bool,
    /// Create the outbox table as well
    #[arg(long)]
    pub create_table: bool,
    /// With a partition for each day, which is dropped whole when it is old (prune.older_than)
    #[arg(long, value_name = "UNIT", requires = "create_table", conflicts_with = "preset")]
    pub partition_by: Option<PartitionBy>,
    /// Table layout to create or to expect; also in the configuration as `preset`
    #[arg(long, value_name = "PRESET", value_parser = super::cli::choices("preset"))]
    pub preset: Option<String>,
    /// Grant what the relay needs, and no more, to this role
    #[arg(long, value_name = "ROLE")]
    pub grants: Option<String>,
    /// Take over a record that another Kafka cluster or relay left
    #[arg(long)]
    pub adopt: bool,
    /// Go on after a lost slot or a gap without healing it; says what may be missing
    #[arg(long)]
    pub accept_gap: bool,
    /// Have the slot copied to standbys, so that a failover keeps it (PostgreSQL 17+), and say what else that needs
    ///
    /// The relay has to be stopped where the slot is not marked yet; one that `setup` makes is marked from the beginning.
    #[arg(long, conflicts_with = "print")]
    pub failover: bool,
    /// Also make these for the application
    #[arg(long, value_name = "PIECE", value_delimiter = ',')]
    pub install: Vec<Piece>,
    /// Divide the outbox among N slots by its keys (PostgreSQL 15+), or anew; relays go on meanwhile
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64),
          conflicts_with_all = ["print", "adopt", "accept_gap"])]
    pub shards: Option<u32>,
}

impl SetupArgs {
    pub async fn run(&self, config: &Config, console: &mut Console<'_>) -> CommandResult {
        let SetupArgs {
            print, create_table, partition_by, grants, adopt, accept_gap, failover, install, shards, ..
        } = self.clone();
        let by_day = partition_by.is_some();
        let options = SetupOptions {
            print,
            create_table,
            by_day,
            grants,
            adopt,
            accept_gap,
            failover,
            shards,
            install,
            row_filter: None,
        };
        run(config, &options, console).await.map_err(|error| CommandError::caused_by(error.exit_code(), error))
    }
}
