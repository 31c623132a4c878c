//! Looks up an outbox table together with its kinds of evidence, for cleanup, replay, backfill and hand-back.

use crate::config::{Outbox, Settings, Table, TableState};
use crate::database::catalog::{self, PublicationFacts, TableFacts, columns};
use crate::database::encoding;
use crate::database::rows::due_rule::DueRule;
use crate::database::rows::scans;
use crate::database::state::shard_layout::{self, ShardLayout, ShardState};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::evidence::{HorizonScope, HorizonUnavailable, InspectedOutbox, SlotPublication};
use crate::names::TablePattern;
use crate::parking::waiting_rows;
use crate::postgres::{Client, SqlSession};

/// Returns the configured table, even if it was renamed out of its pattern.
pub(crate) async fn find_table(session: &Client, table: &Table) -> Fallible<TableFacts> {
    if table.listed.state == TableState::Gone
        && let Some(renamed) = catalog::tables_with_oids(session, &[table.listed.oid]).await?.pop()
    {
        return Ok(renamed);
    }
    let name = TablePattern::parse(&table.own.name)?.literal();
    Ok(catalog::usable(&name, &catalog::table(session, &name).await?)?.clone())
}

pub(crate) fn require_id_header(settings: &Settings) -> Fallible {
    if settings.headers.id.is_empty() {
        let reason = "headers.id is empty, so a parked row could be mistaken for a published row";
        return Err(Failure::new(FailureKind::Configuration, reason, "set headers.id to a header name"));
    }
    Ok(())
}

/// Returns the table with its mapping, its publications and its kinds of evidence. The stored definition must already
/// be applied to `table`.
pub(crate) async fn find(session: &SqlSession, table: &Table) -> Fallible<InspectedOutbox> {
    let facts = find_table(session, table).await?;
    inspect(session, table, facts, &SharedFacts::read(session, table).await?).await
}

/// The facts that are the same for all tables of an outbox.
pub(crate) struct SharedFacts {
    is_set_up: bool,
    layout: ShardLayout,
    may_have_waiting_rows: bool,
}

impl SharedFacts {
    /// Also tunes the session for the statements that use the evidence.
    pub(crate) async fn read(session: &Client, settings: &Settings) -> Fallible<SharedFacts> {
        scans::tune_session(session).await?;
        Ok(SharedFacts {
            is_set_up: encoding::is_set_up(session).await?,
            layout: shard_layout::read(session, settings.postgres.outbox_name()).await?,
            // This does not depend on the due column, because the settings may have had one earlier.
            may_have_waiting_rows: waiting_rows::exists(session).await?,
        })
    }
}

/// Does the same as [`find`] for a table that has already been found, whatever its name is now.
pub(crate) async fn inspect(
    session: &SqlSession,
    table: &Table,
    table_facts: TableFacts,
    shared: &SharedFacts,
) -> Fallible<InspectedOutbox> {
    let slot = table.postgres.outbox_name();
    let mapping = columns::mapping(table, &table_facts)?;
    let layout = &shared.layout;
    let mut shards: Vec<Outbox> = layout.in_state(ShardState::Open).map(|shard| shard.outbox(&table.outbox)).collect();
    if shards.is_empty() {
        shards.push(table.outbox.clone());
    }
    let version = session.server_version();
    let mut publications = Vec::new();
    let mut shared_fingerprint = None;
    for shard in shards {
        let name = &shard.postgres.publication;
        let read_fingerprint = || catalog::fingerprint(session, version, name, &table_facts.schema, &table_facts.name);
        let whole = if table.outbox.kind().tables_can_change() { None } else { Some(read_fingerprint().await?) };
        let facts = catalog::publication_of(session, version, &shard, Some(&table_facts)).await?;
        if whole.is_none() {
            let first = catalog::recorded_table(session, table).await?;
            shared_fingerprint =
                Some(catalog::fingerprint::expression_for(version, name, &first.schema, &first.name).into());
        } else if whole != Some(read_fingerprint().await?) {
            return Err(HorizonUnavailable::PublicationChanged.into());
        }
        let fingerprint = whole.or_else(|| Some(facts.as_ref()?.entry_version.clone())).unwrap_or_default();
        publications.push(SlotPublication { slot: shard.postgres.slot.clone(), fingerprint, facts });
    }
    let filter =
        publications.iter().find_map(|publication| publication.facts.as_ref().and_then(PublicationFacts::row_filter));
    let scope = if shared.is_set_up {
        HorizonScope::read(session, table, &table_facts, &mapping, filter).await?
    } else {
        HorizonScope::BEFORE_SETUP
    };
    Ok(InspectedOutbox {
        may_have_waiting_rows: shared.may_have_waiting_rows,
        is_cancelled: DueRule::is_cancelled(table, &table_facts, &mapping),
        name: slot.to_owned(),
        identity: columns::identity(table, &table_facts),
        earlier_message_ids: table.own.columns.stored.message_ids.clone(),
        closing_slots: layout.in_state(ShardState::Closing).map(|shard| shard.slot.clone()).collect(),
        table: table_facts,
        shared_fingerprint,
        mapping,
        publications,
        scope,
    })
}

impl From<HorizonUnavailable> for Failure {
    fn from(error: HorizonUnavailable) -> Failure {
        let needs_setup = matches!(error, HorizonUnavailable::NoCheckpoint(_));
        let code = if needs_setup { FailureKind::Configuration } else { FailureKind::Temporary };
        Failure::caused_by(code, error).context("cannot determine which rows are in Kafka")
    }
}
