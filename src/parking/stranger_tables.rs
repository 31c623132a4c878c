//! Release 0.4.0 gave a [gap](super::gaps) to a table that entered the publication before the settings named it, and
//! parked its rows behind that gap. Such a table remains a *stranger* until the settings name it or its gap is
//! discarded. No table becomes a stranger any more.

use super::gaps::{self, Gap};
use crate::config::{Outbox, table_section};
use crate::database::catalog;
use crate::diagnosis::Diagnosis;
use crate::names::quote_ident;
use crate::parking::queues::OrderingScope;
use crate::postgres::{Client, QueryError, query};

/// Returns whether a gap is that of a stranger, whose rows these settings cannot read.
pub(crate) fn is_stranger(gap: &Gap, outbox: &Outbox) -> bool {
    gap.details.stranger.is_some() && outbox.list.with_oid(gap.details.table_oid).is_none()
}

pub(crate) async fn list(client: &Client, outbox: &Outbox) -> Result<Vec<Gap>, QueryError> {
    let mut strangers = gaps::list(client, &outbox.postgres.slot).await?;
    strangers.retain(|gap| is_stranger(gap, outbox));
    Ok(strangers)
}

/// Says what to do about each stranger. One that has become the only table is released, because that change has taken
/// a recovery or an accepted gap, which has dealt with its earlier rows.
pub(crate) async fn review(client: &Client, outbox: &Outbox) -> Result<(), QueryError> {
    for gap in list(client, outbox).await? {
        if gap.details.table_oid == catalog::recorded_table(client, outbox).await?.oid {
            gap.close(client).await?;
            continue;
        }
        let name = &gap.details.table_name;
        let problem = Diagnosis::new(
            format!("the rows of {name} are parked, because that table is not in the settings"),
            format!(
                "if it is an outbox, add the section [{}] and restart the relays. Otherwise, remove it from the \
                 publication, and run `walpost parked discard {}`",
                table_section(name),
                gap.id
            ),
        );
        tracing::warn!("{problem}");
        gap.explain(client, problem).await?;
    }
    Ok(())
}

/// Returns the ids of the messages in a stranger's queue, or why they cannot be discarded yet.
pub(crate) async fn discardable(
    client: &Client,
    outbox: &Outbox,
    gap: &Gap,
) -> Result<Result<Vec<i64>, Diagnosis>, QueryError> {
    let (postgres, oid) = (&outbox.postgres, gap.details.table_oid);
    let published = query::read(client, "the publication");
    if let Some(name) =
        published.first::<String>(statement!(joining, published_name), &[&postgres.publication, &oid]).await?
    {
        return Ok(Err(Diagnosis::new(
            format!("nothing was discarded, because {name} is still in the publication"),
            format!("first run ALTER PUBLICATION {} DROP TABLE {name}", quote_ident(&postgres.publication)),
        )));
    }
    let OrderingScope { topic, key } = OrderingScope::table(oid);
    let queue = query::read(client, "walpost.parked_messages");
    queue.all(statement!(gaps, queue), &[&postgres.slot, &&*topic, &&*key]).await.map(Ok)
}
