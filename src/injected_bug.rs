//! Deliberate bugs, which are enabled one at a time to show that the simulation detects each of them. This module is
//! compiled only with the feature `simulation`. Without that feature, `injected_bug!` expands to `false`.

use std::cell::Cell;

macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate bug that the simulation must detect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Bug {
            $($(#[$doc])* $name,)*
        }

        impl Bug {
            pub const ALL: &[Bug] = &[$(Bug::$name,)*];
        }
    };
}

bugs! {
    /// A transaction is confirmed once its last row is acknowledged, even if earlier rows are not.
    ConfirmsTheHighest,
    /// A keepalive's position is confirmed while rows are in flight.
    ConfirmsAKeepalive,
    /// A transaction without outbox rows is confirmed while earlier rows are in flight.
    ConfirmsAnEmptyTransaction,
    /// A position is confirmed to Postgres before it is saved in the checkpoint.
    ConfirmsBeforeTheCheckpoint,
    /// A session starts at the position that was read instead of the position that was confirmed.
    StartsAhead,
    /// Rows that were delivered on another WAL history are skipped on the current history.
    RemembersAnotherHistory,
    /// Rows that were delivered but not confirmed are published again after a reconnect.
    RemembersNothing,
    /// Records are produced while a failed record is waiting for its retry.
    FeedsPastAFailure,
    /// Only the first of the records that failed during a drain is retried.
    LosesTheRestOfADrain,
    /// Later records are sent before the first record of a partition is acknowledged.
    ForgetsTheFirstRecord,
    /// A record overtakes earlier records that are waiting for its topic.
    OvertakesItsTopic,
    /// A record overtakes earlier records that are waiting for its partition.
    OvertakesItsPartition,
    /// A producer gets records before it has reached a broker.
    TrustsAnUnconnectedProducer,
    /// A producer gets records although it has reached another cluster.
    TrustsAnyCluster,
    /// A successful report without an offset is treated as a delivery.
    TrustsNoOffset,
    /// A record that may or may not have been stored is treated as delivered.
    CountsThePossiblyStored,
    /// The first record of a rejected batch is treated as the poison message.
    BlamesTheBatch,
    /// Records that Kafka has not acknowledged when the session ends are treated as delivered.
    CountsWhatIsLetGo,
    /// A graceful stop ends within a transaction, but reports that there will be no duplicates.
    StopsInATransaction,
    /// A graceful stop leaves rows unconfirmed that were delivered before a reconnect.
    StopsBeforeWhatItRemembers,
    /// The slot's next holder is told not to wait, although requests are in flight.
    SignsOffEarly,
    /// A relay that takes the slot over does not wait for the requests of its last holder.
    TakesOverAtOnce,
    /// The wait for the requests of the slot's last holder ends with the session in which it began.
    ForgetsTheWaitOnReconnect,
    /// A relay that stops during that wait tells the next holder that there is nothing to wait for.
    SignsOffForTheLastHolder,
    /// Records that are already in a topic are published again.
    ReadsNothingBack,
    /// Any record in the topic is mistaken for the record of the next row.
    TakesAnythingForTheRow,
    /// A key's later rows are published as soon as its parked message is retried.
    OpensAKeyEarly,
    /// A row that was parked without a topic blocks no rows, although the settings now give it a topic.
    LeavesParkedRowsNowhere,
    /// A message is treated as settled before its parking is committed.
    ConfirmsBeforeItIsParked,
    /// Only the oldest unsent record of a topic is deferred, and the others stay in the window.
    DefersOnlyTheOldest,
    /// A row of a deferred topic goes straight to Kafka unless a deferred row has the same key.
    DefersOnlyTheSameKey,
    /// A poll that cannot have found all of a topic's messages ends the deferral of the topic.
    EndsADeferralEarly,
    /// A retried message whose topic still rejects records is deleted as if it had been published.
    DeletesAPostponedMessage,
    /// The polls keep skipping a topic that accepts records again.
    SkipsATopicForever,
    /// The rows of one streamed transaction are published when another one commits.
    MixesStreamedTransactions,
    /// Streamed rows of a subtransaction are published, although it was rolled back.
    PublishesRolledBackSavepoints,
    /// Subtransactions whose outcome Postgres has not reported count as committed.
    GuessesSavepoints,
    /// Streamed logical messages are held and published, although they may have been rolled back.
    HoldsLogicalMessages,
    /// Streamed rows are held beyond the budget.
    HoldsWithoutBound,
    /// A row is published as it was inserted, although its transaction has updated it.
    IgnoresReports,
    /// A Relation message in a streamed block applies to other transactions before its own commits.
    SharesUncommittedRelations,
    /// The Relation messages of a streamed transaction are forgotten when it commits.
    ForgetsCommittedRelations,
    /// The Relation message of a streamed transaction replaces a newer one when it commits.
    AdoptsAnOutdatedRelation,
    /// The relay continues to read after it has failed to hold a streamed row.
    ReadsPastAFallback,
    /// A server error in a streamed block is treated like one in a committed transaction.
    FailsAtAnUncommittedRow,
    /// The relay returns to streaming while the server would still decode the transaction that caused the fallback.
    ResumesStreamingEarly,
    /// The relay never returns to streaming after a fallback.
    NeverResumesStreaming,
    /// The control worker reports a checkpoint before it has written it.
    ReportsAnUnwrittenCheckpoint,
    /// The control worker writes a checkpoint without first storing which rows were skipped.
    CheckpointsWithoutReceipts,
    /// The control worker does not check to which server it has reconnected.
    TrustsAnyServer,
    /// The control worker does not repeat a request after a lost connection.
    DropsAFailedRequest,
    /// The control worker does not count the parked messages after a lost response.
    SkipsTheRecount,
    /// The control worker answers a check of the publication that has failed as if it had passed.
    PassesAFailedCheck,
    /// The window does not close.
    ReadsWithoutBound,
    /// The state is not asked what the rows do.
    NeverSaysStalled,
    /// On a promoted server, the relay starts at the slot although the checkpoint is ahead of it.
    ResumesAtAStaleSlot,
    /// A transaction is published although a snapshot shows that it is still in progress.
    PublishesInvisibleRows,
    /// The relay does not recover by itself after a failover.
    WaitsAfterAFailover,
    /// With `auto_recover = "safe"`, the relay replaces a slot that somebody has dropped.
    RecoversADroppedSlot,
    /// The relay recovers although the publication has changed.
    RecoversAnotherOutbox,
    /// The relay recovers on a restored copy of the database.
    RecoversACopy,
    /// The relay recovers although rows may have been deleted from the table.
    RecoversWithoutTheRows,
    /// The relay creates a slot while Kafka is unreachable.
    RecoversWithoutKafka,
    /// The relay never stops repeating a recovery that fails.
    RecoversForever,
    /// The relay does not continue an automatic recovery that was interrupted.
    AbandonsItsRecovery,
    /// The direct producer treats "duplicate sequence number", which has no offset, as a delivery.
    SettlesADuplicateWithoutOffset,
    /// The direct producer adds records to a batch that it has already sent.
    ExtendsASentBatch,
    /// The direct producer returns a batch as not stored, although an attempt got no response.
    ForgetsAnUncertainAttempt,
    /// The direct producer sends further batches after one has failed.
    ContinuesAfterAnError,
    /// A direct producer that stops does not await its requests in flight.
    ReturnsRecordsInFlight,
    /// The direct producer continues with a higher epoch instead of stopping.
    RaisesTheEpoch,
    /// The direct producer reuses the sequence numbers of a rejected batch whose first attempt was uncertain.
    ReusesUncertainSequences,
    /// The direct producer reports the rejection of a retry as the fault of its records.
    TrustsALateRejection,
    /// The direct producer attaches the broker's text about one record to all records of the batch.
    BlamesEveryRecord,
    /// The direct producer checks the cluster's id only on its first connection.
    TrustsEveryConnection,
    /// The other kind of producer takes over while records are in flight.
    SwitchesWithoutADrain,
    /// The records that the direct producer fails to deliver during its trial are not passed to librdkafka.
    DropsTheRecordsOfAFailedTrial,
}

thread_local! {
    static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// From here on this thread's relays have the bug; None: no bug.
pub fn inject(bug: Option<Bug>) {
    INJECTED.set(bug);
}

pub fn is_injected(bug: Bug) -> bool {
    INJECTED.get() == Some(bug)
}
