//! A database that lists its operations, and fails those that a test names.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::pending;

use tokio::sync::mpsc;

use crate::database::catalog::DatabaseIdentity;
use crate::database::catalog::fingerprint::StoredFingerprint;
use crate::database::catalog::lineage::Lineage;
use crate::database::state::checkpoint::CheckpointOutcome;
use crate::diagnosis::Diagnosis;
use crate::names::TableName;
use crate::parking::messages::{ActionableMessage, ParkedSize, RetryBatchResults};
use crate::parking::queues::{OrderingScope, ParkedMessage};
use crate::parking::requests::ParkingAnswer;
use crate::parking::waiting_rows::WaitingRow;
use crate::postgres::ErrorKind;
use crate::stream::control::database::{
    Answer, CheckpointLost, ConnectionFailure, ControlDatabase, FingerprintChange, Observation, SynchronousStandbys,
    TableCheck,
};
use crate::stream::control::{ControlConnectionEvent as Event, TableNews};
use crate::units::Lsn;

pub(super) fn streamed_server() -> DatabaseIdentity {
    DatabaseIdentity {
        system_identifier: "1".to_owned(),
        timeline: Some(1),
        flush_lsn: Lsn(100),
        database: "shop".to_owned(),
        database_oid: 5,
    }
}

/// What the database does in one test.
#[derive(Default)]
pub(super) struct Script {
    /// The operations that fail once each, in this order. `park` fails after its commit.
    pub failures: &'static [&'static str],
    /// The server that a new connection reaches, if it is not the streamed one.
    pub next_server: Option<DatabaseIdentity>,
    /// The position that the checkpoint has whenever it is read.
    pub position: Option<Lsn>,
    /// The outcome of every checkpoint and comparison, if they do not succeed.
    pub objection: Option<CheckpointOutcome>,
    pub passes_without_connection: bool,
}

pub(super) struct ScriptedDatabase {
    script: Script,
    failures: RefCell<VecDeque<&'static str>>,
    parked: Cell<u64>,
    events: RefCell<mpsc::UnboundedReceiver<Event>>,
    /// The operations and the events, in one order.
    steps: RefCell<Vec<String>>,
}

impl ScriptedDatabase {
    pub(super) fn new(script: Script, events: mpsc::UnboundedReceiver<Event>) -> ScriptedDatabase {
        let failures = RefCell::new(script.failures.iter().copied().collect());
        ScriptedDatabase {
            script,
            failures,
            parked: Cell::new(0),
            events: RefCell::new(events),
            steps: RefCell::default(),
        }
    }

    pub(super) fn into_steps(self) -> Vec<String> {
        self.note_events();
        assert!(self.failures.borrow().is_empty(), "a scripted failure did not occur: {:?}", self.steps);
        self.steps.into_inner()
    }

    fn note_events(&self) {
        while let Ok(event) = self.events.borrow_mut().try_recv() {
            self.steps.borrow_mut().push(match event {
                Event::Checkpointed(lsn) => format!("Checkpointed({})", lsn.0),
                Event::Parking(ParkingAnswer::Parked { added, .. }) => format!("Parked({})", added.messages),
                Event::Parking(ParkingAnswer::Counted(size)) => format!("Counted({})", size.messages),
                Event::Parking(other) => variant_name(&other),
                other => variant_name(&other),
            });
        }
    }

    fn run(&self, operation: &'static str) -> Answer<()> {
        self.note_events();
        self.steps.borrow_mut().push(operation.to_owned());
        let mut failures = self.failures.borrow_mut();
        if failures.front() != Some(&operation) {
            return Ok(());
        }
        failures.pop_front();
        Err(ConnectionFailure { kind: ErrorKind::Unreachable, text: "the connection was lost".to_owned() })
    }

    fn outcome(&self) -> CheckpointOutcome {
        self.script.objection.clone().unwrap_or(CheckpointOutcome::Done)
    }
}

impl ControlDatabase for &ScriptedDatabase {
    /// A connection is the server to which it leads.
    type Connection = DatabaseIdentity;

    async fn connect(&self) -> Answer<DatabaseIdentity> {
        self.run("connect")?;
        Ok(self.script.next_server.clone().unwrap_or_else(streamed_server))
    }

    async fn closed(_: &mut Self::Connection) -> ConnectionFailure {
        pending().await
    }

    async fn identity(&self, server: &Self::Connection) -> Answer<DatabaseIdentity> {
        self.run("identity")?;
        Ok(server.clone())
    }

