//! What is looked at before anything is changed, and what follows from it: nothing to heal, a refusal, or which rows are to
//! be published again.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::error::RecoverError;
use super::{BACKFILL, RELEASE_WITHIN, RecoverOptions, reading};
use crate::catalog::history::{Seen, Verdict, judge};
use crate::catalog::setup_plan::{self, Present, StepKind, Wanted};
use crate::catalog::slot::{self, SlotFacts};
use crate::catalog::{self, Identity, PublicationFacts, TableFacts};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::ErrorText as _;
use crate::message::outbox::{Field, Mapping};
use crate::names::{TableName, quote_ident};
use crate::pgoutput::Relation;
use crate::postgres::Client;
use crate::store::backlog::{self, Backlog};
use crate::store::checkpoint::{self, Beginning, Checkpoint, CheckpointError, Replaces};
use crate::store::division;
use crate::store::first_rows::{self, FirstRow};
use crate::store::shards;
use crate::table::reader::TableReader;
use crate::table::recovery::{self, AtRisk, MARK, Selection, StreamedColumn, Untold};

/// What was found.
pub(super) struct Found {
    pub version: u32,
    pub identity: Identity,
    pub table: TableFacts,
    pub publication: Option<PublicationFacts>,
    pub fingerprint: String,
    pub slot: Option<SlotFacts>,
    pub record: Option<Checkpoint>,
    /// Which rows were there before the slot, where that was noted.
    backlog: Option<Backlog>,
    columns: Vec<StreamedColumn>,
    next_transaction: u64,
    current_schema: String,
}

/// What follows.
pub(super) enum Outcome {
    /// The slot is sound; who reads it.
    Healthy(String),
    Heal(Box<Plan>),
}

/// Which rows are published, and why.
pub(super) struct Plan {
    pub reason: String,
    /// The record says `recovering` already: of the slot nothing is worth keeping, whoever made it.
    pub interrupted: bool,
    /// The slot is sound and in use: it stays, and what is published are rows from before it.
    pub keeps_slot: bool,
    pub record: Checkpoint,
    pub at_risk: AtRisk,
    pub rows: Rows,
}

/// The rows of one table.
pub(super) struct Rows {
    pub relation: Arc<Relation>,
    pub select: String,
    pub row_filter: Option<String>,
    /// The table has a column that says which rows a polling relay has published.
    pub mark: bool,
}

impl Rows {
    /// Opens them, in place of those that are open.
    pub async fn open(&self, found: &Found, reader: &mut TableReader) -> Result<(), RecoverError> {
        reader.open(&self.select, self.relation.clone()).await.map_err(|error| reading(found, error))
    }
}

impl Found {
    pub async fn look(client: &Client, config: &Config) -> Result<Found, RecoverError> {
        let postgres = &config.postgres;
        let version = catalog::server_version(client).await?;
        let identity = catalog::identity(client).await?;
        if identity.timeline.is_none() {
            return Err(RecoverError::Standby);
        }
        let (record, is_set_up) = match checkpoint::read(client, &postgres.slot).await {
            Ok(record) => (record, true),
            Err(CheckpointError::NotSetUp { .. } | CheckpointError::Unversioned) => (None, false),
            Err(error) => return Err(error.into()),
        };
        let name = TableName::parse(&postgres.table)?;
        let lookup = catalog::table(client, &name).await?;
        let table = catalog::usable(&name, &lookup)?.clone();
        let publication = catalog::publication(client, version, &postgres.publication, Some(&table)).await?;
        let publication = publication.map(|found| found.knowing(&postgres.others));
        if let Some(Diagnosis { reason, remedy }) =
            catalog::Inspection::read(client, config, &crate::names::TableName::parse(&config.postgres.table)?)
                .await?
                .other_outbox(client, &postgres.publication)
                .await?
        {
            return Err(RecoverError::Refused { reason, remedy });
        }
        let fingerprint =
            catalog::fingerprint(client, version, &postgres.publication, &table.schema, &table.name).await?;
        let slot = slot::facts(client, &postgres.slot).await?;
        let record = match record {
            // Without walpost's schema there is nothing to recover with, and `walpost setup` says what is missing.
            None if is_set_up => {
                catalog::publication_age::implied_checkpoint(
                    client,
                    config,
                    &catalog::Inspection::read(
                        client,
                        config,
                        &crate::names::TableName::parse(&config.postgres.table)?,
                    )
                    .await?,
                    true,
                )
                .await?
            }
            record => record,
        };
        Ok(Found {
            version,
            identity,
            fingerprint,
            slot,
            record,
            backlog: backlog::read(client, &postgres.slot, table.oid).await?,
            columns: recovery::columns(client, table.oid).await?,
            next_transaction: recovery::next_transaction(client).await?,
            current_schema: catalog::current_schema(client).await?,
            table,
            publication,
        })
    }

