//! Finds out what publishes the table today, and derives the settings with which walpost writes the same records.

use std::io::Write as _;

use clap::ValueEnum as _;

use super::columns::{Assumption, KEY, ON_NULL_KEY, TOPIC, topic_question};
use super::interview::{NOTHING, Question};
use super::{Init, Start};
use crate::commands::doctor::rows::{self, TableSample};
use crate::commands::doctor::switch::Findings;
use crate::commands::doctor::switch::sent_rows::{self, SentRows};
use crate::commands::import::ImportArgs;
use crate::config::AfterPublish;
use crate::database::catalog::{TableFacts, server};
use crate::database::slot_admin::refuse;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::predecessor::debezium::connector::{possible_slots, publications};
use crate::message::outbox::Field;
use crate::names::quote_ident;
use crate::units::{counted, human_count};

const MARK: &str = "columns.published_at";
/// One proposal can reveal the next difference, for example when a row first gets a valid topic.
const COMPARISONS_MAX: usize = 4;

/// The values of `--old-relay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum OldRelay {
    /// Nothing publishes the table
    None,
    /// A polling relay marks each row that it has sent
    Marking,
    /// A polling relay deletes each row that it has sent
    Deleting,
    /// A polling relay stores its position elsewhere
    Cursor,
}

impl Init<'_, '_> {
    /// Reads the newest rows with the current draft.
    pub(super) async fn sample(&self, facts: &TableFacts) -> Fallible<TableSample> {
        if let Some(sample) = rows::read_table(&self.connector, &self.session, self.table().await?, true).await {
            return Ok(sample);
        }
        let (name, role) = (facts.sql(), server::role(&self.session, Some(facts)).await?);
        if role.table_select == Some(false) {
            let role = quote_ident(&role.name);
            let remedy = format!("run GRANT SELECT ON {name} TO {role} as its owner, or run this command as the owner");
            return Err(Failure::new(FailureKind::NotPermitted, format!("role {role} may not read {name}"), remedy));
        }
        refuse(format!("the newest rows of {name} cannot be read"), "`walpost doctor` checks the table and its locks")
    }

    pub(super) async fn find_old_relay(&mut self, facts: &TableFacts) -> Fallible<Start> {
        if let Some(kind) = self.args.old_relay {
            return Ok(Start::ExistingTable(kind));
        }
        let sample = self.sample(facts).await;
        let has_marks = sample.as_ref().is_ok_and(|sample| sample.rows.iter().any(|row| row.is_marked));
        if has_marks {
            return Ok(Start::ExistingTable(OldRelay::Marking));
        }
        if let Some(start) = self.find_connector(facts).await? {
            return Ok(start);
        }
        let TableSample { table, rows, progress, .. } = sample?;
        let evidence = if self.draft.is_chosen(MARK) || progress.doubt.is_some() {
            return Ok(Start::ExistingTable(OldRelay::Marking));
        } else if progress.has_deletions && table.own.after_publish == AfterPublish::Delete {
            return Ok(Start::ExistingTable(OldRelay::Deleting));
        } else if progress.has_deletions {
            "rows are deleted from"
        } else if !rows.is_empty() {
            "there are rows in"
        } else {
            return Ok(Start::ExistingTable(OldRelay::None));
        };
        let text = format!(
            "{evidence} {}, and no recent one is marked as sent. What publishes it today? Answer deleting or marking for a \
             polling relay that does that to each sent row, cursor for one that stores its position, or none",
            facts.sql()
        );
        let answer =
            self.interview.ask_for(Question::flag("--old-relay", text), |answer| OldRelay::from_str(answer, true))?;
        Ok(Start::ExistingTable(answer.unwrap_or(OldRelay::None)))
    }

    /// Asks for the configuration of a connector, if another program's slot may be reading the table.
    async fn find_connector(&mut self, facts: &TableFacts) -> Fallible<Option<Start>> {
        let postgres = self.draft.settings()?.postgres;
        let slots = possible_slots(&self.session, &postgres.slot).await?;
        let Some(slot) = slots.first() else { return Ok(None) };
        let publications = publications(&self.session, facts.oid, &postgres.publication, slot).await?;
        let is_published = publications.iter().any(|publication| publication.name != postgres.publication);
        if !is_published && !slots.iter().any(|slot| slot.contains("debezium")) {
            return Ok(None);
        }
        let text = format!(
            "a Debezium connector may publish {} through slot {}. Which file has its configuration? If no connector \
             publishes the table, answer {NOTHING} or pass --old-relay",
            facts.sql(),
            slots.join(" or ")
        );
        // The connector's configuration answers all other questions about the table.
        let answer = self.interview.ask(Question::flag("--connector", text))?;
        let connector = answer.unwrap_or_else(|| "connector.json".to_owned());
        if connector.is_empty() {
            return Ok(None);
        }
        Ok(Some(Start::Connector(ImportArgs { connector: connector.into(), worker: None })))
    }

