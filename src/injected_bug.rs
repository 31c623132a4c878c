//! Known bugs, switched on one at a time, to show that the simulation finds each. Compiled with the feature `simulation`
//! alone: without it `injected_bug!` is the word `false`, and nothing of this is in the program.

use std::cell::Cell;

macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// What a relay could get wrong.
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
    /// The end of a transaction counts as soon as its last row is acknowledged, whatever lies before it.
    ConfirmsTheHighest,
    /// A keepalive's position counts while rows are in flight.
    ConfirmsAKeepalive,
    /// A transaction without a row of ours counts while rows before it are in flight.
    ConfirmsAnEmptyTransaction,
    /// A position goes to Postgres before it is recorded.
    ConfirmsBeforeTheCheckpoint,
    /// A session asks for what it has read, not for what it has confirmed.
    StartsAhead,
    /// What was delivered on another history of the log is passed over on this one.
    RemembersAnotherHistory,
    /// What was delivered and not confirmed is published again after a mere reconnect.
    RemembersNothing,
    /// Records are fed while a failed one waits to be fed again.
    FeedsPastAFailure,
    /// Of the reports of a drain only the first one is fed again.
    LosesTheRestOfADrain,
    /// Records follow the first one of a partition before it is acknowledged.
    ForgetsTheFirstRecord,
    /// A record passes earlier ones of its topic that wait until the topic is open.
    OvertakesItsTopic,
    /// A record passes earlier ones that wait for its partition.
    OvertakesItsPartition,
    /// A partition changes its producer while it has records in flight.
    MovesAPartitionInFlight,
    /// A producer does not open a partition that another producer has opened.
    TrustsAnotherProducersOpening,
    /// A report of success without an offset counts.
    TrustsNoOffset,
    /// A record that was perhaps stored counts as delivered.
    CountsThePossiblyStored,
    /// The first record of a refused batch is blamed.
    BlamesTheBatch,
    /// What Kafka does not confirm in time counts as delivered when the session ends.
    CountsWhatIsLetGo,
    /// A relay that is told to stop does so in the middle of a transaction, and says that nothing will repeat.
    StopsInATransaction,
    /// What was delivered before a reconnect, and not confirmed since, is left to the next process to repeat.
    StopsBeforeWhatItRemembers,
    /// The slot's next holder is told not to wait, although requests are in flight.
    SignsOffEarly,
    /// A relay that takes the slot over does not wait for the requests of its last holder.
    TakesOverAtOnce,
    /// The wait for the requests of the slot's last holder ends with the session in which it began.
    ForgetsTheWaitOnReconnect,
    /// A relay that stops during that wait tells the next holder that there is nothing to wait for.
    SignsOffForTheLastHolder,
    /// What a topic holds already is published again.
    ReadsNothingBack,
    /// Where a topic holds something, the next row counts as there.
    TakesAnythingForTheRow,
    /// A key's later rows flow as soon as its parked message is retried.
    OpensAKeyEarly,
    /// A row that was parked without a topic holds nothing, although the settings give it one now.
    LeavesParkedRowsNowhere,
    /// A message counts as settled before its parking is committed.
    ConfirmsBeforeItIsParked,
    /// The rows of one streamed transaction are published when another one commits.
    MixesStreamedTransactions,
    /// Streamed rows of a subtransaction are held and published, although it may have been rolled back.
    HoldsRowsOfSubtransactions,
    /// Streamed logical messages are held and published, although they may have been rolled back.
    HoldsLogicalMessages,
    /// Streamed rows are held beyond the budget.
    HoldsWithoutBound,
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
    /// The window does not close.
    ReadsWithoutBound,
    /// The state is not asked what the rows do.
    NeverSaysStalled,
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
