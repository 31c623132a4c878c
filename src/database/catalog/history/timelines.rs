//! Reads where and why the earlier timelines of a server ended.

use crate::postgres::replication::connection::Connection;
use crate::postgres::{ConnectError, Connector};
use crate::units::Lsn;

/// The reason that Postgres writes to a history file, in every locale, if it has replayed all WAL that it could get.
const PROMOTION: &str = "no recovery target specified";

/// One line of a timeline history file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimelineEnd {
    pub timeline: u32,
    /// The position at which the next timeline branched off.
    pub lsn: Lsn,
    /// Whether a point-in-time recovery stopped there.
    pub is_restore: bool,
}

/// Returns the ends of `old` and of the later ancestors of `current`, oldest first.
pub(crate) async fn since(connector: &Connector, old: u32, current: u32) -> Result<Vec<TimelineEnd>, ConnectError> {
    if current <= old.max(1) {
        return Ok(Vec::new());
    }
    let mut connection = Connection::connect(connector, "walpost history").await?;
    let rows = connection.simple_query(&format!("TIMELINE_HISTORY {current}")).await?;
    let file = rows.first().and_then(|row| row.get(1)?.as_deref()).unwrap_or_default();
    Ok(file.lines().filter_map(parse).filter(|end| end.timeline >= old).collect())
}

fn parse(line: &str) -> Option<TimelineEnd> {
    let mut fields = line.splitn(3, '\t');
    let (timeline, lsn) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    Some(TimelineEnd { timeline, lsn, is_restore: fields.next()? != PROMOTION })
}
