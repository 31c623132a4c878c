//! Runs the Postgres checks for one slot and table. This module does the I/O, and [`Scope`] decides which checks apply.

use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use super::connection::{self, ReplicationResult};
use super::scope::{self, Scope};
use super::{
    CheckResult, CheckSeverity, ServerCheckResults, Subject, after_publish, failover, leader, list, neighbors,
    partitions, publication, random_ids, rights, scheduled, server, slot, table, take_over,
};
use crate::config::{Settings, StoredSettingsUse, Table, TableState};
use crate::database::catalog::columns::{self, ColumnsError};
use crate::database::catalog::server::{PhysicalReplica, RoleFacts, ServerFacts};
use crate::database::catalog::update_trigger::{MissingReports, PUBLISHED_AS_INSERTED};
use crate::database::catalog::{self, Inspection};
use crate::database::encoding::Schema;
use crate::database::state::{self, definition, pre_slot_rows};
use crate::diagnosis::{Diagnosis, ErrorChainText as _};
use crate::features::predecessor::debezium;
use crate::features::predecessor::poller::{polled_rows, skipped_backfill, unmarked_rows};
use crate::parking;
use crate::postgres::{Connector, QueryError, SqlSession};

pub(super) async fn run(
    session: &SqlSession,
    connector: &Connector,
    settings: &Settings,
    subject: Subject<'_>,
    replication: &ReplicationResult,
) -> Result<ServerCheckResults, QueryError> {
    if Schema::read(session).await? == Schema::Outdated {
        let skipped = CheckResult::skip("postgres", "the other Postgres checks need the current format");
        let mut checks = vec![rights::stored_state(&Schema::Outdated, None), skipped];
        checks.extend(slot::before_upgrade(session).await);
        checks.extend(scheduled::before_upgrade(session, settings).await?);
        return Ok(checks.into());
    }
    let table = &match subject {
        Subject::Slot | Subject::Shard => definition::apply(session, settings).await?.reference_table(),
        Subject::Table(table) => definition::apply_to_table(session, table).await?,
    };
    let name = match table::name(&table.own.name) {
        Ok(name) => name,
        Err(check) => return Ok(vec![check].into()),
    };
    let (server, mut server_checks) = check_server(session, &table.postgres.slot).await?;
    let mut inspection = match Inspection::read_leniently(session, table, &name).await {
        // Aurora's WAL functions fail until logical decoding is enabled.
        Err(error) if server.without_decoding().is_some() => {
            let why = format!("the other Postgres checks cannot run: {}", error.text());
            server_checks.push(CheckResult::skip("postgres", why));
            return Ok(server_checks.into());
        }
        inspection => inspection?,
    };
    // This concerns only a stored checkpoint, so it is determined before one is inferred.
    let is_changed = inspection.checkpoint.as_ref().is_some_and(|stored| stored.fingerprint != inspection.fingerprint);
    let is_unreadable = inspection.checkpoint_error.as_ref().is_some_and(|error| !error.is_absent());
    if inspection.table().is_some() && !is_unreadable {
        inspection.infer_checkpoint(session, &table.outbox, true).await?;
    }
    let link = catalog::server::link(session).await?;
    let role = catalog::server::role(session, inspection.table()).await?;
    let mut checks =
        connection::checks(&connector.describe(), session.target(), &link, &inspection.identity, replication);
    checks.extend(server_checks);
    checks.extend(rights::checks(&role, server.provider(), replication));
    // Before the first setup, the check of the slot already names that command.
    let awaits_setup = inspection.schema == Schema::Missing && inspection.slot.is_none();
    if !awaits_setup {
        checks.push(rights::stored_state(&inspection.schema, inspection.checkpoint_error.as_ref()));
    }

    let scope = Scope::of(subject, &table.outbox, &server, &inspection);
    let mapped = inspection.table().map(|facts| columns::mapped_columns(table, facts));
    let mut round =
        Round { session, connector, table, server: &server, inspection: &inspection, scope, mapped, checks };
    round.check_table(&role).await?;
    let misnamed = inspection.misnamed_publication(session, table).await?;
    let is_misnamed = misnamed.is_some();
    round.check_publication(misnamed, is_changed);
    round.check_start().await?;
    round.check_slot(is_misnamed).await?;
    round.check_failover().await?;
    round.check_progress().await?;
    round.check_outbox().await?;
    round.check_cleanup().await;
    round.check_update_trigger().await?;
    let checks = round.checks;
    Ok(ServerCheckResults {
        checks,
        kafka_cluster_id: inspection.checkpoint.and_then(|stored| stored.kafka_cluster_id),
    })
}

