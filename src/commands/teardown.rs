//! `walpost teardown` removes a relay from the database. It drops the slot first, so that no more WAL is retained, and
//! then the checkpoint and the publication. It fails while the slot is in use. It keeps a publication that has other
//! tables, or that another slot is known to use.

use std::io::Write;

use super::Console;
use crate::config::{Outbox, Settings};
use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::scheduled::ScheduledTable;
use crate::database::catalog::slot::{self, SlotFacts};
use crate::database::catalog::{Inspection, PublicationFacts, exposure, update_trigger};
use crate::database::encoding::Schema;
use crate::database::slot_admin::{inspect, lock, refuse, refuse_if, require_free};
use crate::database::state::shard_layout::{self, ShardState};
use crate::database::state::topics;
use crate::database::state::{checkpoint, definition, interval, pre_slot_rows, receipts, steps};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::debezium::take_over;
use crate::features::recovery::new_tables;
use crate::features::shards;
use crate::names::quote_ident;
use crate::parking::waiting_rows;
use crate::postgres::{Client, Connector, QueryError};
use crate::units::counted;

/// The arguments of `walpost teardown`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TeardownArgs {
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Keep the detected column mapping, so that the next setup gives the same records
    #[arg(long)]
    pub keep_mapping: bool,
    /// Keep the publication, for example because another program also uses it
    #[arg(long)]
    pub keep_publication: bool,
    /// Set by `hand-back`: a polling relay publishes the rows that the slot has not sent.
    #[arg(skip)]
    pub handed_back: bool,
}