    /// Everything that was in the table is in Kafka now, whoever has brought it there.
    pub async fn note_that_all_rows_are_ours(&self, client: &Client, config: &Config) {
        if let Err(error) = self.note_first_row(client, config, FirstRow::All).await {
            tracing::warn!("after_publish and `walpost prune` will leave older rows alone: {}", error.text());
        }
        if let Err(error) = backlog::forget(client, &config.postgres.slot).await {
            tracing::warn!("`walpost doctor` will go on to name older rows that are not published: {}", error.text());
        }
    }

    /// Rows may have passed another publication by that pass this one: none that is there counts as published any more.
    pub async fn note_that_rows_may_have_passed_by(
        &self,
        client: &Client,
        config: &Config,
    ) -> Result<(), RecoverError> {
        // Where nothing was noted, none does.
        if first_rows::is_known(client).await? {
            self.note_first_row(client, config, FirstRow::Next).await?;
        }
        Ok(())
    }

    async fn note_first_row(&self, client: &Client, config: &Config, first: FirstRow) -> Result<(), RecoverError> {
        let mapping = Mapping::resolve(&self.table.relation(), &config.columns, config.preset)
            .map_err(catalog::columns::ColumnsError::from)?;
        let outbox = division::outbox_of(client, &config.postgres.slot).await?;
        Ok(first_rows::note_first_row(client, &outbox, &self.table, &mapping, first).await?)
    }