async fn check_server(session: &SqlSession, slot: &str) -> Result<(ServerFacts, Vec<CheckResult>), QueryError> {
    let asked = Instant::now();
    let asked_at = UNIX_EPOCH.elapsed().unwrap_or_default();
    let server = catalog::server::server(session).await?;
    let skew_error_seconds = asked.elapsed().as_secs_f64() / 2.0;
    let skew_seconds = server.clock - asked_at.as_secs_f64() - skew_error_seconds;
    let pending = match server.settings.get("wal_level") {
        Some(setting) if setting.pending_restart => catalog::server::pending_setting(session, "wal_level").await,
        _ => None,
    };
    let wal_level_pending = pending.as_deref();
    let input = server::ServerInput { server: &server, slot, skew_seconds, skew_error_seconds, wal_level_pending };
    let checks = server::checks(&input);
    Ok((server, checks))
}

/// The facts that several checks share, and the results so far.
struct Round<'a> {
    session: &'a SqlSession,
    connector: &'a Connector,
    table: &'a Table,
    server: &'a ServerFacts,
    inspection: &'a Inspection,
    scope: Scope,
    /// The columns that walpost reads, or `None` if the table is missing.
    mapped: Option<Result<Vec<String>, ColumnsError>>,
    checks: Vec<CheckResult>,
}

