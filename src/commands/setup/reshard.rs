//! `walpost setup --shards N` divides an outbox among N slots while relays stream and applications write.
//!
//! It first creates the new slots, with publications that include no rows yet. It then locks out writers, and in one
//! transaction makes the old publications exclude all rows and the new ones include theirs. The relays drain the old
//! slots, drop them, and continue with the new ones. Because the switch is atomic, an interruption cannot lose or
//! reorder rows.
//!
//! [`crate::database::state::shard_layout`] defines the states of a shard.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::gap::{GapDecision, decision_required};
use super::{Setup, following, step_failed_with};
use crate::commands::teardown::drop_publication;
use crate::config::{Outbox, Settings, Table};
use crate::database::catalog::history::ResumeVerdict;
use crate::database::catalog::row_filter::RowFilter;
use crate::database::catalog::setup_plan::SetupObjectKind;
use crate::database::catalog::{self, COLUMN_LISTS, TableFacts, columns, fingerprint, slot};
use crate::database::rows::selection;
use crate::database::slot_admin::{inspect, lock, refuse, refuse_if, require_free};
use crate::database::state::checkpoint::{self, Checkpoint};
use crate::database::state::shard_layout::{self, ShardLayout, ShardSlot, ShardState};
use crate::database::state::shards::{self, Shard, closed_filter};
use crate::database::state::steps::{self, RowFilterSwitch};
use crate::database::state::{interval, pre_slot_rows};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::shards::{closing, row_filter};
use crate::parking::messages::{ParkedStore, left_behind};
use crate::parking::{self, stranger_tables};
use crate::postgres::Client;
use crate::units::counted;

/// Each attempt waits only briefly for the table's lock, because new writers queue behind it. A long transaction
/// therefore delays the switch, but does not block the application for long.
const SWITCH_ATTEMPTS: u32 = 32;
const SWITCH_PAUSE: Duration = Duration::from_secs(2);
/// Relays that keep up drain the old slots within seconds.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

