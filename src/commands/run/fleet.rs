//! Runs one relay, or one relay for each shard if the outbox is sharded. Each shard has its own thread, so that the
//! shards can use several cores. When the outbox is resharded, the old relays end and new ones replace them.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{new_relay, scheduled, telemetry_of};
use crate::background;
use crate::config::{Outbox, Settings};
use crate::database::state::shard_layout::{ShardLayout, ShardState};
use crate::failure::Fallible;
use crate::relay::{RunOptions, RunOutcome, alive};
use crate::shutdown::Shutdown;
use crate::status::{ProcessStatus, Telemetry, TraceExporter};

/// Runs the relay for the configured slot, or the relays for its shards, until they are stopped or have caught up.
/// Returns whether they have caught up. If it `releases_scheduled`, that includes the scheduled events that are due.
pub(super) async fn run(
    outbox: &Outbox,
    options: RunOptions,
    releases_scheduled: bool,
    telemetry: Arc<Telemetry>,
    status: &ProcessStatus,
    mut shutdown: Shutdown,
) -> Fallible<bool> {
    let began = Instant::now();
    let events = match run_relays(outbox, options, &telemetry, status, &shutdown).await? {
        RunOutcome::CaughtUp(Some(events)) if releases_scheduled => events,
        RunOutcome::CaughtUp(Some(_)) => {
            tracing::warn!(
                "scheduled events that are due are not printed, because --to-stdout releases them only with --dev"
            );
            return Ok(true);
        }
        outcome => return Ok(matches!(outcome, RunOutcome::CaughtUp(_))),
    };
    let mut released = 0;
    let release = tokio::select! {
        biased;
        () = shutdown.asked() => return Ok(false),
        release = alive(&telemetry, scheduled::release_due(outbox, *events, began, &mut released)) => release,
    };
    let mut has_caught_up = true;
    if released > 0 {
        let options = RunOptions { until_caught_up: true, ..RunOptions::default() };
        let outcome = run_relays(outbox, options, &telemetry, status, &shutdown).await?;
        has_caught_up = matches!(outcome, RunOutcome::CaughtUp(_));
    }
    release?;
    Ok(has_caught_up)
}

/// Follows every resharding, so the outcome is either `Stopped` or `CaughtUp`.
async fn run_relays(
    outbox: &Outbox,
    mut options: RunOptions,
    telemetry: &Arc<Telemetry>,
    status: &ProcessStatus,
    shutdown: &Shutdown,
) -> Fallible<RunOutcome> {
    let until_caught_up = options.until_caught_up;
    loop {
        status.show(vec![telemetry.clone()]);
        // Only the first relay runs the setup.
        let prepare = options.prepare.take();
        let options =
            RunOptions { until_caught_up, prepare, recovers: !outbox.is_development, ..RunOptions::default() };
        let layout = match new_relay(outbox.clone(), options, telemetry.clone(), shutdown.clone())?.run().await? {
            outcome @ (RunOutcome::Stopped | RunOutcome::CaughtUp(_)) => return Ok(outcome),
            RunOutcome::Closed => continue,
            RunOutcome::Divided(layout) => layout,
        };
        match shards(outbox, &layout, until_caught_up, status, shutdown, telemetry.traces()).await? {
            outcome @ (RunOutcome::Stopped | RunOutcome::CaughtUp(_)) => return Ok(outcome),
            RunOutcome::Closed | RunOutcome::Divided(_) => {}
        }
    }
}

/// Runs a relay for each shard that this process serves, and returns their common outcome. It is `Closed` only if all
/// these shards were closed by a resharding.
async fn shards(
    outbox: &Outbox,
    layout: &ShardLayout,
    until_caught_up: bool,
    status: &ProcessStatus,
    shutdown: &Shutdown,
    traces: Option<Arc<TraceExporter>>,
) -> Fallible<RunOutcome> {
    let mut places = layout.served_by(outbox.shard);
    // The slot into which shards are merged is relayed as an unsharded outbox, once they are closed. A run that
    // must catch up includes it now, so that the run fails if an old shard cannot be closed.
    places.retain(|place| until_caught_up || place.slot != outbox.postgres.slot);
    let names: Vec<&str> = places.iter().map(|place| place.slot.as_str()).collect();
    tracing::info!("the outbox is sharded; this process relays the slots {}", names.join(", "));
    // A relay that fails stops the others.
    let (stop, stopped) = watch::channel(false);
    let mut relays = Vec::new();
    // Open shards wait for closing shards, so the two groups never stream at the same time.
    let open = places.iter().filter(|place| place.state == ShardState::Open).count();
    let at_once = open.max(places.len() - open);
    for place in &places {
        let shard = place.outbox(outbox).with_settings(|settings| share(settings, at_once));
        let telemetry = telemetry_of(&shard, Some(place.index));
        traces.iter().for_each(|traces| telemetry.export_traces(traces.clone()));
        let outbox_name = Some(outbox.postgres.slot.clone());
        let options = RunOptions { until_caught_up, outbox_name, recovers: true, ..RunOptions::default() };
        let relay = new_relay(shard, options, telemetry.clone(), Shutdown::when(stopped.clone()))?;
        relays.push((telemetry, &place.slot, relay));
    }
    status.show(relays.iter().map(|(telemetry, ..)| telemetry.clone()).collect());
    let mut ends = Vec::new();
    let mut asked = shutdown.clone();
    let stop = &stop;
    for (telemetry, slot, relay) in relays {
        let end = background::spawn(slot, || relay.run())?;
        ends.push(async move {
            let outcome = end.await;
            status.hide(&telemetry);
            if !matches!(outcome, Ok(Ok(_))) {
                let _ = stop.send(true);
            }
            outcome
        });
    }
    let mut all = std::pin::pin!(join_all(ends));
    let ends = tokio::select! {
        biased;
        ends = &mut all => ends,
        () = asked.asked() => {
            let _ = stop.send(true);
            all.await
        }
    };
    let mut common = RunOutcome::Closed;
    for end in ends {
        // A relay that ended without a result has panicked, which ends the process.
        let Ok(outcome) = end else { continue };
        match (outcome?, &common) {
            (RunOutcome::Stopped, _) => common = RunOutcome::Stopped,
            (caught_up @ RunOutcome::CaughtUp(_), RunOutcome::Closed) => common = caught_up,
            _ => {}
        }
    }
    Ok(if matches!(common, RunOutcome::Closed) && shutdown.is_asked() { RunOutcome::Stopped } else { common })
}

/// Divides the window among the relays of one process.
fn share(settings: &mut Settings, relays: usize) {
    let relays = relays.max(1);
    settings.window.messages = (settings.window.messages / relays).max(1);
    settings.window.bytes = (settings.window.bytes / relays).max(1 << 20);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_in_one_process_share_the_limits_of_one_relay() {
        let mut settings = Settings::default();
        share(&mut settings, 4);
        assert_eq!((settings.window.messages, settings.window.bytes), (12_500, 8 << 20));
    }
}