impl Round<'_> {
    async fn check_table(&mut self, role: &RoleFacts) -> Result<(), QueryError> {
        let Round { session, table, server, inspection, .. } = *self;
        if self.scope.checks_table() {
            self.checks.extend(table::checks(inspection.usable_table(), self.mapped.as_ref(), role, server.version));
        }
        let Some(facts) = inspection.table() else { return Ok(()) };
        for warning in columns::warnings(table, facts) {
            let why = "walpost may publish the wrong column";
            self.checks.push(CheckResult::of(CheckSeverity::Warn, "table.mapping", why, warning));
        }
        let is_omitted = |column: &str| inspection.publication.as_ref().is_some_and(|it| it.omits(column));
        for warning in columns::undecided(table, facts, is_omitted) {
            let why = "a row that uses the column is not published as the application intends";
            self.checks.push(CheckResult::of(CheckSeverity::Warn, "table.mapping", why, warning));
        }
        self.checks.extend(scheduled::checks(session, table, facts).await?);
        self.checks.extend(random_ids::checks(session, table, facts).await?);
        Ok(())
    }

    /// This comes last, because a failure would keep the checks of the start from running. Before the first setup, other
    /// checks ask for that command.
    async fn check_update_trigger(&mut self) -> Result<(), QueryError> {
        const CHECK: &str = "table.updates";
        let Round { session, table, inspection, .. } = *self;
        let Some(facts) = inspection.table() else { return Ok(()) };
        if inspection.publication.is_none() || !inspection.schema.is_set_up() || !table.postgres.update_trigger {
            return Ok(());
        }
        let served = table.outbox.list.tables().iter().filter(|it| it.state == TableState::Served);
        let of_entry = Vec::from_iter(served.filter(|it| it.entry == table.listed.entry));
        let oids = Vec::from_iter(of_entry.iter().map(|it| it.oid_or(facts.oid)));
        let name_of =
            |oid| of_entry.iter().find(|it| it.oid == oid).map_or_else(|| facts.sql(), |it| it.name.to_string());
        self.checks.push(match MissingReports::read(session, table, &oids).await?.diagnosis(table, name_of) {
            Some(missing) => CheckResult::of(CheckSeverity::Fail, CHECK, PUBLISHED_AS_INSERTED, missing),
            None => CheckResult::ok(CHECK, "each row is published as its transaction committed it"),
        });
        Ok(())
    }

    fn check_publication(&mut self, misnamed: Option<Diagnosis>, is_changed: bool) {
        if let Some(problem) = misnamed {
            let why = "Postgres sends only the rows that a publication includes";
            self.checks.push(CheckResult::of(CheckSeverity::Fail, "publication.exists", why, problem));
        } else {
            self.checks.extend(publication::checks(&self.publication_input(is_changed)));
        }
        if !self.inspection.foreign_tables.is_empty() {
            self.checks.push(publication::foreign_tables(&self.inspection.foreign_tables));
        }
    }

    fn publication_input(&self, is_changed: bool) -> publication::PublicationInput<'_> {
        let Round { table, server, inspection, .. } = *self;
        let columns = self.mapped.as_ref().and_then(|mapped| mapped.as_deref().ok());
        let unsent_columns = match (inspection.table(), columns) {
            (Some(facts), Some(columns)) => columns::not_sent(facts, columns, server.version),
            _ => Vec::new(),
        };
        let has_script = self.scope.has_repair_script(&unsent_columns);
        publication::PublicationInput {
            name: &table.postgres.publication,
            publication: inspection.publication.as_ref(),
            table: inspection.table(),
            columns,
            script: if has_script { inspection.publication_script(table) } else { String::new() },
            is_shard: self.scope.is_shard,
            wants_filter: !table.own.row_filter.is_empty(),
            is_changed,
        }
    }

    /// Applies the same checks as `walpost run`, so that doctor never passes a configuration that a relay rejects.
    async fn check_start(&mut self) -> Result<(), QueryError> {
        let Round { session, table, inspection, .. } = *self;
        if !self.scope.checks_start(&self.checks) {
            return Ok(());
        }
        let shard_count = if self.scope.is_shard {
            state::shard_layout::read(session, table.postgres.outbox_name()).await?.shard_count(&table.postgres.slot)
        } else {
            1
        };
        let conflict = state::shards::conflict(table, shard_count);
        let as_relay = table.outbox.with_settings(|settings| {
            Arc::make_mut(&mut settings.record_settings).stored_use = StoredSettingsUse::Replace;
        });
        let tables = inspection.all_tables(session, &as_relay).await?;
        if let Ok(tables) = &tables {
            let by_marks = skipped_backfill(session, &table.outbox, inspection.checkpoint.as_ref(), tables).await;
            let by_deletions = polled_rows::skipped_backfill(session, &table.outbox, inspection, tables).await;
            if let Some(skipped) = by_marks.or(by_deletions) {
                let why = "the first run waits if it finds that relay's records";
                self.checks.push(CheckResult::of(CheckSeverity::Warn, "table.backlog", why, skipped));
            }
            self.checks.extend(list::message_ids(tables));
        }
        if let Some(problem) = conflict.or(tables.err()) {
            let why = "`walpost run` will not start streaming";
            self.checks.push(CheckResult::of(CheckSeverity::Fail, "publication.table", why, problem));
        }
        Ok(())
    }

    async fn check_slot(&mut self, is_publication_misnamed: bool) -> Result<(), QueryError> {
        if !self.scope.covers_slot {
            return Ok(());
        }
        let mut history = self.inspection.slot_history(self.table, None);
        if !self.scope.compares_fingerprint(is_publication_misnamed) {
            history.fingerprint = None;
        }
        let open_transactions = catalog::slot::open_transactions(self.session, 3).await?;
        self.checks.extend(slot::checks(&history, self.server, &open_transactions));
        if self.inspection.checkpoint_error.is_none()
            && let Ok(hosts) = self.connector.hosts()
            && let Some(problem) = state::hosts::possible_copy(self.session, history.slot_name, &hosts).await?
        {
            let why = "a relay with this connection string does not publish";
            self.checks.push(CheckResult::of(CheckSeverity::Fail, "slot.hosts", why, problem));
        }
        Ok(())
    }

    async fn check_failover(&mut self) -> Result<(), QueryError> {
        let Round { session, connector, table, server, inspection, .. } = *self;
        let followers = &catalog::server::followers(session).await?;
        let may_fail_over = connector.each_host().len() > 1 || followers.iter().any(PhysicalReplica::may_be_standby);
        if may_fail_over && let Some(facts) = inspection.table() {
            self.checks.extend(table::reusable_ids(table, facts));
        }
        if !self.scope.checks_failover() {
            return Ok(());
        }
        let can_stream = scope::can_stream(&self.checks);
        let outbox = &table.outbox;
        let input = failover::FailoverInput {
            session,
            connector,
            outbox,
            server,
            inspection,
            followers,
            can_stream,
            may_fail_over,
        };
        if let Some(check) = self.checks.iter_mut().find(|check| check.name == "slot.position") {
            failover::note_recovery(&input, check).await;
        }
        self.checks.extend(failover::checks(&input).await?);
        Ok(())
    }

    /// Looks for a blocked leader, an unfinished takeover, and messages that have not reached Kafka.
    async fn check_progress(&mut self) -> Result<(), QueryError> {
        let Round { session, table, inspection, .. } = *self;
        if inspection.checkpoint_error.is_none()
            && let Some(found) = state::leader::read(session, &table.postgres.slot).await?
        {
            self.checks.push(leader::check(&found));
            self.checks.extend(leader::warnings(&found));
        }
        let system_identifier = &inspection.identity.system_identifier;
        let take_over = debezium::take_over::read(session, table.postgres.outbox_name(), system_identifier).await?;
        self.checks.extend(take_over::checks(session, &take_over).await?);
        self.checks.extend(unpublished(session, table, inspection.table()).await);
        Ok(())
    }

    /// Runs the checks that cover all tables at once.
    async fn check_outbox(&mut self) -> Result<(), QueryError> {
        let Round { session, table, inspection, .. } = *self;
        if self.scope.covers_slot {
            self.checks.extend(partitions::checks(session, &table.outbox, inspection.table()).await?);
            self.checks.extend(super::exposure::checks(session, &table.outbox, inspection).await?);
            self.checks.extend(list::checks(session, &table.outbox).await?);
            self.checks.extend(neighbors::checks(session, &table.outbox, inspection).await?);
        }
        Ok(())
    }

    async fn check_cleanup(&mut self) {
        if self.scope.tries_cleanup() && self.inspection.schema == Schema::Usable {
            self.checks.extend(after_publish::check(self.session, self.table).await);
        }
        if self.scope.checks_marks()
            && let Some(unmarked) = unmarked_rows(self.session, &self.table.outbox).await
        {
            let why = "the column suggests that the rows are unpublished";
            self.checks.push(CheckResult::of(CheckSeverity::Warn, "after_publish", why, unmarked));
        }
    }
}