impl TeardownArgs {
    /// Tears down the outbox, with all its shards.
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let client = &Connector::new(&settings.postgres)?.sql("walpost teardown").await?;
        let outbox = &definition::apply(client, settings).await?;
        let outbox_name = &outbox.postgres.slot;
        let layout = shard_layout::read(client, outbox_name).await?;
        // Without the table, nothing is parked.
        if let Ok(messages @ 1..) = shards::count_parked(client, &outbox.with_all_shards()).await {
            writeln!(
                console,
                "warning: the outbox has {}, which Kafka has not received (see `walpost parked list`). A teardown \
                 keeps them in walpost.parked_messages, where no relay publishes them until the next `walpost setup`",
                counted(messages, "parked message")
            )?;
        }
        if let Some(scheduled) = ScheduledTable::of_outbox(client, outbox).await? {
            writeln!(
                console,
                "warning: {} is kept, but walpost will no longer release its scheduled events. Keep the schema walpost, \
                 grant USAGE on it to the next relay's role, and let that relay run this every second: {}",
                scheduled.name,
                scheduled.call()
            )?;
        }
        if !layout.is_divided() {
            return self.one_slot(client, outbox, console).await;
        }
        if outbox.shard.is_some() {
            let remedy = "omit --shard to tear down the whole outbox, or reshard it with `walpost setup --shards`";
            return refuse("if one shard were torn down, its rows would no longer be published", remedy);
        }
        lock(client, outbox_name, "resharded or recovered").await?;
        // For the same reason, either all shards are dropped or none.
        for shard in &layout.places {
            require_free(slot::facts(client, &shard.slot).await?.as_ref())?;
        }
        if !self.yes {
            writeln!(console, "This drops the slots of all shards:")?;
            for shard in &layout.places {
                let line = match slot::facts(client, &shard.slot).await? {
                    Some(slot) => self.describe_slot(client, &slot, Some(&shard.publication)).await,
                    // These shards have no rows to send, so a missing slot is normal.
                    None if matches!(shard.state, ShardState::Prepared | ShardState::Closed) => continue,
                    None => format!("slot {} is lost; after the teardown, its rows cannot be recovered", shard.slot),
                };
                writeln!(console, "  {line}")?;
            }
            console.confirm(outbox_name, "tear it down")?;
        }
        for shard in &layout.places {
            TeardownArgs { yes: true, ..*self }.one_slot(client, &shard.outbox(outbox), console).await?;
        }
        self.forget_evidence(client, outbox_name).await;
        // The shards are forgotten last, so that a shard without a slot is reported after an interruption.
        for shard in &layout.places {
            shard_layout::forget(client, &shard.slot).await?;
        }
        Ok(())
    }

    /// Tears down the slot that `outbox` names.
    pub async fn one_slot(&self, client: &Client, outbox: &Outbox, out: &mut Console<'_>) -> Fallible {
        let name = &outbox.postgres.slot;
        let publication_name = quote_ident(&outbox.postgres.publication);
        let database = inspect(client, outbox).await?;
        if database.schema != Schema::Missing {
            database.schema.require_set_up()?;
        }
        if let ResumeVerdict::Refused(diagnosis) = database.verdict(outbox, None) {
            return refuse(diagnosis.reason, diagnosis.remedy);
        }
        // No publication is exempt from this check, because the settings may also name the other outbox's publication.
        refuse_if(database.other_outbox(client, "").await?)?;
        lock(client, name, "recovered").await?;
        require_free(database.slot.as_ref())?;
        if is_done(client, &database, name).await? {
            writeln!(
                out,
                "nothing to tear down: there is no slot {name}, no checkpoint, and no publication that belongs to this \
                 outbox"
            )?;
            return self.remove_update_trigger(client, outbox, &database, out).await;
        }
        let keep_reason = other_use(client, &database, name).await?.or_else(|| {
            let PublicationFacts { owned, owner, .. } = database.publication.as_ref()?;
            if self.keep_publication {
                return Some("--keep-publication was given".to_owned());
            }
            (!owned).then(|| format!("it belongs to {owner}, who can drop it with `walpost teardown` or DROP PUBLICATION {publication_name}"))
        });

        writeln!(out, "This drops:")?;
        if let Some(slot) = &database.slot {
            let publication = database.publication.as_ref().map(|publication| publication.name.as_str());
            writeln!(out, "  {}", self.describe_slot(client, slot, publication).await)?;
        }
        if let Some(checkpoint) = &database.checkpoint {
            writeln!(out, "  its checkpoint, confirmed up to {}", checkpoint.confirmed_lsn)?;
            if !self.keep_mapping {
                writeln!(out, "  the detected column mapping, so the next setup detects the columns again")?;
            }
        }
        if database.publication.is_some() && keep_reason.is_none() {
            writeln!(out, "  publication {publication_name}, and the trigger that reports updates to it")?;
        }
        if !self.yes {
            out.confirm(name, "tear it down")?;
        }

        if database.slot.is_some() {
            slot::drop(client, name).await.map_err(|error| match Failure::from(error) {
                error if error.kind() == FailureKind::NotPermitted => error.with_remedy(
                    "run `walpost teardown` as the relay's role, which can drop the slot, and then again as this role",
                ),
                error => error,
            })?;
            writeln!(out, "slot {name}: dropped")?;
        }
        if let Some(stored) = &database.checkpoint {
            if !stored.is_unused() {
                new_tables::forget_outbox(client, outbox).await?;
            }
            checkpoint::end(client, name).await?;
            self.forget_evidence(client, name).await;
            let _ = pre_slot_rows::forget(client, name).await;
            writeln!(out, "checkpoint of slot {name}: deleted")?;
        }
        if let Some(reason) = keep_reason {
            writeln!(out, "publication {publication_name}: kept, because {reason}")?;
            if let Some(blocked) = database.publication.as_ref().and_then(PublicationFacts::blocked_migrations) {
                writeln!(out, "warning: while that publication exists, {blocked}")?;
            }
        } else if let Some(publication) = &database.publication {
            drop_publication(client, publication, out).await?;
        }
        self.remove_update_trigger(client, outbox, &database, out).await?;
        Ok(writeln!(
            out,
            "kept: the outbox table, the privileges of the relay's role, and the schema walpost, which other relays and \
             applications may use (to remove it, run DROP SCHEMA walpost CASCADE)"
        )?)
    }

    /// Removes the trigger that reports updates from the tables that no other outbox serves. It does no harm, so a failure
    /// only prints the statements.
    async fn remove_update_trigger(
        &self,
        client: &Client,
        outbox: &Outbox,
        database: &Inspection,
        out: &mut Console<'_>,
    ) -> Fallible {
        if database.schema != Schema::Usable {
            return Ok(());
        }
        let oids = exposure::outbox_oids(outbox, database.table());
        for step in update_trigger::removal(client, &outbox.postgres.publication, &oids).await? {
            match steps::run(client, &step, None).await {
                Ok(()) => writeln!(out, "{}: dropped", step.title)?,
                // The relay's role hands back, and rarely owns the table.
                Err(_) if self.handed_back => {
                    writeln!(out, "{}: kept, until the table's owner runs `walpost teardown`", step.title)?;
                }
                Err(error) => {
                    let cause = error.source.as_db_error().map_or("the statement failed", |error| error.message());
                    writeln!(out, "{}: kept ({cause}); its owner can run this:\n{}", step.title, step.script())?;
                }
            }
        }
        Ok(())
    }

    /// Describes what is lost with the slot.
    async fn describe_slot(&self, client: &Client, slot: &SlotFacts, publication: Option<&str>) -> String {
        let waiting = match publication {
            Some(publication) if !self.handed_back => slot::waiting_rows(client, &slot.name, publication).await,
            _ => None,
        };
        let rows = match waiting {
            _ if self.handed_back => "the polling relay will publish its rows",
            None => "its rows will not be published",
            Some(0) => "it contains no outbox rows",
            Some(rows) => &format!("rows in it that will not be published: {rows}"),
        };
        let unconfirmed = slot.lag_bytes().unwrap_or(0).div_ceil(1 << 10);
        format!("slot {}: {unconfirmed} KiB of WAL is unconfirmed; {rows}", slot.name)
    }

    /// Deletes the evidence of published rows and the column mapping. A failure is ignored, because streaming does not
    /// depend on the evidence and a new setup replaces it.
    async fn forget_evidence(&self, client: &Client, outbox_name: &str) {
        let _ = interval::end(client, outbox_name, None).await;
        let _ = take_over::forget(client, outbox_name).await;
        // The next setup continues the same outbox if the mapping is kept.
        if !self.keep_mapping {
            let _ = waiting_rows::forget(client, outbox_name).await;
            let _ = topics::forget(client, outbox_name).await;
        }
        let _ = receipts::forget(client, outbox_name, self.keep_mapping).await;
    }
}

