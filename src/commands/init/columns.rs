//! Settles which columns make up a record, and when a row is due. A column that the names do not reveal is first assumed,
//! because the old relay's records may answer the question.

use serde_json::Value;

use super::Init;
use super::interview::{NOTHING, Question};
use crate::config::{Table, settings};
use crate::database::catalog::columns::{self, ColumnsError};
use crate::database::catalog::{TableFacts, due_column};
use crate::database::rows::{due_questions, due_zone};
use crate::diagnosis::Diagnosis;
use crate::failure::Fallible;
use crate::message::outbox::{Field, MappingError, UnresolvedField, is_schedule};

pub(super) const TOPIC: &str = "route.topic";
pub(super) const KEY: &str = "columns.aggregate_id";
pub(super) const ON_NULL_KEY: &str = "on_null_key";
const DUE_TIME: &str = "columns.available_at";

/// A value that stands in for the answer to a question.
pub(super) struct Assumption {
    pub question: Question,
    pub key: &'static str,
    pub value: Value,
}

/// Asks for the topic. `why` says why it is unknown.
pub(super) fn topic_question(why: &str) -> Question {
    let text = format!("{why}. Which topic do the events go to? It can name a column, as in shop.{{aggregate_type}}");
    Question::setting(TOPIC, text)
}

fn assumption(missing: &UnresolvedField, free: &[String], payload: Option<&str>) -> Option<Assumption> {
    let key = settings::find(&format!("columns.{}", missing.field.name()))?.key;
    let offered = if missing.candidates.is_empty() { free } else { &missing.candidates };
    let mut choices = offered.to_vec();
    let mut assumed = (key, "");
    let meaning = match missing.field {
        Field::AggregateId => {
            choices.extend(payload.map(|payload| format!("a JSON field such as {payload}->>'order_id'")));
            choices.push(format!("{NOTHING} for no key and no order"));
            assumed = (ON_NULL_KEY, "allow");
            "the key, whose events stay in order".to_owned()
        }
        Field::Payload => {
            choices.push("* for the whole row".to_owned());
            assumed.1 = payload.unwrap_or("*");
            "the record's value".to_owned()
        }
        Field::MessageId => {
            assumed.1 = offered.first()?;
            "the unique id of the message".to_owned()
        }
        field => {
            choices.push(format!("{NOTHING} for none"));
            format!("the record's {}", field.name().replace('_', " "))
        }
    };
    let question = Question::setting(key, format!("which column holds {meaning}? It could be {}", choices.join(", ")));
    Some(Assumption { question, key: assumed.0, value: assumed.1.into() })
}

impl Init<'_, '_> {
    /// Adds assumptions to the draft until the table can be mapped, and returns them.
    pub(super) async fn assume_columns(&mut self, facts: &TableFacts) -> Fallible<Vec<Assumption>> {
        let mut assumptions = Vec::new();
        loop {
            let Err(error) = columns::mapped_columns(&self.table().await?, facts) else { return Ok(assumptions) };
            let ColumnsError::Mapping(problem) = &error else {
                if !matches!(error, ColumnsError::Template(_)) || !self.assume_topic(facts, &mut assumptions) {
                    return Err(error.into());
                }
                continue;
            };
            let mut has_changed = false;
            match &**problem {
                MappingError::Missing { missing, free, payload, .. } => {
                    for field in missing {
                        let Some(new) = assumption(field, free, payload.as_deref()) else { continue };
                        if !self.draft.is_chosen(new.question.subject) && self.draft.propose(new.key, new.value.clone())
                        {
                            assumptions.push(new);
                            has_changed = true;
                        }
                    }
                }
                MappingError::Template { .. } => has_changed = self.assume_topic(facts, &mut assumptions),
                _ => {}
            }
            if !has_changed {
                return Err(error.into());
            }
        }
    }

    fn assume_topic(&mut self, facts: &TableFacts, assumptions: &mut Vec<Assumption>) -> bool {
        let question =
            topic_question(&format!("no column of {} is named like a topic or an aggregate type", facts.sql()));
        let value = Value::from("outbox.event");
        assumptions.push(Assumption { question, key: TOPIC, value: value.clone() });
        self.draft.propose(TOPIC, value)
    }

    /// Asks for a setting. Returns false if there is no terminal.
    pub(super) fn ask_for_setting(&mut self, question: Question) -> Fallible<bool> {
        let key = question.subject;
        Ok(self.interview.ask_for(question, |answer| self.draft.choose(key, answer))?.is_some())
    }

    /// Asks the questions about delayed rows at which `walpost setup` would stop.
    pub(super) async fn settle_due_time(&mut self, facts: &TableFacts) -> Fallible {
        let table = self.table().await?;
        let doubt = match due_column::undecided(&table, facts) {
            Some(doubt) => Some(doubt),
            None => due_questions::future_column(&self.session, &table, facts).await?,
        };
        if let Some(doubt) = doubt {
            let text = format!("{}. Name it to let each row wait for that time, or answer {NOTHING}", doubt.reason);
            let mut question = Question::setting(DUE_TIME, text);
            let candidates = due_column::candidates(&table, facts, &columns::mapping(&table, facts)?);
            if let Some(column) = candidates.iter().find(|column| is_schedule(&column.name)) {
                question = question.suggesting(&column.name);
                self.draft.propose(DUE_TIME, column.name.clone().into());
            }
            self.ask_for_setting(question)?;
        }

        let table = self.table().await?;
        if let Some(obstacle) = self.due_time_obstacle(&table, facts).await? {
            let text = format!(
                "{}. Unless you change the table, answer {NOTHING} to publish each row at once",
                obstacle.reason
            );
            if !self.ask_for_setting(Question::setting(DUE_TIME, text))? {
                return Ok(());
            }
        }

        let table = self.table().await?;
        if let Some((zone, reason)) = due_zone::suggestion(&self.session, &table, facts).await? {
            let text = format!("{reason}. In which zone does the application write it?");
            self.ask_for_setting(Question::setting("columns.time_zone", text).suggesting(zone))?;
        }
        if let Some(doubt) = due_questions::cancelling_column(&self.session, &table, facts).await? {
            self.ask_for_setting(Question::setting("route.row_filter", doubt.to_string()))?;
        }
        Ok(())
    }

    /// Returns why the rows of the table cannot wait for their due time.
    pub(super) async fn due_time_obstacle(&self, table: &Table, facts: &TableFacts) -> Fallible<Option<Diagnosis>> {
        if !due_column::is_mapped(table, facts) {
            return Ok(None);
        }
        Ok(due_column::unusable(table, facts).or(due_column::deletion_effect(&self.session, facts).await?))
    }
}
