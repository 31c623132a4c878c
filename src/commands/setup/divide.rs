//! `walpost setup --shards N`: divides an outbox among N slots, or anew, while relays stream and applications write. Nothing is
//! lost and nothing overtaken whenever it is cut off, because one transaction does it:
//!
//! ```text
//!  make the new slots, with publications that pass no row yet
//!  in one transaction, while nobody writes to the table: the old publications pass nothing any more, the new ones their rows
//!  the relays send what the old slots have left, drop them, and go on with the new ones
//! ```
//!
//! [`crate::store::division`] has the states of a shard.

use std::io::Write;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Found, SetupError, SetupOptions, apply, run_step};
use crate::catalog::history::Verdict;
use crate::catalog::setup_plan::StepKind;
use crate::catalog::slot;
use crate::catalog::{self, COLUMN_LISTS, TableFacts};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::message::outbox::{Field, Mapping};
use crate::names::TableName;
use crate::postgres::Client;
use crate::store::division::{self, Division, ShardPlace, ShardState};
use crate::store::first_rows;
use crate::store::shards::{Shard, ShardError, closed_filter};
use crate::store::steps::{self, Follow, Handover, StepError};
use crate::store::{checkpoint, parked};
use crate::table::recovery;

/// The table is locked for a moment; who writes to it for longer keeps the division waiting, never the other way round.
const TRIES: u32 = 12;
const BETWEEN_TRIES: Duration = Duration::from_secs(2);
/// What the old slots have left takes a few seconds with relays that keep up.
const CLOSED_WITHIN: Duration = Duration::from_secs(30);

/// Runs setup for the one slot, or for each shard.
pub(super) async fn each(
    client: &Client,
    watcher: Option<&Client>,
    config: &Config,
    options: &SetupOptions,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let division = division::read(client, &config.postgres.slot).await?;
    if !division.is_divided() {
        apply(client, watcher, config, options, out).await?;
        return tidy_up(client, config, &division, options, out).await;
    }
    let table = Divided::look(client, config).await?;
    for place in division.in_state(ShardState::Open).filter(|place| config.shard.is_none_or(|only| place.index == only))
    {
        let options = SetupOptions { row_filter: table.filter(place)?, ..options.clone() };
        apply(client, watcher, &place.config(config), &options, out).await?;
    }
    tidy_up(client, config, &division, options, out).await
}

/// Removes what divisions have left, unless one is at work: what that has prepared may be in use in the next moment.
async fn tidy_up(
    client: &Client,
    config: &Config,
    seen: &Division,
    options: &SetupOptions,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    if options.print {
        return Ok(());
    }
    grant(client, options).await?;
    let outbox = &config.postgres.slot;
    let is_left = |place: &ShardPlace| matches!(place.state, ShardState::Prepared | ShardState::Closed);
    if !seen.places.iter().any(is_left) || recovery::lock(client, outbox).await?.is_some() {
        return Ok(());
    }
    // As it is now that nobody else changes it.
    let swept = match division::read(client, outbox).await {
        Ok(division) => sweep(client, config, &division, out).await,
        Err(error) => Err(error.into()),
    };
    // A relay that runs setup keeps this session.
    recovery::unlock(client, outbox).await?;
    swept
}

/// Whoever was granted the records needs the other tables as well, also for the shards of another outbox: it has to look.
async fn grant(client: &Client, options: &SetupOptions) -> Result<(), SetupError> {
    if options.grants.is_some() && division::is_known(client).await? {
        steps::make_shards_table(client).await?;
    }
    if options.grants.is_some() && first_rows::is_known(client).await? {
        first_rows::grant(client).await?;
    }
    Ok(())
}

