//! The stores and the features that the control connection serves during one session.

use std::sync::Arc;

use crate::config::Outbox;
use crate::database::catalog::{DatabaseIdentity, TableFacts};
use crate::database::state::checkpoint::CheckpointWriter;
use crate::database::state::receipts::ReceiptStore;
use crate::features::predecessor::debezium::connector_watch::ConnectorWatch;
use crate::features::scheduled::scheduler::Scheduler;
use crate::features::used_topics::TopicWatch;
use crate::parking::messages::ParkedStore;
use crate::relay::control::list_watch::ListWatch;
use crate::relay::control::recovery_notes::RecoveryNoteWriter;
use crate::relay::control::replication_check::ReplicationCheck;
use crate::relay::control::status_writer::StatusWriter;
use crate::relay::control::table_watch::TableWatch;

/// The objects that the control connection maintains or watches during one session.
pub(crate) struct ControlContext {
    pub outbox: Arc<Outbox>,
    /// The server whose WAL is streamed.
    pub server: DatabaseIdentity,
    /// The [`recorded_table`](crate::database::catalog::recorded_table), with which the session computes the fingerprint.
    pub recorded_table: TableFacts,
    pub writer: CheckpointWriter,
    pub replication_check: ReplicationCheck,
    pub parked: ParkedStore,
    pub receipts: ReceiptStore,
    pub tables: TableWatch,
    /// None unless the slot is shared.
    pub list: Option<ListWatch>,
    pub connectors: ConnectorWatch,
    pub status: StatusWriter,
    pub notes: RecoveryNoteWriter,
    pub topics: TopicWatch,
    /// None in a run that ends by itself.
    pub scheduler: Option<Scheduler>,
}