    /// Judges as `run` would, and then which rows are at risk.
    pub fn outcome(
        &self,
        config: &Config,
        options: &RecoverOptions,
        kafka_cluster_id: Option<&str>,
    ) -> Result<Outcome, RecoverError> {
        let slot_name = config.postgres.slot.as_str();
        let seen = Seen {
            relay: &config.name,
            slot_name,
            slot: self.slot.as_ref(),
            record: self.record.as_ref(),
            identity: &self.identity,
            memory: None,
            fingerprint: Some(&self.fingerprint),
            kafka_cluster_id,
        };
        let holder = self.slot.as_ref().and_then(SlotFacts::held_by);
        let (reason, interrupted) = match judge(&seen) {
            Verdict::Refused(Diagnosis { reason, remedy }) => return Err(RecoverError::Refused { reason, remedy }),
            Verdict::NotSetUp(Diagnosis { reason, .. }) => {
                return Err(RecoverError::NoRecord { reason, remedy: "`walpost setup` makes it" });
            }
            Verdict::FirstUse { .. } if options.backfill => {
                // A first run would make it, and begin behind everything that was left.
                let reason = format!("there is no record of slot {slot_name} yet");
                return Err(RecoverError::NoRecord {
                    reason,
                    remedy: "run `walpost setup`, which makes it, and then this",
                });
            }
            Verdict::FirstUse { streams_from } => {
                let reason = format!(
                    "there is no record of slot {slot_name}, so nothing tells which rows were published; it streams what \
                     commits after {streams_from}"
                );
                return Err(RecoverError::NoRecord {
                    reason,
                    remedy: "`walpost setup` takes it over, or says what it lacks",
                });
            }
            Verdict::Recovering(Diagnosis { reason, .. }) if !options.backfill && self.is_backfilling() => {
                // It would leave out what the polling relay left before the slot was made.
                let remedy = format!("Run `{BACKFILL} --where-unpublished` again");
                return Err(RecoverError::Refused { reason, remedy });
            }
            Verdict::Recovering(Diagnosis { reason, .. }) if options.backfill => match self.nothing_streamed(config) {
                Ok(unpublished) => (unpublished, true),
                Err(_) => {
                    let remedy = "Run `walpost recover` again".to_owned();
                    return Err(RecoverError::Refused { reason, remedy });
                }
            },
            Verdict::Resume { .. } | Verdict::NewEpoch { .. } if options.backfill && self.is_backfilling() => {
                return Ok(Outcome::Healthy(format!(
                    "slot {slot_name} is backfilled; `walpost run` streams on from there"
                )));
            }
            Verdict::Lost(Diagnosis { reason, .. })
            | Verdict::Gap { diagnosis: Diagnosis { reason, .. }, .. }
            | Verdict::PublicationChanged(Diagnosis { reason, .. })
                if options.backfill && self.is_backfilling() =>
            {
                let remedy = "The backfill was done before; heal this with `walpost recover`".to_owned();
                return Err(RecoverError::Refused { reason, remedy });
            }
            Verdict::Resume { .. } | Verdict::NewEpoch { .. } if options.backfill && self.is_backlog_apart() => {
                let what = "walpost streams already, so they come behind newer messages of their keys";
                (format!("{MARK} is null in rows from before slot {slot_name}; {what}"), false)
            }
            // Whatever has become of the slot: it is made anew, and the marks say what is missing.
            _ if options.backfill => (self.nothing_streamed(config)?, false),
            Verdict::Resume { start_lsn } => {
                let reader = holder.map_or(String::new(), |holder| format!(", and {holder} reads it"));
                return Ok(Outcome::Healthy(format!("slot {slot_name} streams on from {start_lsn}{reader}")));
            }
            Verdict::NewEpoch { why } => {
                let what = format!("slot {slot_name} is sound; the next run begins a new epoch, because {why}");
                return Ok(Outcome::Healthy(what));
            }
            Verdict::Lost(Diagnosis { reason, .. })
            | Verdict::Gap { diagnosis: Diagnosis { reason, .. }, .. }
            | Verdict::PublicationChanged(Diagnosis { reason, .. }) => (reason, false),
            Verdict::Recovering(Diagnosis { reason, .. }) => (reason, true),
        };
        // What an interrupted recovery has left goes by itself; that is waited for.
        if let Some(holder) = holder.filter(|_| !interrupted) {
            return Err(RecoverError::Active { slot: slot_name.to_owned(), holder });
        }
        self.publication_in_order(config)?;
        let Some(record) = self.record.clone() else {
            let remedy = "`walpost setup` makes what is missing";
            return Err(RecoverError::NoRecord { reason, remedy });
        };
        let at_risk = match options.all_rows {
            true => AtRisk::All,
            false => {
                let (next, upgraded) = (self.next_transaction, options.after_pg_upgrade);
                recovery::at_risk(&record, &self.identity, self.table.oid, next, upgraded)
                    .map_err(|untold| RecoverError::Untold { reason: reason.clone(), remedy: hint(&untold), untold })?
            }
        };
        let rows = self.rows(config, options, at_risk)?;
        let keeps_slot = options.backfill && !interrupted && self.is_backlog_apart();
        Ok(Outcome::Heal(Box::new(Plan { reason, interrupted, keeps_slot, record, at_risk, rows })))
    }