impl Setup<'_> {
    /// Sets up the slot, or each shard if the outbox is sharded.
    pub(super) async fn each_shard(&mut self, outbox: &Outbox) -> Fallible {
        let client = self.client;
        let outbox_name = &outbox.postgres.slot;
        let layout = shard_layout::read(client, outbox_name).await?;
        if !layout.is_divided() {
            self.one_slot(outbox, None).await?;
        }
        for shard in layout.in_state(ShardState::Open) {
            if outbox.shard.is_none_or(|only| shard.index == only) {
                let filter =
                    row_filter(&sharded_table(outbox)?, inspect(client, outbox).await?.usable_table()?, shard)?;
                self.one_slot(&shard.outbox(outbox), filter.as_deref()).await?;
            }
        }
        if self.args.print {
            return if layout.is_divided() { self.print_optional_steps(outbox).await } else { Ok(()) };
        }
        // A relay reads these tables even if only another outbox has rows in them.
        if self.args.grants.is_some() && shard_layout::is_known(client).await? {
            steps::make_shards_table(client).await?;
        }
        self.old_shards(outbox, &layout).await?;
        let layout = shard_layout::read(client, outbox_name).await?;
        // If the lock is taken, the prepared shards may belong to a resharding in progress.
        if !layout.places.iter().any(is_leftover) || selection::lock(client, outbox_name).await?.is_some() {
            return Ok(());
        }
        let removed = self.remove_leftovers(outbox).await;
        // `run --setup` keeps this session.
        selection::unlock(client, outbox_name).await?;
        removed
    }

    /// Applies `--adopt` and `--accept-gap` to the slots that still drain after a resharding, and reports their gaps.
    async fn old_shards(&mut self, outbox: &Outbox, layout: &ShardLayout) -> Fallible {
        let client = self.client;
        let outbox_name = &outbox.postgres.slot;
        for shard in layout.served_by(outbox.shard).into_iter().filter(|shard| shard.state == ShardState::Closing) {
            let slot = &shard.slot;
            let own = &shard.outbox(outbox);
            let mut database = inspect(client, own).await?;
            let is_drained = |checkpoint: &Checkpoint| {
                shard.closes_at.is_some_and(|end| checkpoint.confirmed_lsn >= end)
                    && !selection::is_under_way(Some(checkpoint))
            };
            if database.checkpoint.as_ref().is_none_or(is_drained) {
                continue;
            }
            if self.args.adopt {
                self.adopt(own, &mut database).await?;
            }
            match self.find_gap(own, &mut database).await? {
                GapDecision::None => {}
                GapDecision::Undecided(diagnosis) => return Err(decision_required(diagnosis)),
                GapDecision::KeepSlot => self.create_checkpoint(own, &database).await?,
                // A new slot would send nothing, because the publication passes no more rows.
                GapDecision::RecreateSlot => {
                    lock(client, slot, "recovered").await?;
                    // The horizons of the new shards have passed the rows of the gap, and must not cover them.
                    interval::end(client, outbox_name, None).await?;
                    closing::close(client, outbox, outbox_name, slot).await?;
                    writeln!(self.out, "slot {slot}: removed, because other slots have replaced it")?;
                }
            }
        }
        Ok(())
    }

    pub(super) async fn reshard(&mut self, outbox: &Outbox, count: u32) -> Fallible {
        let client = self.client;
        let outbox_name = &outbox.postgres.slot;
        refuse_if(shards::conflict(outbox, count))?;
        let only = &sharded_table(outbox)?;
        let table = self.prepare_schema(outbox).await?;
        lock(client, outbox_name, "resharded or recovered").await?;
        let layout = shard_layout::read(client, outbox_name).await?;
        if let Some(closing) = layout.in_state(ShardState::Closing).next() {
            let reason =
                format!("the previous resharding is not finished: slot {} still has rows to send", closing.slot);
            let remedy = "start the relay for that slot, or see `walpost status`";
            return Err(Failure::new(FailureKind::Temporary, reason, remedy));
        }
        self.remove_leftovers(outbox).await?;
        // A new shard may get the name of a slot that was torn down, but not its keys.
        left_behind::inherit(client, outbox, outbox_name).await?;
        let shards = counted(count.into(), if count == 1 { "slot" } else { "shard" });
        let mut old: Vec<ShardSlot> = layout.in_state(ShardState::Open).cloned().collect();
        if old.len().max(1) == count as usize {
            self.each_shard(outbox).await?;
            return Ok(writeln!(self.out, "the outbox already has {shards}")?);
        }
        let database = inspect(client, outbox).await?;
        if old.is_empty() && (database.slot.is_some() || database.checkpoint.is_some()) {
            self.one_slot(outbox, None).await?;
            old.push(undivided(outbox));
        }
        if old.is_empty() {
            require_known_keys(client, outbox_name).await?;
        }
        self.require_first_rows_published(outbox, &old).await?;
        let new = new_shards(outbox, &layout, count)?;
        // This list holds the row filter that each publication has after the switch.
        let mut filters = Vec::new();
        for shard in &old {
            require_replaceable(client, outbox, shard).await?;
            filters.push((shard, Some(closed_filter(row_filter(only, &table, shard)?.as_deref()))));
        }
        for shard in &new {
            filters.push((shard, row_filter(only, &table, shard)?));
            require_unused_names(client, outbox, shard).await?;
        }
        if let [ShardSlot { count: 1, .. }] = old[..]
            && let Some(rows) = pre_slot_rows::of_slot(client, only, &table).await?
        {
            writeln!(self.out, "warning: {rows}; {}", pre_slot_rows::REMEDY_AFTER_SHARDING)?;
        }
        let switched = async {
            let mut kafka_cluster = None;
            for shard in &old {
                kafka_cluster =
                    kafka_cluster.or(checkpoint::read(client, &shard.slot).await?.and_then(|it| it.kafka_cluster_id));
            }
            for (shard, filter) in filters.iter().skip(old.len()) {
                shard_layout::prepare(client, outbox_name, shard).await?;
                // Without old slots, the new slots must also receive the rows that commit before the switch.
                let filter = if old.is_empty() { filter.clone() } else { Some(closed_filter(filter.as_deref())) };
                self.one_slot(&shard.outbox(outbox), filter.as_deref()).await?;
                // If the outbox has already published, a new shard inherits its cluster and skips the checks of a first
                // run.
                if let Some(id) = &kafka_cluster {
                    checkpoint::set_kafka_cluster(client, &shard.slot, id).await?;
                }
            }
            self.switch_with_retries(outbox, &table, &filters).await
        };
        if let Err(error) = switched.await {
            if let Err(error) = self.remove_leftovers(outbox).await {
                let warning =
                    "the new slots could not be removed, and retain WAL; run `walpost setup` again to remove them";
                let _ = writeln!(self.out, "warning: {warning} ({error})");
            }
            return Err(error);
        }
        writeln!(self.out, "the outbox is divided into {shards}")?;
        self.wait_until_drained(outbox, &old).await
    }

    /// Creates the outbox table if requested, the schema `walpost`, and the table of shards.
    async fn prepare_schema(&mut self, outbox: &Outbox) -> Fallible<TableFacts> {
        let only = &sharded_table(outbox)?;
        let mut database = inspect(self.client, outbox).await?;
        if database.version < COLUMN_LISTS {
            let reason = format!("PostgreSQL {} does not support row filters", database.version / 10_000);
            return refuse(reason, "shards require PostgreSQL 15 or later");
        }
        let table = self.ensure_table(only, &mut database).await?;
        for step in
            self.args.plan(only, &database, None)?.steps.iter().filter(|step| step.kind == SetupObjectKind::Schema)
        {
            self.run_step(step, None).await?;
        }
        if let Some(gap) = stranger_tables::list(self.client, outbox).await?.first() {
            let reason = format!("the slot cannot be sharded while it holds the rows of {}", gap.details.table_name);
            return refuse(reason, format!("run `walpost parked show {}`, and follow its remedy", gap.id));
        }
        steps::make_shards_table(self.client).await?;
        Ok(table)
    }

    async fn switch_with_retries(
        &mut self,
        outbox: &Outbox,
        table: &TableFacts,
        filters: &ShardFilters<'_>,
    ) -> Fallible {
        let mut attempts = 0;
        while let Err(error) = switch(self.client, outbox, table, filters).await {
            attempts += 1;
            // lock_not_available
            if !step_failed_with(&error, "55P03") || attempts == SWITCH_ATTEMPTS {
                return Err(error);
            }
            let open = slot::open_transactions(self.client, 3).await.unwrap_or_default();
            let open: Vec<String> = open.iter().map(ToString::to_string).collect();
            writeln!(self.out, "waiting for the transactions that write to the table to end: {}", open.join("; "))?;
            sleep(SWITCH_PAUSE).await;
        }
        Ok(())
    }

    /// Removes closed shards, and those of a resharding that failed. The caller holds the outbox's lock.
    async fn remove_leftovers(&mut self, outbox: &Outbox) -> Fallible {
        let client = self.client;
        let out = &mut *self.out;
        for shard in shard_layout::read(client, &outbox.postgres.slot).await?.places.into_iter().filter(is_leftover) {
            let database = inspect(client, &shard.outbox(outbox)).await?;
            // The slot is dropped first, because it retains WAL.
            if shard.state == ShardState::Prepared {
                if database.slot.is_some() {
                    require_free(database.slot.as_ref())?;
                    slot::drop(client, &shard.slot).await?;
                    writeln!(out, "slot {}: dropped, because a failed resharding had left it behind", shard.slot)?;
                }
                checkpoint::end(client, &shard.slot).await?;
            }
            if let Some(publication) = database.publication.filter(|found| found.is_only_for(&database.table_name)) {
                drop_publication(client, &publication, out).await?;
            }
            shard_layout::forget(client, &shard.slot).await?;
        }
        Ok(())
    }

    /// Waits until the running relays, if there are any, have drained the old slots.
    async fn wait_until_drained(&mut self, outbox: &Outbox, old: &[ShardSlot]) -> Fallible {
        let mut has_relay = false;
        for shard in old {
            shard_layout::closes_at(self.client, &shard.slot).await?;
            has_relay |= slot::facts(self.client, &shard.slot).await?.is_some_and(|slot| slot.active);
        }
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        loop {
            let layout = shard_layout::read(self.client, &outbox.postgres.slot).await?;
            let closing: Vec<&str> = layout.in_state(ShardState::Closing).map(|shard| shard.slot.as_str()).collect();
            if closing.is_empty() {
                return self.remove_leftovers(outbox).await;
            }
            if !has_relay || Instant::now() >= deadline {
                return Ok(writeln!(
                    self.out,
                    "the new shards start once slot {} is drained: {}. After that, `walpost setup` drops the old \
                     publication",
                    closing.join(", "),
                    if has_relay { "the relays are draining it" } else { "start the relays" }
                )?);
            }
            sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Returns the table whose rows the shards divide.
fn sharded_table(outbox: &Outbox) -> Fallible<Table> {
    let Some(only) = outbox.only_table() else {
        let reason =
            "the slot serves several tables ([tables] or a pattern), but only a slot with one table can be sharded";
        return refuse(reason, "give the busiest table its own relay and slot");
    };
    Ok(only)
}

/// The old shards and then the new ones, each with its publication's row filter.
type ShardFilters<'a> = [(&'a ShardSlot, Option<String>)];

