//! `walpost status` prints the state of the relay, as text or as JSON. It queries the relay's admin server, and falls
//! back to the state of the slot in Postgres if no relay responds. It changes nothing.

use std::io::{self, Write};
use std::time::Duration;

use crate::commands::{Console, default_slot};
use crate::config::{AutoRecover, Outbox, Settings};
use crate::connect;
use crate::database::catalog::{self, checkpoint, slot};
use crate::database::state::definition;
use crate::database::state::other_outboxes::Intent;
use crate::diagnosis::Diagnosis;
use crate::failure::{Failure, FailureKind, Fallible};
use crate::features::scheduled::DueEvents;
use crate::features::shards;
use crate::status::client::{RequestError, TIMEOUT, request_status};
use crate::status::{
    RecentActivity, RemedyLine, ScheduledStatus, SlotStatus, State, Status, WalStatus, facts, json_text, or_unknown,
    readiness, remedy_lines,
};
use crate::stream::session::slot_status;

mod other_relay;

/// The timeout for reading the slot's state from Postgres.
const SLOT_WITHIN: Duration = Duration::from_secs(15);
/// The labels of the lines that only the leader can fill.
const OF_LEADER: [&str; 5] = ["oldest row", "in flight", "published", "Kafka", "producers"];

/// The arguments of `walpost status`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct StatusArgs {
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
    /// Exit with code 1 if no relay responds, if it is not ready, or if it is a standby whose leader cannot publish
    #[arg(long)]
    pub check: bool,
}

impl StatusArgs {
    pub async fn run(&self, settings: &Settings, console: &mut Console<'_>) -> Fallible {
        let other_slot = default_slot::problem(settings, Intent::Use);
        let is_ready =
            run(settings, self.json, read_slot(settings), count_parked(settings), other_slot, console).await?;
        if self.check && !is_ready { Err(Failure::reported(FailureKind::CheckFailed)) } else { Ok(()) }
    }
}

/// Prints the status to `out`, and returns whether the configured relay responded and both it and its leader are ready.
/// `slot_lookup` reads the slot and its lag from Postgres, `parked_lookup` counts the parked messages, and
/// `other_slot_lookup` finds the slot that was probably meant. They are awaited only if no relay responds.
async fn run(
    settings: &Settings,
    json: bool,
    slot_lookup: impl Future<Output = Option<(SlotStatus, Option<u64>)>>,
    parked_lookup: impl Future<Output = Option<u64>>,
    other_slot_lookup: impl Future<Output = Option<Diagnosis>>,
    out: &mut dyn Write,
) -> io::Result<bool> {
    match request_status(&settings.http, TIMEOUT).await {
        Ok(answer) => {
            let note = other_relay::note(settings, &answer).await;
            let is_ready = note.is_none() && answer.status.outbox_state().is_ready();
            if json {
                if let Some(note) = note {
                    tracing::warn!("{note}");
                }
                print_json(&answer.document, out)?;
            } else {
                print_text(&answer.status, note, &format!("{}/runbook", answer.from), out)?;
            }
            Ok(is_ready)
        }
        Err(error) => {
            let lookups = futures_util::future::join3(slot_lookup, parked_lookup, other_slot_lookup);
            let (slot, parked, other_slot) = tokio::time::timeout(SLOT_WITHIN, lookups).await.unwrap_or_default();
            let mut status = without_relay(settings, &error, slot);
            status.parked.messages = parked;
            if let Some(Diagnosis { reason, remedy }) = other_slot {
                status = Status { version: status.version, ..Status::of(State::NotRunning) };
                status.reason = Some(format!("{error}. In addition, {reason}"));
                status.remedy = Some(remedy);
            }
            if status.lag_bytes.is_some() {
                status.scheduled = tokio::time::timeout(SLOT_WITHIN, count_scheduled(settings)).await.ok().flatten();
            }
            if !json && let Ok(Some(seconds)) = tokio::time::timeout(SLOT_WITHIN, time_left(settings, &status)).await {
                status.recent = Some(RecentActivity { safe_wal_seconds: Some(seconds), ..RecentActivity::default() });
            }
            if json { print_json(&status, out) } else { print_text(&status, None, &installed_runbook(), out) }?;
            Ok(false)
        }
    }
}

