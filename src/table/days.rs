//! An outbox with a partition for each day: partitions are made ahead, and old ones dropped whole, once every row in them is in Kafka.
//! Both take the rights of the table's owner.

use std::time::Duration;

use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::cleanup::{CleanupError, Outbox, Published, failure, number};
use crate::catalog::TableFacts;
use crate::message::outbox::Field;
use crate::names::{TableName, fill, quote_ident, quote_literal, statement_of};

/// Today is not among them. Whoever makes them may be away for a week.
const DAYS_AHEAD: i32 = 7;

/// Writers queue behind a lock that is waited for.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '2s'";

/// What became of old partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dropped {
    pub dropped: Vec<String>,
    /// They hold rows that are not in Kafka.
    pub kept: Vec<String>,
}

/// Whether walpost keeps the partitions of this table.
pub async fn is_by_day(client: &Client, table: &TableFacts) -> Result<bool, CleanupError> {
    let name = table.sql();
    let statement = statement_of(statement!(days, is_by_day));
    let rows = client.query_typed(&statement, &[(&table.oid, Type::OID)]).await.map_err(failure("read", &name))?;
    rows.first().map_or(Ok(false), |row| row.try_get(0)).map_err(failure("read", &name))
}

/// Whether one of today and the days to come is missing, so many of them.
pub async fn is_missing(client: &Client, table: &TableFacts, days: i32) -> Result<bool, CleanupError> {
    let missing = statement_of(statement!(days, missing));
    let rows = client.query_typed(&missing, &[(&table.oid, Type::OID), (&days, Type::INT4)]).await;
    Ok(!rows.map_err(failure("read", &table.sql()))?.is_empty())
}

/// Makes the partitions of today and the days to come, as far as they are missing, and returns their names.
pub async fn make_ahead(client: &Client, table: &TableFacts) -> Result<Vec<String>, CleanupError> {
    let name = table.sql();
    let missing = statement_of(statement!(days, missing));
    let days = client.query_typed(&missing, &[(&table.oid, Type::OID), (&DAYS_AHEAD, Type::INT4)]).await;
    let mut made = Vec::new();
    for day in days.map_err(failure("read", &name))? {
        let text = |column: usize| day.try_get::<_, String>(column).map_err(failure("read", &name));
        let partition = TableName { schema: Some(table.schema.clone()), name: format!("{}_p{}", table.name, text(0)?) };
        let partition = partition.to_string();
        let words: [(&str, &str); 4] = [
            ("outbox_messages", &name),
            ("partition_name", &partition),
            ("day_begins", &quote_literal(&text(1)?)),
            ("day_ends", &quote_literal(&text(2)?)),
        ];
        let make = fill(statement!(days, make), &words);
        in_transaction(client, &make).await.map_err(failure("add a partition to", &name))?;
        made.push(partition);
    }
    Ok(made)
}

/// The partitions whose days ended so long ago, the oldest first.
pub async fn old(client: &Client, table: &TableFacts, older_than: Duration) -> Result<Vec<String>, CleanupError> {
    let name = table.sql();
    let statement = statement_of(statement!(days, old));
    let seconds = older_than.as_secs_f64();
    let rows = client.query_typed(&statement, &[(&table.oid, Type::OID), (&seconds, Type::FLOAT8)]).await;
    let rows = rows.map_err(failure("read", &name))?;
    rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>().map_err(failure("read", &name))
}

/// Drops the partitions whose days ended so long ago. One with a row that is not in Kafka stays.
pub async fn drop_old(
    client: &Client,
    outbox: &Outbox,
    older_than: Duration,
    published: Published,
) -> Result<Dropped, CleanupError> {
    let Outbox { table, mapping, .. } = outbox;
    let passes = outbox.passes();
    let name = table.sql();
    let failed = |operation| failure(operation, &name);
    let Some(row_id) = number(table, mapping).map(|id| quote_ident(&id.name)) else { return Ok(Dropped::default()) };
    let message_id = mapping.sql(Field::MessageId).unwrap_or_else(|| "NULL".to_owned());
    let mut outcome = Dropped::default();
    for partition in old(client, table, older_than).await? {
        let words: [(&str, &str); 4] = [
            ("partition_name", &partition),
            ("row_id", &row_id),
            ("row_message_id", &message_id),
            ("among_them", &passes),
        ];
        let unpublished = fill(statement!(days, unpublished), &words);
        let horizon = published.horizon.to_string();
        // Nobody may write to it between the look and the end.
        let lock = format!("BEGIN; {LOCK_TIMEOUT}; LOCK TABLE {partition} IN SHARE MODE");
        let outcome_of = async {
            client.batch_execute(&lock).await?;
            let params = [
                (&horizon as &(dyn tokio_postgres::types::ToSql + Sync), Type::TEXT),
                (&published.first_row, Type::INT8),
            ];
            let rows = client.query_typed(&unpublished, &params).await?;
            let is_unpublished = rows.first().map_or(Ok(true), |row| row.try_get::<_, bool>(0))?;
            if !is_unpublished {
                client.batch_execute(&format!("DROP TABLE {partition}")).await?;
            }
            client.batch_execute("COMMIT").await?;
            Ok(is_unpublished)
        };
        match outcome_of.await {
            Ok(true) => outcome.kept.push(partition),
            Ok(false) => outcome.dropped.push(partition),
            Err(source) => {
                // The session may be gone with the error; what matters is the error.
                let _ = client.batch_execute("ROLLBACK").await;
                return Err(failed("drop a partition of")(source));
            }
        }
    }
    Ok(outcome)
}

async fn in_transaction(client: &Client, statements: &str) -> Result<(), tokio_postgres::Error> {
    let run = client.batch_execute(&format!("BEGIN; {LOCK_TIMEOUT}; {statements} COMMIT")).await;
    if run.is_err() {
        let _ = client.batch_execute("ROLLBACK").await;
    }
    run
}