    /// Those of its table that are published.
    pub fn rows(&self, config: &Config, options: &RecoverOptions, at_risk: AtRisk) -> Result<Rows, RecoverError> {
        let publication = self.publication_in_order(config)?;
        let mapping = Mapping::resolve(&self.table.relation(), &config.columns, config.preset)
            .map_err(catalog::columns::ColumnsError::from)?;
        let mark = mapping.mark().map(|mark| mark.value.as_str());
        if options.unmarked_only && mark.is_none() {
            return Err(RecoverError::NoMark);
        }
        let relation = recovery::streamed_relation(&self.table, &self.columns, publication, self.version);
        let order_by = self.order_by(config, options)?;
        let row_filter = publication.row_filter().map(|filter| shards::reopened(filter).to_owned());
        let backlog = self.backlog.as_ref().filter(|_| options.backfill && self.is_backlog_apart());
        let conditions: Vec<String> = row_filter.iter().cloned().chain(backlog.map(Backlog::condition)).collect();
        let conditions = (!conditions.is_empty()).then(|| format!("({})", conditions.join(") AND (")));
        let selection = Selection {
            table: &self.table,
            columns: &relation.columns,
            at_risk,
            row_filter: conditions.as_deref(),
            order_by: order_by.as_deref(),
            mark,
            unmarked_only: options.unmarked_only,
        };
        let select = selection.sql();
        Ok(Rows { relation: Arc::new(relation), select, row_filter, mark: mark.is_some() })
    }

    /// A backfill is at work, was cut off, or is done and no relay has begun since.
    fn is_backfilling(&self) -> bool {
        let holder = self.record.as_ref().and_then(|record| record.holder.as_deref());
        holder.is_some_and(|holder| holder.starts_with(BACKFILL))
    }

    /// A relay has streamed, and it is known which rows were there before: those are still to be told from its own.
    fn is_backlog_apart(&self) -> bool {
        self.backlog.is_some() && self.record.as_ref().is_some_and(|record| !record.is_unused())
    }

    /// Once walpost has streamed, an unmarked row may be one that it has published: marks come later, if at all (`after_publish`).
    fn nothing_streamed(&self, config: &Config) -> Result<String, RecoverError> {
        if self.record.as_ref().is_some_and(Checkpoint::is_unused) {
            return Ok(format!("{MARK} is null where the polling relay has published nothing"));
        }
        Err(RecoverError::Refused {
            reason: format!(
                "walpost has streamed from slot {} already, so {MARK} no longer tells what is unpublished",
                config.postgres.slot
            ),
            remedy: "To begin anew, with every row again that walpost has published: `walpost teardown`, `walpost setup`, and \
                     this"
                .to_owned(),
        })
    }

    /// By the field `id`, if a sequence fills it; it need not be published. A polling relay that counts its attempts writes its
    /// rows anew, so after one the age of a row says nothing: then any number will do, or else the time.
    fn order_by(&self, config: &Config, options: &RecoverOptions) -> Result<Option<String>, RecoverError> {
        let mapping = Mapping::resolve(&self.table.relation(), &config.columns, config.preset)
            .map_err(catalog::columns::ColumnsError::from)?;
        let column = |field| {
            let name = mapping.column_name(field)?;
            self.columns.iter().find(|column| *column.name == **name)
        };
        let id = column(Field::Id).filter(|id| id.sequence || (options.backfill && is_whole_number(id.type_oid)));
        let time = column(Field::CreatedAt).filter(|_| options.backfill);
        let by_time = |time: &StreamedColumn| format!("{}, {}", quote_ident(&time.name), recovery::BY_AGE);
        Ok(id.map(|id| quote_ident(&id.name)).or(time.map(by_time)))
    }

