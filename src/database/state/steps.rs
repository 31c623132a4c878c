//! Runs the steps of a setup plan, each in its own transaction. If a step changes the publication, the same transaction
//! updates the checkpoint's fingerprint. Such a change loses no rows, so it must not look like an external one.

use std::time::Duration;

use tokio::time::sleep;

use crate::database::catalog::setup_plan::{
    SetupObjectKind, SetupStep, WAIT_FOR_VACUUM, filter_clause, lock_briefly, table_entry,
};
use crate::database::catalog::{TableFacts, fingerprint, update_trigger};
use crate::failure::{Failure, FailureKind};
use crate::names::quote_ident;
use crate::postgres::{Client, Transaction, grants_command, query};
use crate::sql::fill;

/// A step that cannot get its locks is repeated, with pauses in which the application's writes proceed.
const ATTEMPTS: u32 = 10;
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);

/// A step failed and was rolled back.
#[derive(Debug, thiserror::Error)]
#[error("could not create {title}{remedy}")]
pub struct StepError {
    pub title: String,
    /// The remedy, which begins with a colon unless it is empty.
    pub remedy: String,
    pub source: tokio_postgres::Error,
}

impl StepError {
    /// Returns the SQLSTATE if Postgres reported the failure.
    pub fn sqlstate(&self) -> Option<&str> {
        self.source.code().map(|code| code.code())
    }
}

/// An update of a checkpoint's fingerprint that accompanies a change made by `setup`.
#[derive(Clone, Copy, Debug)]
pub struct FingerprintUpdate<'a> {
    pub slot: &'a str,
    /// The expected fingerprint. A checkpoint that now has a different one is left unchanged.
    pub fingerprint: &'a str,
    pub publication: &'a str,
    pub table: &'a TableFacts,
    /// The server's version.
    pub version: u32,
    /// Whether the slot must be idle during the change.
    pub alone: bool,
}

/// Runs the statements of a step. The client must not be in a transaction.
pub async fn run(client: &Client, step: &SetupStep, follow: Option<FingerprintUpdate<'_>>) -> Result<(), StepError> {
    for _ in 1..ATTEMPTS {
        match attempt(client, step, follow).await {
            Err(error) if error.sqlstate() == Some("55P03") => sleep(ATTEMPT_PAUSE).await,
            result => return result,
        }
    }
    attempt(client, step, follow).await
}

/// Runs the statements of a step once.
pub(crate) async fn attempt(
    client: &Client,
    step: &SetupStep,
    follow: Option<FingerprintUpdate<'_>>,
) -> Result<(), StepError> {
    let failed = |source| failed(step.kind, &step.title, source);
    let statements = format!("{WAIT_FOR_VACUUM}; {}", step.sql);
    let Some(follow) = follow else { return Transaction::run(client, &statements).await.map_err(failed) };
    let transaction = Transaction::begin(client, &statements).await.map_err(failed)?;
    follow.run(client).await.map_err(failed)?;
    transaction.commit().await.map_err(failed)
}

/// Creates `walpost.shards`, and grants access to the roles that write checkpoints. The schema `walpost` must exist.
pub async fn make_shards_table(client: &Client) -> Result<(), StepError> {
    let failed = |source| failed(SetupObjectKind::Schema, "table walpost.shards", source);
    client.batch_execute(include_str!("../../../sql/004_shards.sql")).await.map_err(failed)?;
    let grant = fill(statement!(setup, record_keepers), &[("kept_table", "shards")]);
    client.batch_execute(&grant).await.map_err(failed)
}

/// A transaction that changes the row filters of a table's publications while the table is locked against writes.
pub struct RowFilterSwitch<'a> {
    client: &'a Client,
    table: &'a TableFacts,
    /// The column list, if one should be used.
    columns: Option<&'a [String]>,
    transaction: Transaction<'a>,
}

impl<'a> RowFilterSwitch<'a> {
    /// Waits for the table's current writers. Fails with SQLSTATE 55P03 if they take too long.
    pub async fn begin(
        client: &'a Client,
        table: &'a TableFacts,
        columns: Option<&'a [String]>,
    ) -> Result<RowFilterSwitch<'a>, StepError> {
        let transaction =
            Transaction::begin(client, &lock_briefly(&table.sql(), "SHARE")).await.map_err(Self::failed)?;
        Ok(RowFilterSwitch { client, table, columns, transaction })
    }

    /// Sets the row filter of a publication, and updates the checkpoint's fingerprint accordingly.
    pub async fn pass(&self, follow: FingerprintUpdate<'_>, row_filter: Option<&str>) -> Result<(), StepError> {
        let entry = table_entry(&self.table.sql(), self.columns, follow.version);
        let filter = row_filter.map(filter_clause).unwrap_or_default();
        let name = quote_ident(follow.publication);
        let alter = update_trigger::keeping_entry(
            follow.publication,
            &format!("ALTER PUBLICATION {name} SET TABLE {entry}{filter}"),
        );
        self.client.batch_execute(&alter).await.map_err(Self::failed)?;
        follow.run(self.client).await.map_err(Self::failed)
    }

    pub async fn commit(self) -> Result<(), StepError> {
        self.transaction.commit().await.map_err(Self::failed)
    }

    fn failed(source: tokio_postgres::Error) -> StepError {
        failed(SetupObjectKind::Publication, "the change of the publications", source)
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
            // A relay that starts after this point waits for the lock on the checkpoint, and then sees the new
            // fingerprint.
            let check = fill(statement!(setup, slot_is_free), &[("walpost", self.slot)]);
            client.batch_execute(&check).await?;
        }
        Ok(())
    }
}

fn failed(kind: SetupObjectKind, title: &str, source: tokio_postgres::Error) -> StepError {
    let remedy = match (kind, source.code().map(|code| code.code())) {
        (SetupObjectKind::Schema, Some("42501")) => format!(
            ": the role must have CREATE on the database, and own the schema if it exists; run `{}` as the owner, or \
             give the owner the output of that command with `--print`",
            grants_command()
        ),
        (kind, sqlstate) => remedy(kind, sqlstate).to_owned(),
    };
    StepError { title: title.to_owned(), remedy, source }
}

fn remedy(kind: SetupObjectKind, sqlstate: Option<&str>) -> &'static str {
    match (kind, sqlstate) {
        (SetupObjectKind::Publication, Some("42501")) => {
            ": the role must own the table and the publication, and have CREATE on the database; run setup as the \
             owner, or give the owner the output of `walpost setup --print`"
        }
        (SetupObjectKind::Table, Some("42501")) => {
            ": the role must have CREATE on the database or schema; run setup as the owner, or give the owner the \
             output of `walpost setup --print`"
        }
        (SetupObjectKind::Grants, Some("42501")) => {
            ": only the owners of the table and of the schema walpost can grant privileges on them"
        }
        (SetupObjectKind::Publication, Some("55006")) => {
            ": a relay that is unaware of this change has started reading the slot; stop it, and run this command again"
        }
        (SetupObjectKind::Publication, Some("0A000")) => {
            ": route.row_filter can use only built-in types and immutable functions, so it cannot read an enum or a \
             domain, even with a cast; filter by another column, such as a text column that a trigger fills, and cast \
             a varchar to text before IN"
        }
        (_, Some("55P03")) => {
            ": the table could not be locked in time, and setup does not wait longer because writers queue behind it; \
             end long transactions on the table, or try again"
        }
        _ => "",
    }
}

impl From<StepError> for Failure {
    fn from(error: StepError) -> Failure {
        Failure::caused_by(FailureKind::of_sqlstate(error.sqlstate()), error)
    }
}