    async fn position(&self, _: &Self::Connection) -> Answer<Result<Option<Lsn>, CheckpointLost>> {
        self.run("position")?;
        Ok(Ok(self.script.position))
    }

    async fn standbys(&self, _: &Self::Connection) -> Answer<SynchronousStandbys> {
        self.run("standbys")?;
        Ok(SynchronousStandbys::default())
    }

    async fn receipts_filled(&self) {
        pending().await
    }

    async fn make_durable(&self, _: &Self::Connection) -> Answer<()> {
        self.run("make_durable")
    }

    async fn write_settled(&mut self, _: &Self::Connection) -> Answer<()> {
        self.run("write_settled")
    }

    async fn sign_off(&self, _: &Self::Connection) -> Answer<()> {
        self.run("sign_off")
    }

    async fn reserve_slot(&self, _: &Self::Connection) -> Answer<()> {
        self.run("reserve_slot")
    }

    async fn mark_changed(&self, _: &Self::Connection, _: &StoredFingerprint) -> Answer<()> {
        self.run("mark_changed")
    }

    async fn write_status(&mut self, _: &Self::Connection) -> Answer<()> {
        self.run("write_status")
    }

    async fn poll_watches(&mut self, _: &Self::Connection) -> Answer<()> {
        self.run("poll_watches")
    }

    async fn write_checkpoint(&self, _: &Self::Connection, _: Lsn) -> Answer<CheckpointOutcome> {
        self.run("write_checkpoint")?;
        Ok(self.outcome())
    }

    async fn objection_to_parking(&self, _: &Self::Connection, _: &[ParkedMessage]) -> Answer<Option<Diagnosis>> {
        Ok(None)
    }

    async fn park(
        &mut self,
        _: &Self::Connection,
        messages: &[ParkedMessage],
    ) -> Answer<Result<(ParkedSize, Lsn), CheckpointLost>> {
        let before = self.parked.replace(messages.len() as u64);
        self.run("park")?;
        Ok(Ok((ParkedSize { messages: self.parked.get() - before, bytes: 0 }, Lsn(100))))
    }

    async fn list(&self, _: &Self::Connection, _: &[WaitingRow]) -> Answer<Result<Lsn, Diagnosis>> {
        self.run("list")?;
        Ok(Ok(Lsn(100)))
    }

    async fn resolved(&mut self, _: &Self::Connection, _: &[String]) -> Answer<Vec<ActionableMessage>> {
        self.run("resolved")?;
        Ok(Vec::new())
    }

    async fn settle(
        &mut self,
        _: &Self::Connection,
        _: &RetryBatchResults,
    ) -> Answer<(ParkedSize, Vec<OrderingScope>)> {
        self.run("settle")?;
        Ok((ParkedSize::default(), Vec::new()))
    }

    async fn parked_size(&self, _: &Self::Connection) -> Answer<ParkedSize> {
        self.run("parked_size")?;
        Ok(ParkedSize { messages: self.parked.get(), bytes: 0 })
    }

    async fn compare(&self, _: &Self::Connection) -> Answer<(CheckpointOutcome, String)> {
        self.run("compare")?;
        Ok((self.outcome(), String::new()))
    }

    async fn check_tables(&mut self, _: &Self::Connection, _: String, checked_to: Lsn) -> Answer<TableCheck> {
        self.run("check_tables")?;
        Ok(TableCheck::Current(TableNews { checked_to, change: None, problem: None }))
    }

    async fn check_without_connection(&self, _: &DatabaseIdentity, _: Lsn) -> bool {
        self.run("check_without_connection").is_ok() && self.script.passes_without_connection
    }

    async fn explain_change(&self, _: &Self::Connection, _: &StoredFingerprint, _: &str) -> FingerprintChange {
        FingerprintChange::MayOmitRows(Diagnosis::new("the publication was altered", ""))
    }

    async fn identify(&self, _: &Self::Connection, _: u32) -> Answer<Lineage> {
        unreachable!("no test makes this request")
    }

    async fn record_ancestor(&self, _: &Self::Connection, _: &TableName) -> Answer<Diagnosis> {
        unreachable!("no test makes this request")
    }

    async fn observe(&mut self, _: &Self::Connection) -> Answer<Observation> {
        unreachable!("each test ends before the first poll")
    }

    async fn shutdown_refusal(&mut self, _: &Self::Connection) -> Answer<Option<String>> {
        self.run("shutdown_refusal")?;
        Ok(None)
    }
}

fn variant_name(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}
