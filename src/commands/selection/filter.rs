//! The options with which `find` and `replay` narrow a selection. `prune` lacks them, because a user's condition must
//! never run in a statement that writes.

use crate::config::Table;
use crate::database::catalog::TableFacts;
use crate::database::rows::criteria::{CriteriaError, RowCriteria};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::message::outbox::Mapping;
use crate::message::router::{Router, check_topic_name};
use crate::names::quote_literal;
use crate::postgres::{Client, query};

/// A row must meet all of these options too.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct FilterArgs {
    /// Select the rows with this event_type
    #[arg(long, value_name = "TYPE")]
    pub event_type: Option<String>,
    /// Select the events of this topic
    #[arg(long, alias = "in-topic", value_name = "TOPIC", value_parser = topic)]
    pub topic: Option<String>,
    /// Select the rows that meet this SQL condition, such as "payload->>'total' = '0'"; it runs read-only
    #[arg(long = "where", value_name = "CONDITION")]
    pub condition: Option<String>,
}

fn topic(text: &str) -> Result<String, String> {
    match check_topic_name(text.as_bytes()) {
        Ok(name) => Ok(name.to_owned()),
        Err(why) => Err(format!("{why}. Here, the option selects one topic; WALPOST_TOPIC sets route.topic")),
    }
}

impl FilterArgs {
    pub(in crate::commands) fn is_empty(&self) -> bool {
        *self == FilterArgs::default()
    }

    /// Returns the given options with their values, for a message.
    pub(super) fn given(&self) -> Vec<String> {
        let options = [("--event-type", &self.event_type), ("--topic", &self.topic), ("--where", &self.condition)];
        options.into_iter().filter_map(|(option, value)| Some(format!("{option} {:?}", value.as_ref()?))).collect()
    }

    /// Adds these options to the criteria for one table.
    pub(in crate::commands) async fn narrow(
        &self,
        client: &Client,
        table: &Table,
        (facts, mapping): (&TableFacts, &Mapping),
        criteria: &RowCriteria,
    ) -> Fallible<RowCriteria> {
        let mut criteria = RowCriteria { event_type: self.event_type.clone(), ..criteria.clone() };
        if let Some(topic) = &self.topic {
            let of_row = Router::of_table(table)?.topic_sql(&facts.relation(), mapping);
            let of_row = of_row.ok_or_else(|| CriteriaError::NoTopic(facts.sql()))?;
            criteria.conditions.push(format!("({of_row}) = {}", quote_literal(topic)));
        }
        if let Some(condition) = &self.condition {
            criteria.conditions.push(checked(client, facts, condition).await?);
        }
        Ok(criteria)
    }
}

/// Returns the condition in parentheses, if it is one Boolean expression. A text such as `a) OR (b` would escape from
/// them and cancel the other options, but it cannot be valid in brackets too.
async fn checked(client: &Client, table: &TableFacts, condition: &str) -> Fallible<String> {
    let name = table.sql();
    // The line break ends a comment.
    let enclosed = format!("({condition}\n)");
    for select in [format!("SELECT FROM {name} WHERE {enclosed}"), format!("SELECT ARRAY[{condition}\n] FROM {name}")] {
        let plan = query::read(client, &name).all_with::<String>("", &format!("EXPLAIN {select}"), &[]).await;
        let Err(error) = plan else { continue };
        let is_invalid = FailureKind::of_sqlstate(error.sqlstate()) == FailureKind::Configuration;
        if is_invalid && let Some(message) = error.server_message() {
            let reason = format!("--where is not a condition on the rows of {name}: {message}");
            let remedy = "write one SQL expression on the table's columns, such as --where \"event_type = 'Placed'\"";
            return Err(Failure::new(FailureKind::Usage, reason, remedy));
        }
        return Err(error.into());
    }
    Ok(enclosed)
}