    /// What commits after the new slot was made has to come through it.
    fn publication_in_order(&self, config: &Config) -> Result<&PublicationFacts, RecoverError> {
        let columns = catalog::columns::mapped_columns(config, &self.table)?;
        let name = &config.postgres.publication;
        let publication = self.publication.as_ref().filter(|found| found.covers() && found.inserts);
        let Some(publication) = publication else {
            let table_name = TableName::parse(&config.postgres.table)?;
            let wanted = Wanted {
                table: &table_name,
                publication: name,
                slot: &config.postgres.slot,
                columns: Some(columns),
                create_table: None,
                grants: None,
                row_filter: None,
                add_row_filter: false,
                grant_update: None,
                grant_delete: false,
                by_day: false,
            };
            let present = Present {
                version: self.version,
                table: Some(&self.table),
                publication: self.publication.as_ref(),
                // Nothing is read with the one that is there.
                slot: None,
                schema_version: Some(checkpoint::SCHEMA_VERSION),
                current_schema: &self.current_schema,
            };
            let plan = setup_plan::plan(&wanted, &present);
            let undone = plan.steps.iter().filter(|step| step.kind == StepKind::Publication && !step.done);
            let script: Vec<String> = undone.map(|step| step.script().replace('\n', " ")).collect();
            let table = self.table.sql();
            let other = self.publication.as_ref().and_then(|publication| publication.strangers.first());
            let own = other.map_or(String::new(), |other| {
                format!(
                    "If {} is another outbox, do nothing of this, but give {table} a slot and a publication of its own (postgres.slot, \
                     postgres.publication). Else: ",
                    other.sql()
                )
            });
            return Err(RecoverError::Refused {
                reason: format!(
                    "the publication {name} does not carry the inserts into {table}, so nothing would stream"
                ),
                remedy: format!("{own}As the owner of the table run: {}", script.join(" ")),
            });
        };
        match publication.unusable() {
            Some(Diagnosis { reason, remedy }) => Err(RecoverError::Refused { reason, remedy }),
            None => Ok(publication),
        }
    }
}

/// Looks what there is to heal. A relay may still read the slot: it sees within seconds what has happened, and lets go.
pub(super) async fn look(
    client: &Client,
    config: &Config,
    options: &RecoverOptions,
    cluster: Option<&str>,
) -> Result<(Found, Outcome), RecoverError> {
    let until = Instant::now() + RELEASE_WITHIN;
    let mut said = false;
    loop {
        let found = Found::look(client, config).await?;
        match found.outcome(config, options, cluster) {
            Err(RecoverError::Active { holder, .. }) if Instant::now() < until => {
                if !std::mem::replace(&mut said, true) {
                    tracing::info!(
                        "waiting for {holder} to let go of the slot, at most {} s",
                        RELEASE_WITHIN.as_secs()
                    );
                }
                sleep(Duration::from_millis(500)).await;
            }
            outcome => return Ok((found, outcome?)),
        }
    }
}

/// Makes the record of a slot that was taken over and cannot send every row: the recovery hangs on it.
pub(super) async fn record_what_is_missing(client: &Client, config: &Config) -> Result<(), RecoverError> {
    if !matches!(checkpoint::read(client, &config.postgres.slot).await, Ok(None)) {
        return Ok(());
    }
    let found = Found::look(client, config).await?;
    let Some(record) = &found.record else { return Ok(()) };
    let new = Beginning {
        slot: &record.slot_name,
        relay: &record.relay_name,
        identity: &found.identity,
        table_oid: record.table_oid,
        kafka_cluster_id: None,
        fingerprint: &record.fingerprint,
        state: record.state,
        replaces: Replaces::Nothing,
    };
    checkpoint::begin(client, new).await?;
    Ok(())
}

fn is_whole_number(type_oid: u32) -> bool {
    // int8, int2, int4 of pg_type.
    matches!(type_oid, 20 | 21 | 23)
}

/// A way out that only one of the reasons has.
fn hint(untold: &Untold) -> &'static str {
    match untold {
        Untold::Cluster { .. } => {
            "if this cluster was made of the recorded one by pg_upgrade, its transaction ids go on, and `walpost recover \
             --after-pg-upgrade` heals exactly; else "
        }
        Untold::Database { .. }
        | Untold::Table { .. }
        | Untold::NoHorizon
        | Untold::Ahead { .. }
        | Untold::TooOld { .. } => "",
    }
}