/// Divides the outbox into `count` shards.
pub(super) async fn divide(
    client: &Client,
    watcher: Option<&Client>,
    config: &Config,
    count: u32,
    options: &SetupOptions,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    if !config.further.is_empty() {
        return Err(SetupError::Refused {
            reason: "the slot carries several tables ([tables] in the settings), and only a single one can be divided"
                .to_owned(),
            remedy: "Give the busy one a relay and a slot of its own".to_owned(),
        });
    }
    let outbox = config.postgres.slot.as_str();
    make_schema(client, config, options, out).await?;
    if let Some(holder) = recovery::lock(client, outbox).await? {
        return Err(SetupError::Busy { slot: outbox.to_owned(), holder });
    }
    let division = division::read(client, outbox).await?;
    if let Some(closing) = division.in_state(ShardState::Closing).next() {
        return Err(SetupError::StillClosing { slot: closing.slot.clone() });
    }
    sweep(client, config, &division, out).await?;
    let plain = SetupOptions { create_table: false, shards: None, ..options.clone() };
    let former: Vec<ShardPlace> = division.in_state(ShardState::Open).cloned().collect();
    if former.len() == count as usize || former.is_empty() && count == 1 {
        each(client, watcher, config, &plain, out).await?;
        writeln!(out, "the outbox has {count} {} already", if count == 1 { "slot" } else { "shards" })?;
        return Ok(());
    }
    let found = Found::look(client, config, &TableName::parse(&config.postgres.table)?).await?;
    let is_used = found.slot.is_some() || found.record.is_some();
    let former = match (former.is_empty(), is_used) {
        (false, _) => former,
        (true, false) => Vec::new(),
        (true, true) => {
            apply(client, watcher, config, &plain, out).await?;
            vec![undivided(config)]
        }
    };
    for place in &former {
        check(client, config, place).await?;
    }

    let table = Divided::look(client, config).await?;
    let places = places(config, division.generation() + 1, count)?;
    let filters: Vec<Option<String>> = places.iter().map(|place| table.filter(place)).collect::<Result<_, _>>()?;
    for place in &places {
        is_free(client, &table, place).await?;
    }
    for (place, filter) in places.iter().zip(&filters) {
        division::prepare(client, outbox, place).await?;
        // Without a former division nobody else has the rows that commit before the new one takes over.
        let row_filter = if former.is_empty() { filter.clone() } else { Some(closed_filter(filter.as_deref())) };
        let options = SetupOptions { row_filter, ..plain.clone() };
        let made = apply(client, watcher, &place.config(config), &options, out).await;
        if let Err(error) = made {
            undo(client, config, &places, out).await;
            return Err(error);
        }
    }
    let switch = Switch { client, config, table: &table, former: &former, places: &places, filters: &filters };
    if let Err(error) = switch.patiently(out).await {
        undo(client, config, &places, out).await;
        return Err(error);
    }
    writeln!(out, "the outbox is divided into {count} {}", if count == 1 { "slot" } else { "shards" })?;
    wait_for_former(client, config, &former, out).await
}

/// The table, if it is to be made, and walpost's schema with the table of shards.
async fn make_schema(
    client: &Client,
    config: &Config,
    options: &SetupOptions,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let name = TableName::parse(&config.postgres.table)?;
    let mut found = Found::look(client, config, &name).await?;
    if found.server.version < COLUMN_LISTS {
        return Err(SetupError::NoRowFilters { version: found.server.version_text });
    }
    found.make_table(client, config, options, &name, out).await?;
    catalog::usable(&name, &found.lookup)?;
    let plan = found.plan(config, options, &name)?;
    for step in plan.steps.iter().filter(|step| step.kind == StepKind::Schema) {
        run_step(client, step, None, out).await?;
    }
    steps::make_shards_table(client).await?;
    Ok(())
}

/// The table, as far as its rows are divided by it.
struct Divided {
    facts: TableFacts,
    columns: Vec<String>,
    version: u32,
    /// Column of the key, its type and the type's name.
    key: (String, u32, String),
    /// `route.row_filter`; empty: every row.
    row_filter: String,
}

