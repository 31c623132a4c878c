//! What is parked when a session begins.

use super::*;
use crate::message::router::Router;
use crate::store::parking::{Queues, again};

impl Starter {
    /// What is parked, where there is a table for it and it may be used.
    pub(super) async fn parked(
        &mut self,
        control: &Session,
        tables: &KnownTables,
        lot: ParkedStore,
    ) -> Result<(Option<ParkedStore>, Option<Queues>), StartBlocked> {
        let version = checkpoint::schema_version(control).await.map_err(checkpoint_trouble)?;
        let why = if version.is_some_and(|version| version >= parked::SINCE_VERSION) {
            match self.queues(control, tables, &lot).await {
                Ok(queues) => return Ok((Some(lot), Some(queues))),
                Err(error) if error.sqlstate() == Some("42501") => {
                    "the relay's role may not use it (walpost setup --grants)"
                }
                Err(error) => return Err(parked_trouble(error)),
            }
        } else {
            "there is no such table (walpost setup)"
        };
        if !self.said_no_parking {
            self.said_no_parking = true;
            tracing::warn!(
                "nothing can be parked in walpost.parked_messages, because {why}: a message that cannot be sent stops the relay"
            );
        }
        Ok((None, None))
    }

    async fn queues(
        &mut self,
        control: &Session,
        tables: &KnownTables,
        lot: &ParkedStore,
    ) -> Result<Queues, crate::postgres::QueryError> {
        if let Ok(mut router) = Router::new(&self.config) {
            let unit = |row: &str| again::unit(row, &self.config, &mut router, |was| tables.called(was));
            lot.place(control, &mut self.placed, unit).await?;
        }
        lot.load(control).await
    }
}