/// Checks for parked messages and for rows from before the slot. If these cannot be read, other checks report the
/// reason.
async fn unpublished(session: &SqlSession, table: &Table, facts: Option<&catalog::TableFacts>) -> Vec<CheckResult> {
    let mut checks = Vec::new();
    let slot = &table.postgres.slot;
    if let Ok(messages @ 1..) = parking::messages::size(session, slot).await.map(|size| size.messages) {
        checks.push(super::parked::check(session, slot, messages).await);
    }
    let former = parking::messages::left_behind::all(session).await.unwrap_or_default();
    let former = former.iter().filter(|former| former.slot != *slot);
    let former: Vec<String> = former.map(|former| format!("{} in slot {}", former.messages, former.slot)).collect();
    if !former.is_empty() {
        checks.push(CheckResult::warn(
            "slot.former",
            format!("parked messages of slots that no longer exist: {}", former.join(", ")),
            "these messages are not in Kafka, and no relay publishes them",
            "run `walpost setup`, which takes over the messages of this outbox and says what to do with the others",
        ));
    }
    if let Some(facts) = facts
        && let Ok(Some(warning)) = pre_slot_rows::warning(session, table, facts).await
    {
        let why = "a slot sends only the rows that commit after its creation";
        checks.push(CheckResult::of(CheckSeverity::Warn, "table.backlog", why, warning));
    }
    checks
}
