//! A record as the simulated brokers see it.

use std::sync::LazyLock;

use walpost::config::Settings;
use walpost::kafka::reading::read_back::{FoundRecord, IdentityHeaders};
use walpost::message::router::{PositionToken, Record};

use crate::log::RowId;

static NAMES: LazyLock<Option<IdentityHeaders>> = LazyLock::new(|| IdentityHeaders::of(&Settings::default().headers));

/// A record within a produce request, reduced to the fields that the simulated broker uses.
#[derive(Clone, Copy, Debug)]
pub struct RecordInRequest {
    pub row: RowId,
    pub bytes: usize,
    /// The epoch in the record's token.
    pub epoch: u64,
    /// Whether the record was streamed rather than read from the parked table.
    pub streamed: bool,
    /// The record as the read-back would find it.
    pub found: Option<FoundRecord>,
}

impl RecordInRequest {
    /// The record must have passed `WorldState::check_record`.
    pub fn of(record: &Record) -> RecordInRequest {
        let (row, token) = identify(record).expect("the record of a row");
        RecordInRequest {
            row,
            bytes: wire_bytes(record),
            epoch: token.epoch,
            streamed: record.header("origin").is_none(),
            found: NAMES.as_ref().and_then(|names| names.identify_record(record)).map(|it| FoundRecord::new(it, 0)),
        }
    }
}

/// Returns the row and the token that the record's headers name.
pub fn identify(record: &Record) -> Option<(RowId, PositionToken)> {
    let header = |name: &str| std::str::from_utf8(record.header(name)?).ok();
    Some((header("id")?.parse().ok()?, header("token")?.parse().ok()?))
}

/// Returns the size that librdkafka counts for a record in a batch.
fn wire_bytes(record: &Record) -> usize {
    let headers =
        record.headers.iter().map(|header| header.name.len() + header.value.as_ref().map_or(0, |v| v.len()) + 2);
    let len = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, |bytes| bytes.len());
    len(&record.key) + len(&record.value) + headers.sum::<usize>() + 36
}