/// Returns the path of the installed runbook, or its path in the source tree if it is not installed.
fn installed_runbook() -> String {
    const IN_SOURCES: &str = "docs/alerts.md";
    let binary = std::env::current_exe().unwrap_or_default();
    let installed = binary.ancestors().nth(2).map(|prefix| prefix.join("share/doc/walpost").join(IN_SOURCES));
    installed.filter(|path| path.exists()).map_or_else(|| IN_SOURCES.to_owned(), |path| path.display().to_string())
}

fn without_relay(settings: &Settings, error: &RequestError, found: Option<(SlotStatus, Option<u64>)>) -> Status {
    let slot_exists = found.is_some();
    let (mut slot, lag_bytes) = found.unwrap_or_default();
    slot.name.get_or_insert_with(|| settings.postgres.slot.clone());
    let mut reason = error.to_string();
    let remedy = match (error, slot.wal_status) {
        (_, Some(WalStatus::Lost)) => {
            reason += ". The slot is lost";
            if settings.auto_recover == AutoRecover::Never {
                "Run `walpost recover`, which publishes the missing rows from the table. Then start the relay with `walpost run`."
            } else {
                "Start the relay with `walpost run`. It recovers the missing rows from the table, or says why you must run `walpost recover`."
            }
        }
        (
            RequestError::Unauthorized(_)
            | RequestError::Token(..)
            | RequestError::Closed(_)
            | RequestError::Certificate { .. },
            _,
        ) => "Run this command with the relay's http settings, or pass the address of another relay with --http.",
        _ if slot.active == Some(true) => {
            reason += ". However, the slot is in use, so a relay is running elsewhere";
            "Pass the address of that relay with --http."
        }
        (RequestError::Timeout(..) | RequestError::Unexpected(..), _) => {
            "Pass the address of the relay with --http, or start a relay with `walpost run`."
        }
        (_, Some(WalStatus::Unreserved)) => {
            "Start the relay immediately with `walpost run`, because the slot exceeds max_slot_wal_keep_size. `walpost \
             doctor` shows how to raise that limit."
        }
        _ if slot_exists => "Start the relay with `walpost run`. Until then, the slot retains all new rows.",
        _ => "Start the relay with `walpost run`. `walpost doctor` reports any missing requirements.",
    };
    Status {
        reason: Some(reason),
        remedy: Some(remedy.to_owned()),
        slot,
        lag_bytes,
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        ..Status::of(State::NotRunning)
    }
}

fn print_json(document: &impl serde::Serialize, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "{}", json_text(document)?)
}

fn print_text(status: &Status, note: Option<String>, runbook: &str, out: &mut dyn Write) -> io::Result<()> {
    let mut line = |label: &str, value: &str| writeln!(out, "{label:<13} {value}");
    if let Some(note) = note {
        line("note", &note)?;
    }
    if let Some(note) = status.leader_note() {
        line("note", &note)?;
    }
    let ready = if status.state.is_ready() { readiness(status) } else { "not ready" };
    match status.state {
        State::NotRunning => line("state", status.state.as_str())?,
        state => line("state", &format!("{state} ({ready})"))?,
    }
    line("reason", status.reason())?;
    if let Some(remedy) = &status.remedy {
        for (index, RemedyLine::Text(text) | RemedyLine::Command(text)) in remedy_lines(remedy).into_iter().enumerate()
        {
            line(if index == 0 { "remedy" } else { "" }, text)?;
        }
    }
    if let Some(section) = status.runbook_section() {
        line("see", &format!("{runbook}#{section}"))?;
    }
    for warning in &status.warnings {
        line("warning", &format!("{}; {}", warning.reason, warning.remedy))?;
    }
    for (label, value) in facts(status) {
        if status.state == State::Standby && OF_LEADER.contains(&&*label) {
            continue;
        }
        // Without a relay, most values are unknown, so their lines are omitted.
        if status.state != State::NotRunning || value.is_some() {
            line(&label, &or_unknown(value))?;
        }
    }
    Ok(())
}

/// Reads the state of the slot from Postgres. For a sharded outbox, it returns the slot in the worst state. Returns
/// `None` if Postgres is unavailable or the slot does not exist.
async fn read_slot(settings: &Settings) -> Option<(SlotStatus, Option<u64>)> {
    let (_, session) = connect::postgres(settings, "walpost status").await.ok()?;
    let mut found = Vec::new();
    for shard in shards::of(&session, &Outbox::declared(settings)).await.ok()? {
        found.push(slot::facts(&session, &shard.postgres.slot).await.ok()??);
    }
    let worst = found.iter().max_by_key(|facts| (facts.lost().is_some(), facts.lag_bytes()))?;
    Some((slot_status(worst), worst.lag_bytes()))
}