/// Runs the transaction in which the new shards replace the old ones.
async fn switch(client: &Client, outbox: &Outbox, table: &TableFacts, filters: &ShardFilters<'_>) -> Fallible {
    let version = catalog::server_version(client).await?;
    let only = &sharded_table(outbox)?;
    let mut mapped = columns::mapped_columns(only, table)?;
    let key: Vec<String> = columns::useful_columns(only, table).into_iter().filter(|it| !mapped.contains(it)).collect();
    mapped.extend(key);
    let mut has_list = false;
    for (shard, _) in filters {
        let publication = catalog::publication(client, version, &shard.publication, Some(table)).await?;
        has_list |= publication.is_some_and(|publication| publication.has_column_list);
    }
    // An existing column list is kept, because it may hide private columns.
    let handover = RowFilterSwitch::begin(client, table, has_list.then_some(&mapped)).await?;
    for (shard, filter) in filters {
        let checkpoint = checkpoint::read(client, &shard.slot).await?;
        let current = fingerprint::read(client, version, &shard.publication, &table.schema, &table.name).await?;
        // The checkpoint is updated for this change, and must not hide a change that someone else has made.
        let Some(checkpoint) = checkpoint.filter(|checkpoint| checkpoint.fingerprint == current) else {
            let reason = format!("publication {} or its checkpoint was changed in the meantime", shard.publication);
            return refuse(reason, "run `walpost doctor`, and then try again");
        };
        handover.pass(following(&checkpoint, &shard.publication, table, version), filter.as_deref()).await?;
        if shard.generation == 0 {
            shard_layout::note_undivided(client, &shard.slot, &shard.publication).await?;
        }
    }
    let generation = filters.last().map_or(0, |(shard, _)| shard.generation);
    shard_layout::switch(client, &outbox.postgres.slot, generation).await?;
    Ok(handover.commit().await?)
}