    /// Completes the draft with what the old relay's records show, and asks about the rest.
    pub(super) async fn match_records(
        &mut self,
        facts: &TableFacts,
        old_relay: OldRelay,
        assumptions: Vec<Assumption>,
    ) -> Fallible {
        self.settle_progress(facts, old_relay).await?;
        let mut findings = self.infer(facts, old_relay).await?;
        let is_confirmed = findings.compared > 0 && findings.same == findings.compared && findings.open.is_empty();
        let mut questions = Vec::new();
        for Assumption { question, key, value } in assumptions {
            let is_inferred = self.draft.get(question.subject).is_some_and(|now| *now != value);
            // No record shows whether an id is unique.
            if !is_inferred && (!is_confirmed || key == "columns.message_id") {
                questions.push(question);
            }
        }
        let has_topic_column = self.sample(facts).await?.mapping.found(Field::Topic).is_some();
        let has_topic = self.draft.get(TOPIC).is_some() || has_topic_column;
        if old_relay != OldRelay::None && findings.compared == 0 && !has_topic {
            questions.push(topic_question("no record of the polling relay was found"));
        }
        let mut has_answers = false;
        for question in questions {
            has_answers |= self.ask_for_setting(question)?;
        }
        if self.draft.get(KEY).is_some() {
            self.draft.withdraw(ON_NULL_KEY);
        }
        if has_answers {
            let drawbacks = findings.drawbacks;
            findings = self.infer(facts, old_relay).await?;
            findings.drawbacks.extend(drawbacks);
        }
        self.report(facts, old_relay, findings).await
    }

    /// Settles how the table shows which rows were sent.
    async fn settle_progress(&mut self, facts: &TableFacts, old_relay: OldRelay) -> Fallible {
        if old_relay != OldRelay::None && self.draft.settings()?.kafka.brokers.is_none() {
            return refuse(
                "no Kafka broker is configured, so the polling relay's records cannot be compared",
                "pass --brokers, or set KAFKA_BOOTSTRAP_SERVERS",
            );
        }
        if old_relay == OldRelay::Deleting {
            self.draft.propose("after_publish", "delete".into());
        }
        if old_relay != OldRelay::Marking {
            return Ok(());
        }
        let sample = self.sample(facts).await?;
        if sample.progress.doubt.is_some() || sample.mapping.mark().is_none() {
            let why = sample.progress.doubt.unwrap_or_else(|| "no recent row is marked as sent".to_owned());
            let text = format!(
                "{why}. How does the polling relay mark a sent row? Name a column, or a condition such as status = 'SENT'"
            );
            self.ask_for_setting(Question::setting(MARK, text))?;
        }
        if self.sample(facts).await?.mapping.mark().is_some() {
            self.draft.propose("after_publish", "mark".into());
        }
        Ok(())
    }

    /// Takes the proposed settings until they change nothing, and returns the last comparison.
    async fn infer(&mut self, facts: &TableFacts, old_relay: OldRelay) -> Fallible<Findings> {
        let sent = match old_relay {
            OldRelay::None => return Ok(Findings::default()),
            OldRelay::Marking => SentRows::Marked,
            OldRelay::Deleting => SentRows::Deleted,
            OldRelay::Cursor => SentRows::All,
        };
        let mut last = Findings::default();
        for _ in 0..COMPARISONS_MAX {
            let (_, findings) = sent_rows::compare(&self.connector, self.sample(facts).await?, sent).await;
            let Some(mut findings) = findings else { break };
            if old_relay == OldRelay::Cursor {
                findings.settings.remove("after_publish");
            }
            let mut has_changed = false;
            for (key, value) in &findings.settings {
                has_changed |= self.draft.propose(key, value.clone());
            }
            if !self.draft.is_chosen(KEY) {
                findings.drawbacks.append(&mut last.drawbacks);
            }
            last = findings;
            if !has_changed || last.compared == 0 {
                break;
            }
        }
        Ok(last)
    }

    async fn report(&mut self, facts: &TableFacts, old_relay: OldRelay, findings: Findings) -> Fallible {
        if !self.interview.is_complete() {
            return Ok(());
        }
        let sample = self.sample(facts).await?;
        let relay = match (old_relay, sample.mapping.mark()) {
            (OldRelay::None, _) if sample.rows.is_empty() && self.args.old_relay.is_none() => {
                "no sign of another relay; if it has one, run this command where that relay has sent rows".to_owned()
            }
            (OldRelay::None, _) => "no other relay".to_owned(),
            (OldRelay::Marking, Some(mark)) => format!("a polling relay that sets {}", quote_ident(&mark.column)),
            (OldRelay::Deleting, _) => "a polling relay that deletes rows".to_owned(),
            (OldRelay::Marking | OldRelay::Cursor, _) => "a polling relay".to_owned(),
        };
        let out = &mut self.interview.console;
        writeln!(out, "found {}, and {relay}", facts.sql())?;
        if findings.compared > 0 {
            let (same, compared) = (human_count(findings.same as u64), counted(findings.compared as u64, "record"));
            writeln!(out, "walpost would write the same as that relay for {same} of {compared}")?;
        } else if old_relay != OldRelay::None && findings.open.is_empty() {
            let reason = "the records were not compared, because no row was seen to be sent";
            self.warnings.push(Diagnosis::new(reason, "check the topic, the key and the headers yourself"));
        }
        if findings.same < findings.compared {
            self.warnings.extend(
                findings.corrected.into_iter().map(|difference| {
                    Diagnosis::new(format!("with the settings that you have given, {difference}"), "")
                }),
            );
        }
        self.warnings.extend(findings.open.into_iter().chain(findings.drawbacks));
        Ok(())
    }
}