impl Divided {
    async fn look(client: &Client, config: &Config) -> Result<Divided, SetupError> {
        let name = TableName::parse(&config.postgres.table)?;
        let lookup = catalog::table(client, &name).await?;
        let facts = catalog::usable(&name, &lookup)?.clone();
        let mapping = Mapping::resolve(&facts.relation(), &config.columns, config.preset);
        let mapping = mapping.map_err(catalog::columns::ColumnsError::from)?;
        let key = mapping.column_name(Field::AggregateId);
        let key = key.and_then(|key| facts.columns.iter().find(|column| *column.name == **key));
        let key = key
            .map(|key| (key.name.clone(), key.type_oid, key.type_name.clone()))
            // A row filter cannot take JSON apart.
            .unwrap_or_else(|| {
                let name = mapping.found(Field::AggregateId).map(|found| found.name().to_string());
                (name.unwrap_or_default(), 0, "a member of JSON".to_owned())
            });
        let (columns, version) =
            (catalog::columns::mapped_columns(config, &facts)?, catalog::server_version(client).await?);
        Ok(Divided { facts, columns, version, key, row_filter: config.route.row_filter.clone() })
    }

    /// Which rows are the shard's; None: all.
    fn filter(&self, place: &ShardPlace) -> Result<Option<String>, ShardError> {
        let own = Some(&self.row_filter).filter(|filter| !filter.is_empty());
        if place.count == 1 {
            return Ok(own.cloned());
        }
        let (column, type_oid, type_name) = &self.key;
        let shard = Shard::new(place.generation, place.index, place.count)?.row_filter(column, *type_oid, type_name)?;
        Ok(Some(own.map_or(shard.clone(), |own| format!("({own}) AND {shard}"))))
    }
}

/// The shards of a new division. A single one has the names of the settings again, as before any division.
fn places(config: &Config, generation: u32, count: u32) -> Result<Vec<ShardPlace>, ShardError> {
    let postgres = &config.postgres;
    if count == 1 {
        return Ok(vec![ShardPlace { generation, state: ShardState::Prepared, ..undivided(config) }]);
    }
    let place = |shard: Shard| {
        Ok(ShardPlace {
            slot: shard.slot(&postgres.slot)?,
            publication: shard.publication(&postgres.publication)?,
            generation,
            index: shard.index(),
            count,
            state: ShardState::Prepared,
            closes_at: None,
        })
    };
    Shard::all(generation, count)?.into_iter().map(place).collect()
}

/// An outbox that was not divided so far.
fn undivided(config: &Config) -> ShardPlace {
    let (slot, publication) = (config.postgres.slot.clone(), config.postgres.publication.clone());
    ShardPlace { slot, publication, generation: 0, index: 0, count: 1, state: ShardState::Open, closes_at: None }
}

/// Whether another division may take over from this slot.
async fn check(client: &Client, config: &Config, place: &ShardPlace) -> Result<(), SetupError> {
    let name = TableName::parse(&config.postgres.table)?;
    let derived = place.config(config);
    let found = Found::look(client, &derived, &name).await?;
    match found.verdict(&derived) {
        Verdict::Resume { .. } | Verdict::NewEpoch { .. } | Verdict::FirstUse { .. } => {}
        Verdict::NotSetUp(Diagnosis { reason, remedy }) | Verdict::Refused(Diagnosis { reason, remedy }) => {
            return Err(SetupError::Refused { reason, remedy });
        }
        Verdict::Lost(Diagnosis { reason, remedy })
        | Verdict::Gap { diagnosis: Diagnosis { reason, remedy }, .. }
        | Verdict::PublicationChanged(Diagnosis { reason, remedy })
        | Verdict::Recovering(Diagnosis { reason, remedy }) => return Err(SetupError::Decide { reason, remedy }),
    }
    let slot = &place.slot;
    if parked::size(client, slot).await?.messages > 0 {
        return Err(SetupError::Refused {
            reason: format!("messages are parked for slot {slot}, and later ones of their keys wait behind them there"),
            remedy: "Publish or discard them first: `walpost parked list`, `walpost parked retry --all`".to_owned(),
        });
    }
    let own = found.publication.as_ref().filter(|publication| publication.in_itself && publication.is_only_for(&name));
    if own.is_none_or(|publication| place.count == 1 && publication.row_filter().is_some()) {
        return Err(SetupError::Refused {
            reason: format!(
                "publication {} carries more than the outbox, or has a row filter that is not walpost's: it cannot be divided",
                place.publication
            ),
            remedy: "Give walpost a publication of its own, for the outbox alone and without a filter".to_owned(),
        });
    }
    Ok(())
}