/// Estimates the seconds until an idle slot is invalidated, from the WAL that was written since its last checkpoint.
async fn time_left(settings: &Settings, status: &Status) -> Option<f64> {
    const AGE_SECONDS_MIN: f64 = 10.0;
    let headroom = status.slot.safe_wal_bytes?;
    let lag = status.lag_bytes?;
    if status.slot.active != Some(false) || lag == 0 {
        return None;
    }
    let (_, session) = connect::postgres(settings, "walpost status").await.ok()?;
    let age = checkpoint::read(&session, status.slot.name.as_deref()?).await.ok()??.age_seconds;
    (age >= AGE_SECONDS_MIN).then(|| headroom as f64 / lag as f64 * age)
}

/// Returns `None` if nothing is parked, or if Postgres is unavailable.
async fn count_parked(settings: &Settings) -> Option<u64> {
    let (_, session) = connect::postgres(settings, "walpost status").await.ok()?;
    shards::count_parked(&session, &Outbox::declared(settings)).await.ok().filter(|messages| *messages > 0)
}

/// Returns `None` if the outbox has no place for waiting events, or if Postgres is unavailable.
async fn count_scheduled(settings: &Settings) -> Option<ScheduledStatus> {
    let (_, session) = connect::postgres(settings, "walpost status").await.ok()?;
    let outbox = definition::apply(&session, settings).await.ok()?;
    let recorded = catalog::recorded_table(&session, &outbox).await.ok()?;
    DueEvents::find(&session, &outbox, &recorded).await.ok()??.count(&session).await.ok()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::config;
    use crate::status::{ProcessStatus, Telemetry, server};
    use crate::units::Lsn;
    use tokio::net::TcpListener;

    fn settings_with(listen: Option<SocketAddr>) -> Settings {
        Settings { http: config::Http { listen, ..Default::default() }, ..Settings::default() }
    }

    async fn serve(listen: &str, telemetry: &Arc<Telemetry>) -> server::Server {
        let http = config::Http { listen: listen.parse().ok(), ..Default::default() };
        server::serve(&http, ProcessStatus::of(telemetry.clone(), "")).await.unwrap().unwrap()
    }

    async fn printed(settings: &Settings, json: bool, slot: Option<(SlotStatus, Option<u64>)>) -> String {
        let mut out = Vec::new();
        run(settings, json, async { slot }, async { None }, async { None }, &mut out).await.unwrap();
        String::from_utf8(out).unwrap()
    }

    async fn relay(slot: &str) -> (Arc<Telemetry>, server::Server) {
        let telemetry = Telemetry::new("9.9.9", &[]);
        telemetry.set_state(State::Stalled, "no broker answers", "start a broker");
        telemetry.update(|status| {
            status.slot.name = Some(slot.into());
            status.slot.confirmed_flush_lsn = Some(Lsn(0x16_B374_D848));
            status.lag_bytes = Some(3 << 20);
        });
        let server = serve("127.0.0.1:0", &telemetry).await;
        (telemetry, server)
    }

    /// Returns an address on which nothing listens. The kernel never assigns this port to another test.
    fn nobody() -> SocketAddr {
        ([127, 0, 0, 1], 1).into()
    }

    #[tokio::test]
    async fn json_output_is_the_status_of_the_running_relay() {
        let (telemetry, server) = relay("walpost").await;
        let text = printed(&settings_with(Some(server.address())), true, None).await;
        let said: Status = serde_json::from_str(&text).unwrap();
        assert!(said.recent.is_some());
        assert_eq!(Status { recent: None, ..said }, telemetry.status());
        server.stop().await;
    }

    #[tokio::test]
    async fn text_output_shows_the_state_reason_remedy_and_figures() {
        let (_telemetry, server) = relay("walpost").await;
        let text = printed(&settings_with(Some(server.address())), false, None).await;
        for part in ["stalled (not ready)", "no broker answers", "start a broker", "16/B374D848", "3.0 MiB", "9.9.9"] {
            assert!(text.contains(part), "{part} in\n{text}");
        }
        assert!(text.contains(&format!("http://{}/runbook#state-stalled", server.address())), "{text}");
        assert!(text.lines().count() < 24 && !text.contains("note"), "{text}");
        server.stop().await;
    }

    #[tokio::test]
    async fn a_relay_of_another_slot_is_not_mistaken_for_ours() {
        let (_telemetry, server) = relay("other").await;
        let text = printed(&settings_with(Some(server.address())), false, None).await;
        assert!(text.starts_with("note") && text.contains("reads slot \"other\" instead of"), "{text}");
        server.stop().await;
    }

    #[tokio::test]
    async fn a_relay_that_listens_on_all_addresses_is_found() {
        let server = serve("0.0.0.0:0", &Telemetry::new("9.9.9", &[])).await;
        let text = printed(&settings_with(Some(server.address())), false, None).await;
        assert!(text.contains("starting (not ready)"), "{text}");
        server.stop().await;
    }

    #[tokio::test]
    async fn without_a_relay_the_slot_is_read_from_postgres() {
        let slot = SlotStatus { active: Some(false), wal_status: Some(WalStatus::Extended), ..Default::default() };
        let settings = settings_with(Some(nobody()));
        let text = printed(&settings, true, Some((slot, Some(7)))).await;
        let status: Status = serde_json::from_str(&text).unwrap();
        assert_eq!((status.state, status.lag_bytes), (State::NotRunning, Some(7)));
        assert_eq!((status.slot.name.as_deref(), status.slot.active), (Some("walpost"), Some(false)));
        assert_eq!((status.published, status.in_flight.messages, status.kafka.connected), (None, None, None));
        assert!(status.remedy.unwrap().contains("walpost run"));
    }

    #[tokio::test]
    async fn a_slot_in_use_without_an_answering_relay_is_explained() {
        let slot = SlotStatus { active: Some(true), ..Default::default() };
        let text = printed(&settings_with(None), false, Some((slot, None))).await;
        assert!(
            text.contains("not_running") && text.contains("is running elsewhere") && text.contains("--http"),
            "{text}"
        );
        assert!(!text.contains("unknown"), "{text}");
    }

    #[tokio::test]
    async fn a_lost_slot_is_reported_without_a_relay() {
        let slot = SlotStatus { wal_status: Some(WalStatus::Lost), ..Default::default() };
        let text = printed(&settings_with(None), false, Some((slot, None))).await;
        assert!(text.contains("The slot is lost") && !text.contains("--accept-gap"), "{text}");
    }

    #[tokio::test]
    async fn another_program_at_the_address_is_not_mistaken_for_a_relay() {
        for (answer, says) in [
            ("HTTP/1.1 404 Not Found\r\n\r\n", "HTTP status 404"),
            ("HTTP/1.1 200 OK\r\n\r\n<html>", "expected value"),
            ("HTTP/1.1 200 OK\r\n\r\n{\"state\":\"dancing\"}", "dancing"),
            ("SSH-2.0\r\n", "not HTTP"),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let settings = settings_with(Some(listener.local_addr().unwrap()));
            let stranger = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 256];
                let _ = stream.read(&mut request).await.unwrap();
                stream.write_all(answer.as_bytes()).await.unwrap();
            };
            let (text, ()) = tokio::join!(printed(&settings, false, None), stranger);
            assert!(
                text.contains("not_running")
                    && text.contains("is not a compatible version of walpost")
                    && text.contains(says),
                "{text}"
            );
        }
    }

    #[tokio::test]
    async fn the_remedy_for_a_lost_slot_depends_on_auto_recover() {
        let settings = settings_with(None);
        let error = request_status(&settings.http, TIMEOUT).await.err().unwrap();
        for (auto_recover, first) in
            [(AutoRecover::Safe, "Start the relay"), (AutoRecover::Never, "Run `walpost recover`")]
        {
            let slot = SlotStatus { wal_status: Some(WalStatus::Lost), ..SlotStatus::default() };
            let settings = Settings { auto_recover, ..settings.clone() };
            let remedy = without_relay(&settings, &error, Some((slot, None))).remedy.unwrap();
            assert!(remedy.starts_with(first), "{remedy}");
        }
    }

    #[tokio::test]
    async fn a_relay_that_hangs_does_not_hang_the_command() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = settings_with(listener.local_addr().ok()).http;
        let error = request_status(&http, Duration::from_millis(20)).await.err().unwrap();
        assert!(error.to_string().ends_with("did not respond within 20ms"), "{error}");
    }
}
