//! Runs the steps of a plan, each in a transaction of its own. Where setup changes the publication itself, the checkpoint
//! goes along in the same transaction: no row is lost by that, so it must not look like a change that somebody else
//! made.

use tokio_postgres::Client;

use crate::catalog::TableFacts;
use crate::catalog::fingerprint;
use crate::catalog::setup_plan::{LOCK_TIMEOUT_S, SetupStep, StepKind, filter_clause, table_entry};
use crate::names::quote_ident;
use crate::postgres::query;
use crate::sql::fill;

/// A step failed, and nothing of it was done.
#[derive(Debug, thiserror::Error)]
#[error("could not create {title}{remedy}")]
pub struct StepError {
    pub title: String,
    /// Begins with a colon, or is empty.
    pub remedy: &'static str,
    pub source: tokio_postgres::Error,
}

impl StepError {
    /// Postgres' code for the failure, where it answered.
    pub fn sqlstate(&self) -> Option<&str> {
        self.source.code().map(|code| code.code())
    }
}

/// The checkpoint whose fingerprint follows a change that setup makes itself.
#[derive(Clone, Copy, Debug)]
pub struct FingerprintUpdate<'a> {
    pub slot: &'a str,
    /// The checkpoint's fingerprint as it was; a checkpoint that has another one by now is left alone.
    pub fingerprint: &'a str,
    pub publication: &'a str,
    pub table: &'a TableFacts,
    /// Of the server.
    pub version: u32,
    /// Nobody may read the slot meanwhile.
    pub alone: bool,
}

/// Runs the statements of a step. The client must not be in a transaction.
pub async fn run(client: &Client, step: &SetupStep, follow: Option<FingerprintUpdate<'_>>) -> Result<(), StepError> {
    let run = async {
        client.batch_execute("BEGIN").await?;
        client.batch_execute(&step.sql).await?;
        if let Some(follow) = follow {
            follow.run(client).await?;
        }
        client.batch_execute("COMMIT").await
    };
    let Err(source) = run.await else { return Ok(()) };
    // The session may be gone with the error; what matters is the error.
    let _ = client.batch_execute("ROLLBACK").await;
    Err(failed(step.kind, &step.title, source))
}

/// The table of shards, and privileges for the roles that write checkpoints. Of schema `walpost`, which must exist.
pub async fn make_shards_table(client: &Client) -> Result<(), StepError> {
    let failed = |source| failed(StepKind::Schema, "table walpost.shards", source);
    client.batch_execute(include_str!("../../sql/004_shards.sql")).await.map_err(failed)?;
    let grant = fill(statement!(setup, record_keepers), &[("kept_table", "shards")]);
    client.batch_execute(&grant).await.map_err(failed)
}

/// One transaction in which publications of a table pass other rows than before, while nobody writes to it. Where it fails, the
/// client is left in the failed transaction.
pub struct PublicationSwitch<'a> {
    pub client: &'a Client,
    pub table: &'a TableFacts,
    /// The column list, if there is to be one.
    pub columns: Option<&'a [String]>,
}

impl PublicationSwitch<'_> {
    const TITLE: &'static str = "the change of the publications";

    /// Waits for current writers of the table, at most [`LOCK_TIMEOUT_S`]: 55P03.
    pub async fn begin(&self) -> Result<(), StepError> {
        let table = self.table.sql();
        self.run(&format!("BEGIN; SET LOCAL lock_timeout = '{LOCK_TIMEOUT_S}s'; LOCK TABLE {table} IN SHARE MODE"))
            .await
    }

    /// From here on the publication passes only rows that meet the condition; the checkpoint goes along.
    pub async fn pass(&self, follow: FingerprintUpdate<'_>, row_filter: Option<&str>) -> Result<(), StepError> {
        let entry = table_entry(&self.table.sql(), self.columns, follow.version);
        let filter = row_filter.map(filter_clause).unwrap_or_default();
        let name = quote_ident(follow.publication);
        self.run(&format!("ALTER PUBLICATION {name} SET TABLE {entry}{filter}")).await?;
        follow.run(self.client).await.map_err(|source| failed(StepKind::Publication, Self::TITLE, source))
    }

    pub async fn commit(&self) -> Result<(), StepError> {
        self.run("COMMIT").await
    }

    async fn run(&self, sql: &str) -> Result<(), StepError> {
        self.client.batch_execute(sql).await.map_err(|source| failed(StepKind::Publication, Self::TITLE, source))
    }
}

/// Drops a publication.
pub async fn drop_publication(client: &Client, name: &str) -> Result<(), tokio_postgres::Error> {
    client.batch_execute(&format!("DROP PUBLICATION {}", quote_ident(name))).await
}

impl FingerprintUpdate<'_> {
    async fn run(&self, client: &Client) -> Result<(), tokio_postgres::Error> {
        let statement =
            statement!(setup, checkpoint_follow).replace("{fingerprint}", &fingerprint::expression(self.version));
        let FingerprintUpdate { publication, table, slot, fingerprint, .. } = self;
        let params: query::Params<'_> = &[publication, &table.schema, &table.name, slot, fingerprint];
        client.execute_typed(&statement, &query::typed(params)).await?;
        if self.alone {
            // A relay that starts from here on waits for the checkpoint, and finds it changed.
            let check = fill(statement!(setup, slot_is_free), &[("walpost", self.slot)]);
            client.batch_execute(&check).await?;
        }
        Ok(())
    }
}

fn failed(kind: StepKind, title: &str, source: tokio_postgres::Error) -> StepError {
    let remedy = remedy(kind, source.code().map(|code| code.code()));
    StepError { title: title.to_owned(), remedy, source }
}

fn remedy(kind: StepKind, sqlstate: Option<&str>) -> &'static str {
    match (kind, sqlstate) {
        (StepKind::Publication, Some("42501")) => {
            ": the role must own the table and the publication, and have CREATE on the database; run setup as the \
            owner, or `walpost setup --print` and hand the SQL over"
        }
        (StepKind::Table | StepKind::Schema, Some("42501")) => {
            ": the role must have CREATE on the database or schema; run setup as the owner, or `walpost setup \
            --print` and hand the SQL over"
        }
        (StepKind::Grants, Some("42501")) => {
            ": only the owners of the table and of schema walpost can grant rights on them"
        }
        (StepKind::Publication, Some("55006")) => {
            ": a relay that does not know of it has begun to read the slot meanwhile; stop it, and run this again"
        }
        (StepKind::Publication, Some("55P03")) => {
            ": the table was in use for longer than setup waits, because writers queue behind it meanwhile; end long \
            transactions on it, or try again"
        }
        _ => "",
    }
}