/// What has the name of a new shard already would pass rows before its time, or be dropped with it.
async fn is_free(client: &Client, table: &Divided, place: &ShardPlace) -> Result<(), SetupError> {
    let publication = catalog::publication(client, table.version, &place.publication, Some(&table.facts)).await?;
    let taken = match (publication, slot::facts(client, &place.slot).await?) {
        (None, None) => return Ok(()),
        (Some(_), _) => format!("publication {}", place.publication),
        (None, Some(_)) => format!("slot {}", place.slot),
    };
    Err(SetupError::Refused {
        reason: format!("there is a {taken} already, which is not one of the outbox's shards"),
        remedy: "Drop it, if nobody needs it, or choose another postgres.slot and postgres.publication".to_owned(),
    })
}

/// The moment in which one division takes over from another.
struct Switch<'a> {
    client: &'a Client,
    config: &'a Config,
    table: &'a Divided,
    former: &'a [ShardPlace],
    places: &'a [ShardPlace],
    filters: &'a [Option<String>],
}

impl Switch<'_> {
    async fn patiently(&self, out: &mut (dyn Write + Send)) -> Result<(), SetupError> {
        for tried in 1.. {
            let outcome = self.run().await;
            if outcome.is_err() {
                // The session may be gone with the error; what matters is the error.
                let _ = self.client.batch_execute("ROLLBACK").await;
            }
            match outcome {
                Err(SetupError::Step(error)) if error.sqlstate() == Some("55P03") && tried < TRIES => {
                    let open = slot::open_transactions(self.client, 3).await.unwrap_or_default();
                    let open: Vec<String> = open.iter().map(ToString::to_string).collect();
                    writeln!(out, "waiting for the transactions that write to the table to end: {}", open.join("; "))?;
                    sleep(BETWEEN_TRIES).await;
                }
                outcome => return outcome,
            }
        }
        Ok(())
    }

    async fn run(&self) -> Result<(), SetupError> {
        let handover = Handover { client: self.client, table: &self.table.facts, columns: &self.table.columns };
        handover.begin().await?;
        for place in self.former {
            // Undivided, or with the filter of its own division.
            let filter = self.table.filter(place)?;
            self.change(&handover, place, Some(&closed_filter(filter.as_deref()))).await?;
        }
        for (place, filter) in self.places.iter().zip(self.filters) {
            self.change(&handover, place, filter.as_deref()).await?;
        }
        let outbox = &self.config.postgres.slot;
        if let Some(undivided) = self.former.iter().find(|place| place.generation == 0) {
            division::note_undivided(self.client, &undivided.slot, &undivided.publication).await?;
        }
        let generation = self.places.first().map_or(0, |place| place.generation);
        division::switch(self.client, outbox, generation).await?;
        handover.commit().await?;
        Ok(())
    }

    /// The record goes along, but only one of a publication as it should be: what somebody else has changed must be noticed.
    async fn change(
        &self,
        handover: &Handover<'_>,
        place: &ShardPlace,
        filter: Option<&str>,
    ) -> Result<(), SetupError> {
        let record = checkpoint::read(self.client, &place.slot).await?;
        let (schema, table) = (&self.table.facts.schema, &self.table.facts.name);
        let now = catalog::fingerprint(self.client, self.table.version, &place.publication, schema, table).await?;
        match record {
            Some(record) if record.fingerprint == now => {}
            _ => {
                return Err(SetupError::Refused {
                    reason: format!("publication {} or its record was changed meanwhile", place.publication),
                    remedy: "See `walpost doctor`, then try again".to_owned(),
                });
            }
        }
        let follow = Follow {
            slot: &place.slot,
            fingerprint: &now,
            publication: &place.publication,
            table: &self.table.facts,
            version: self.table.version,
            alone: false,
        };
        handover.pass(follow, filter).await?;
        Ok(())
    }
}

