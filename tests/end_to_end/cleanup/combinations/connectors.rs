//! The application returns to Debezium, and the operator then takes over its slots. A connector is played by a
//! `pgoutput` slot that the test reads.

use std::time::{Duration, Instant};

use super::ledger::Duty;
use super::plan::{Connectors, Moment, Shell};
use super::trial::{REFUSALS, Trial};
use kit::*;

/// A connector's slot, which has the name of its publication.
struct Connector {
    slot: String,
    tables: &'static [&'static str],
    is_running: bool,
}

impl Trial {
    pub fn take_over(&mut self, moment: Moment, kind: Connectors) {
        let tables = self.outbox().tables;
        let groups: Vec<&'static [&'static str]> = match kind {
            Connectors::OneForAll | Connectors::Crashed => vec![tables],
            Connectors::OnePerTable => tables.chunks(1).collect(),
            Connectors::FirstTableOnly => vec![&tables[..1]],
        };
        let create = |tables: &'static [&'static str]| {
            let slot = format!("connector_{}", tables[0]);
            self.sql.execute(&format!(
                "create publication {slot} for table {} with (publish = 'insert')",
                tables.join(", ")
            ));
            self.sql.execute(&format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')"));
            Connector { slot, tables, is_running: kind != Connectors::Crashed }
        };
        let mut connectors: Vec<Connector> = groups.into_iter().map(create).collect();
        if moment == Moment::Running {
            self.settle();
            self.run(Shell::OfRelay, &format!("take-over {} --timeout 5s", connectors[0].slot), &[75, 78, 100]);
        }
        self.tear_down(moment);
        self.stop();
        self.work(&connectors);

        // In every other step, one command names all slots and their tables.
        let is_complete = match self.steps_taken % 2 {
            0 => (0..connectors.len()).all(|index| self.take_over_slots(&mut connectors, Some(index))),
            _ => self.take_over_slots(&mut connectors, None),
        };
        if !is_complete {
            self.ledger.give_up(tables);
            self.run(Shell::OfRelay, "teardown --yes", &[0]);
            self.run(Shell::OfRelay, "setup --accept-gap", &[0]);
        } else if kind == Connectors::Crashed {
            // Nobody else will publish the rows in the connector's slot.
            let step = format!("switch{}-", self.steps_taken);
            self.ledger.set_duty(Duty::Publish, |payload, _| payload.starts_with(&step));
        }
        self.ledger.lose_evidence(tables);
        self.insert("taken-over", Duty::Publish);
        self.settle();
        self.clean_up_for(2);
        for Connector { slot, .. } in connectors {
            self.sql.execute(&format!("select pg_drop_replication_slot('{slot}')"));
            self.sql.execute(&format!("drop publication {slot}"));
        }
    }

    /// Runs `take-over` for one connector or for all while the application writes, and stops them when it asks for
    /// that. Returns whether it succeeded.
    fn take_over_slots(&mut self, connectors: &mut [Connector], only: Option<usize>) -> bool {
        let chosen = only.map_or(0..connectors.len(), |index| index..index + 1);
        let argument = |Connector { slot, tables, .. }: &Connector| match only {
            Some(_) => slot.clone(),
            None => format!("{slot}=public.{}", tables.join(",public.")),
        };
        let slots: Vec<String> = connectors[chosen.clone()].iter().map(argument).collect();
        let arguments = format!("take-over {} --timeout 20s", slots.join(" "));
        let command = self.walpost(Shell::OfRelay, &arguments).spawn();
        self.wait("the end of take-over", |trial| {
            if command.stdout().contains("stop the connector") {
                connectors[chosen.clone()].iter_mut().for_each(|connector| connector.is_running = false);
            }
            trial.work(connectors);
            pace(Instant::now() + Duration::from_millis(500));
            !command.is_running()
        });
        self.end(&command, &arguments, &[0, 75, REFUSALS[0], REFUSALS[1]]).code == 0
    }

    /// The application writes, and the running connectors publish.
    fn work(&mut self, connectors: &[Connector]) {
        let slot = self.outbox().slot.clone();
        let is_set_up = self.sql.is_true(&format!("select true from walpost.checkpoint where slot_name = '{slot}'"));
        self.insert(&format!("switch{}", self.steps_taken), if is_set_up { Duty::Publish } else { Duty::Keep });
        for Connector { slot, .. } in connectors.iter().filter(|connector| connector.is_running) {
            let changes = format!(
                "select coalesce(string_agg(encode(data, 'escape'), ''), '') from pg_logical_slot_get_binary_changes(
                     '{slot}', null, null, 'proto_version', '1', 'publication_names', '{slot}')"
            );
            // The slot is busy while `take-over` copies it.
            let Ok(rows) = self.sql.try_rows(&changes) else { continue };
            let text = rows.into_iter().flatten().flatten().collect::<String>();
            // In the message, the type of the next column follows the payload.
            self.ledger.set_duty(Duty::None, |payload, _| text.contains(&format!("{payload}t")));
        }
    }
}