/// Returns whether nothing is left to tear down.
pub(super) async fn is_done(client: &Client, database: &Inspection, slot: &str) -> Fallible<bool> {
    let has_publication = database.publication.is_some() && other_use(client, database, slot).await?.is_none();
    Ok(database.slot.is_none() && database.checkpoint.is_none() && !has_publication)
}

/// Describes what else the publication is used for. Returns `None` if it has no other use or does not exist.
async fn other_use(client: &Client, database: &Inspection, slot: &str) -> Fallible<Option<String>> {
    let Some(publication) = &database.publication else { return Ok(None) };
    if !publication.is_only_for(&database.table_name) {
        return Ok(Some("it also includes other tables".to_owned()));
    }
    let mut slots = match checkpoint::sharing(client, slot, publication.oid).await {
        Err(QueryError::NotSetUp { .. }) => Vec::new(),
        slots => slots?,
    };
    if slots.is_empty() {
        slots = slot::readers_of_publication(client, slot, &publication.name).await?;
    }
    Ok((!slots.is_empty()).then(|| format!("slot {} also uses it", slots.join(", "))))
}

pub(super) async fn drop_publication(
    client: &Client,
    publication: &PublicationFacts,
    out: &mut (dyn Write + Send),
) -> Fallible {
    let dropped = steps::drop_publication(client, &publication.name).await.map_err(Failure::from);
    dropped.map_err(|error| {
        error.with_remedy(format!("run this command as the publication's owner, {}", publication.owner))
    })?;
    Ok(writeln!(out, "publication {}: dropped", quote_ident(&publication.name))?)
}
