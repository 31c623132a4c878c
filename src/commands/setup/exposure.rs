//! Closes the tables through which a role could read events that the outbox hides from it.

use super::Setup;
use crate::config::Outbox;
use crate::database::catalog::exposure::{self, ClosingStatement, Grants};
use crate::diagnosis::ErrorChainText as _;
use crate::failure::Fallible;
use crate::postgres::query;

/// Changing the row security of a partition makes the outbox's writers queue.
const LOCK_TIMEOUT: &str = "SET LOCAL lock_timeout = '100ms'";

impl Setup<'_> {
    /// Runs before the grants, so that the role of `--grants` keeps them. A failure does not stop the setup.
    pub(super) async fn close_tables(&mut self, outbox: &Outbox) -> Fallible {
        if self.args.print {
            return Ok(());
        }
        let first = self.find_table(&outbox.reference_table()).await?;
        let creates_partitions = first.is_none() && self.args.partition_by.is_some();
        let has_schema: bool =
            query::read(self.client, "the schemas").one("SELECT to_regnamespace('walpost') IS NOT NULL", &[]).await?;
        let mut readers = Vec::new();
        if creates_partitions || !has_schema {
            readers = exposure::default_readers(self.client).await?;
        }
        let oids = exposure::outbox_oids(outbox, first.as_ref());
        for closing in exposure::closing_statements(self.client, &oids, Grants::ByDefault).await? {
            if self.close(&closing).await? {
                readers.extend(closing.reader);
            }
        }
        readers.sort();
        readers.dedup();
        for role in readers.iter().filter(|role| *role != "PUBLIC") {
            writeln!(
                self.out,
                "note: role {role} cannot read parked messages or partitions; if it makes dumps, run `GRANT \
                 pg_read_all_data TO {role}` as a superuser"
            )?;
        }
        Ok(())
    }

    /// Returns whether the statement has run.
    async fn close(&mut self, closing: &ClosingStatement) -> Fallible<bool> {
        let sql = &closing.sql;
        let mut obstacle = "this role is not the owner".to_owned();
        if closing.is_permitted {
            // A batch is one transaction.
            match query::to(self.client, "close", "a table").batch(&format!("{LOCK_TIMEOUT}; {sql}")).await {
                Ok(()) => {
                    writeln!(self.out, "closed to other roles: {sql}")?;
                    return Ok(true);
                }
                Err(error) => obstacle = error.text(),
            }
        }
        writeln!(
            self.out,
            "warning: a role can read events that the outbox hides from it ({obstacle}); run `{sql}` as the owner"
        )?;
        Ok(false)
    }
}
