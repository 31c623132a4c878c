//! Reports the progress of publishing a table, in the log and in the status of a relay.

use super::RowCounts;
use crate::diagnosis::Diagnosis;
use crate::kafka::BlockedTopic;
use crate::message::router::TableReadingCommand;
use crate::status::{State, Telemetry};
use crate::stream::publisher::{Publisher, TOPIC_PATIENCE};
use crate::stream::session::condition::STALLED_AFTER;
use crate::units::counted;

pub(super) fn report_progress(
    publisher: &Publisher<&mut RowCounts>,
    origin: TableReadingCommand,
    relay: Option<&Telemetry>,
) {
    if let Some(telemetry) = relay {
        let refusal = publisher.sink().refusing_topics(TOPIC_PATIENCE).first().map(BlockedTopic::diagnosis);
        show_state(telemetry, origin, refusal);
    }
    let confirmed = publisher.observer().delivered;
    let in_flight = publisher.waiting_for_kafka();
    let rows = counted(confirmed, "row");
    let seconds = STALLED_AFTER.as_secs();
    if in_flight == 0 || publisher.last_delivery().elapsed() < STALLED_AFTER {
        return tracing::info!(confirmed, in_flight, "published so far: {rows}");
    }
    let why = publisher.delay().unwrap_or_else(|| "the brokers are not responding".to_owned());
    tracing::warn!(
        confirmed,
        in_flight,
        "Kafka has acknowledged no record for more than {seconds} s ({rows} published so far): {why}"
    );
}

/// The only backfill that a relay performs is that of its first rows.
fn show_state(telemetry: &Telemetry, origin: TableReadingCommand, refusal: Option<Diagnosis>) {
    match (origin, refusal) {
        (TableReadingCommand::Backfill, Some(why)) => show_first_rows_wait(telemetry, why),
        (TableReadingCommand::Backfill, None) => {
            telemetry.set_state(State::Starting, "walpost is publishing the rows that preceded the slot", "");
        }
        (_, Some(Diagnosis { reason, remedy })) => {
            telemetry.set_state(State::Recovering, format!("the recovery is waiting, because {reason}"), remedy);
        }
        (_, None) => {}
    }
}

pub(crate) fn show_first_rows_wait(telemetry: &Telemetry, Diagnosis { reason, remedy }: Diagnosis) {
    let reason = format!("the rows that preceded the slot are waiting, because {reason}");
    telemetry.set_state(State::Starting, reason, remedy);
}