fn is_leftover(shard: &ShardSlot) -> bool {
    matches!(shard.state, ShardState::Prepared | ShardState::Closed)
}

/// Returns the new shards. A single shard uses the configured names again.
fn new_shards(settings: &Settings, layout: &ShardLayout, count: u32) -> Fallible<Vec<ShardSlot>> {
    let generation = layout.generation() + 1;
    let whole = ShardSlot { generation, count, state: ShardState::Prepared, ..undivided(settings) };
    if count == 1 {
        return Ok(vec![whole]);
    }
    let named = |shard: Shard| {
        let slot = shard.slot(&whole.slot)?;
        let publication = shard.publication(&whole.publication)?;
        Ok(ShardSlot { slot, publication, index: shard.index(), ..whole })
    };
    Shard::all(generation, count)?.into_iter().map(named).collect()
}

fn undivided(settings: &Settings) -> ShardSlot {
    let slot = settings.postgres.slot.clone();
    let publication = settings.postgres.publication.clone();
    ShardSlot { slot, publication, generation: 0, index: 0, count: 1, state: ShardState::Open, closes_at: None }
}

/// Fails unless new shards can safely replace this shard.
async fn require_replaceable(client: &Client, outbox: &Outbox, shard: &ShardSlot) -> Fallible {
    let outbox = shard.outbox(outbox);
    let database = inspect(client, &outbox).await?;
    match database.verdict(&outbox, None) {
        ResumeVerdict::Resume { .. } | ResumeVerdict::NewEpoch { .. } | ResumeVerdict::FirstUse { .. } => {}
        ResumeVerdict::NotSetUp(diagnosis) | ResumeVerdict::Refused(diagnosis) => {
            return refuse(diagnosis.reason, diagnosis.remedy);
        }
        ResumeVerdict::Lost(diagnosis)
        | ResumeVerdict::Gap { diagnosis, .. }
        | ResumeVerdict::PublicationChanged(diagnosis)
        | ResumeVerdict::Recovering(diagnosis) => return Err(decision_required(diagnosis)),
    }
    let ShardSlot { slot, publication, .. } = shard;
    if parking::messages::size(client, slot).await?.messages > 0 {
        let reason = format!("messages are parked for slot {slot}, and the new shards would overtake them");
        return refuse(
            reason,
            "first retry or discard them; see `walpost parked list` and `walpost parked retry --all`",
        );
    }
    // Without the setting, the new shards would include rows that the old ones exclude.
    let only = &sharded_table(&outbox)?;
    let filter = RowFilter::parse(database.publication.as_ref().and_then(|it| it.row_filter())).own;
    if let Some(filter) = filter.filter(|_| only.own.row_filter.is_empty()) {
        let reason =
            format!("publication {publication} includes only rows for which {filter}, but route.row_filter is not set");
        return refuse(reason, "set route.row_filter to that condition, so that the new shards apply it too");
    }
    refuse_if(database.row_filter_mismatch(client, only).await?)?;
    if !database.publication.is_some_and(|found| found.in_itself && found.is_only_for(&database.table_name)) {
        let reason = format!("publication {publication} cannot be sharded, because it includes other tables");
        return refuse(reason, "give walpost its own publication that includes only the outbox");
    }
    Ok(())
}

/// Fails if the rows of a whole table were left parked, because they cannot be assigned to shards.
async fn require_known_keys(client: &Client, slot: &str) -> Fallible {
    let store = ParkedStore { slot: slot.to_owned(), system_identifier: String::new(), epoch: 0, holder: None };
    if !store.load(client).await?.queues.has_tables() {
        return Ok(());
    }
    refuse(
        format!("slot {slot} has left parked messages whose keys are unknown, so they cannot be divided among shards"),
        "run `walpost setup` without --shards, and retry or discard them; see `walpost parked list`",
    )
}

/// Fails if an object already has a new shard's name, because it would send rows too early or be dropped with the
/// shard.
async fn require_unused_names(client: &Client, outbox: &Outbox, shard: &ShardSlot) -> Fallible {
    let database = inspect(client, &shard.outbox(outbox)).await?;
    let taken = match (database.publication, database.slot) {
        (None, None) => return Ok(()),
        (Some(_), _) => format!("publication {}", shard.publication),
        (None, Some(_)) => format!("slot {}", shard.slot),
    };
    let remedy = "drop it if it is not needed, or choose other names for postgres.slot and postgres.publication";
    refuse(format!("{taken} already exists, but is not one of the outbox's shards"), remedy)
}
