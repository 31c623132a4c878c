//! Measures how long events wait during everyday incidents, and how many are duplicated.

pub mod ledger;
mod scenarios;
mod stage;

use std::error::Error;
use std::fs;

use clap::{Args, ValueEnum};

use super::markdown::{self, integer, number};
use super::relay::Binaries;
use super::report;
use super::spec::Peer;
use kit::{JvmProfile, Kafka, repository};
use ledger::{EVENTS_PER_SECOND, Tally};
use scenarios::{Incident, Step};
use stage::Stage;

const BLOCK: &str = "incidents";
const SWITCH_WITHIN_S: f64 = 5.0;
const HEADER: [&str; 5] = ["Incident", "walpost", "Polling relay", "Goal", "Commit and build"];

#[derive(Args)]
pub struct IncidentArgs {
    /// Run only these incidents, and keep the other rows of the published table
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Incident>,
}

struct Outcome {
    tally: Tally,
    step: Option<Step>,
}

pub fn run(binaries: &Binaries, args: &IncidentArgs) -> Result<(), Box<dyn Error>> {
    let measured = format!("{}, {}", binaries.revision(), binaries.profile()?);
    let builder = Kafka::builder().brokers(3).heap("1g").jvm(JvmProfile::Lasting);
    let kafka = builder.property("auto.create.topics.enable=false").start();
    eprintln!("bench: warming up the brokers");
    // A surge also runs the brokers' code for new topics, whose compilation would otherwise delay the first peer.
    measure(&kafka, binaries, Incident::Surge, Peer::Walpost);
    let incidents = if args.only.is_empty() { Incident::value_variants() } else { &args.only };
    let mut rows = Vec::new();
    let mut misses = 0;
    for &incident in incidents {
        let outcomes = [Peer::Walpost, Peer::Polling].map(|peer| measure(&kafka, binaries, incident, peer));
        let [own, poller] = &outcomes;
        let is_met = meets_goal(incident, own, poller);
        misses += usize::from(!is_met);
        let mut row = vec![incident.title().to_owned()];
        row.extend(outcomes.iter().map(cell));
        row.push(if is_met { "Met" } else { "Missed" }.to_owned());
        row.push(measured.clone());
        rows.push(row);
    }
    publish(rows)?;
    if misses > 0 {
        return Err(format!("walpost has missed its goal in {misses} of the measured incidents").into());
    }
    Ok(())
}

/// Replaces the published rows of the measured incidents, and keeps the others.
fn publish(mut rows: Vec<Vec<String>>) -> Result<(), Box<dyn Error>> {
    let page = fs::read_to_string(repository().join(report::RESULTS_PAGE))?;
    rows.extend(markdown::rows_of_block(&page, BLOCK).unwrap_or_default());
    let latest = |incident: &Incident| rows.iter().find(|row| row[0] == incident.title()).cloned();
    let rows = Vec::from_iter(Incident::value_variants().iter().filter_map(latest));
    report::publish(BLOCK, &markdown::table(1, &HEADER, &rows))
}

fn measure(kafka: &Kafka, binaries: &Binaries, incident: Incident, peer: Peer) -> Outcome {
    let mut stage = Stage::start(kafka, binaries, incident, peer);
    let step = incident.play(&mut stage);
    let outcome = Outcome { tally: stage.finish(), step };
    eprintln!("bench: {}, {}: {} in {} events", incident.title(), peer.name(), cell(&outcome), outcome.tally.events);
    outcome
}

fn meets_goal(incident: Incident, own: &Outcome, poller: &Outcome) -> bool {
    let step_s = own.step.as_ref().map_or(f64::INFINITY, |step| step.seconds);
    let (delay_s, duplicates) = match incident {
        _ if incident.is_surge() && step_s > SWITCH_WITHIN_S => return false,
        Incident::ImportOn16
        | Incident::ImportOn17
        | Incident::Midnight
        | Incident::Analyze
        | Incident::MissingTopic => (poller.tally.longest_delay_s + 2.0, 0),
        Incident::Surge | Incident::SurgeAfterRestart => (poller.tally.longest_delay_s, 0),
        Incident::FrozenBroker => (step_s + 10.0, 0),
        Incident::MistypedEvent | Incident::Replay | Incident::RollingDeploy => (3.0, 0),
        Incident::Failover => (poller.tally.longest_delay_s + 10.0, 5 * EVENTS_PER_SECOND),
    };
    own.tally.longest_delay_s <= delay_s && own.tally.duplicates <= duplicates
}

fn cell(outcome: &Outcome) -> String {
    let mut text = format!("{} s", number(outcome.tally.longest_delay_s));
    if let Some(step) = &outcome.step {
        text += &format!(" ({}: {} s)", step.name, number(step.seconds));
    }
    format!("{text} / {}", integer(outcome.tally.duplicates))
}
