//! What a publisher needs from the database for parking, and the answers that it gets. The requests are carried out in
//! the order in which they were made.

use crate::diagnosis::Diagnosis;
use crate::parking::messages::{ActionableMessage, ParkedSize, RetryBatchResults};
use crate::parking::queues::{OrderingScope, ParkedMessage};
use crate::parking::waiting_rows::WaitingRow;
use crate::units::Lsn;

/// A statement on `walpost.parked_messages` or `walpost.waiting_rows`.
pub enum ParkingRequest {
    /// Park these messages, in this order.
    Park(Vec<ParkedMessage>),
    /// List these rows, which are not due yet.
    List(Vec<WaitingRow>),
    /// Find the messages to publish or discard. Those of `skipped_topics` can only be discarded.
    Find { skipped_topics: Vec<String> },
    /// Store the outcome of a round of retries.
    Settle(RetryBatchResults),
    /// Count the messages.
    Count,
}

/// The result of a [`ParkingRequest`].
#[derive(Debug)]
pub enum ParkingAnswer {
    /// The batch was committed before `flushed`. `added` excludes messages that were already in the table.
    Parked {
        added: ParkedSize,
        flushed: Lsn,
    },
    /// The rows were listed before `flushed`.
    Listed {
        flushed: Lsn,
    },
    /// The rows of the batch must stay in the WAL, because one of them would be lost.
    Refused(Diagnosis),
    Found(Vec<ActionableMessage>),
    /// The outcome is committed. It removed `gone`, and left the queues in `empty` without messages.
    Settled {
        gone: ParkedSize,
        empty: Vec<OrderingScope>,
    },
    /// The size of the table. It is also read after a lost response, because a repeated statement reports too small a
    /// change.
    Counted(ParkedSize),
}