/// Takes away what was made of a division that did not come about: its slots would hold the log.
async fn undo(client: &Client, config: &Config, places: &[ShardPlace], out: &mut (dyn Write + Send)) {
    for place in places {
        if let Err(error) = remove(client, config, place).await {
            let _ = writeln!(
                out,
                "warning: what was prepared of slot {} is left ({error}): it holds the log; run `walpost setup` again, which \
                 removes it",
                place.slot
            );
        }
    }
}

/// The slot first, because it holds the log.
async fn remove(client: &Client, config: &Config, place: &ShardPlace) -> Result<(), SetupError> {
    if let Some(found) = slot::facts(client, &place.slot).await? {
        if let Some(holder) = found.held_by() {
            return Err(SetupError::SlotHeld { slot: place.slot.clone(), holder });
        }
        slot::drop(client, &place.slot).await?;
    }
    checkpoint::end(client, &place.slot).await?;
    forget(client, config, place).await
}

/// Drops the publication, and the shard is no more.
async fn forget(client: &Client, config: &Config, place: &ShardPlace) -> Result<(), SetupError> {
    let name = TableName::parse(&config.postgres.table)?;
    let version = catalog::server_version(client).await?;
    let publication = catalog::publication(client, version, &place.publication, None).await?;
    if publication.is_some_and(|publication| publication.is_only_for(&name)) {
        steps::drop_publication(client, &place.publication).await.map_err(|source| StepError {
            title: format!("an end of publication {}", place.publication),
            remedy: ": its owner has to run setup",
            source,
        })?;
    }
    division::forget(client, &place.slot).await?;
    Ok(())
}

/// Removes what is left of shards that have closed, and of divisions that never came about.
async fn sweep(
    client: &Client,
    config: &Config,
    division: &Division,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    for place in &division.places {
        match place.state {
            ShardState::Open | ShardState::Closing => {}
            ShardState::Prepared => {
                remove(client, config, place).await?;
                writeln!(out, "slot {}: removed; it was left by a division that did not come about", place.slot)?;
            }
            ShardState::Closed => {
                forget(client, config, place).await?;
                writeln!(out, "publication {}: dropped; its slot had nothing left to send", place.publication)?;
            }
        }
    }
    Ok(())
}

/// Until the relays have sent what the former slots have left, if there are relays.
async fn wait_for_former(
    client: &Client,
    config: &Config,
    former: &[ShardPlace],
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let mut is_read = false;
    for place in former {
        division::closes_at(client, &place.slot).await?;
        is_read |= slot::facts(client, &place.slot).await?.is_some_and(|slot| slot.active);
    }
    let until = Instant::now() + if is_read { CLOSED_WITHIN } else { Duration::ZERO };
    loop {
        let division = division::read(client, &config.postgres.slot).await?;
        let left: Vec<&str> = division.in_state(ShardState::Closing).map(|place| place.slot.as_str()).collect();
        if left.is_empty() {
            return sweep(client, config, &division, out).await;
        }
        if Instant::now() >= until {
            writeln!(
                out,
                "the new shards begin when everything is published that slot {} has to send: {}. `walpost setup` then drops the \
                 publication that is left",
                left.join(", "),
                if is_read { "the relays are at it" } else { "start the relays" }
            )?;
            return Ok(());
        }
        sleep(Duration::from_millis(200)).await;
    }
}
