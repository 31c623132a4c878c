//! One relay, or one for each shard where the outbox is divided: on a thread of its own each, so that as many cores can share the
//! work. When the outbox is divided anew, the relays end one after the other, and others go on in their place.
//!
//! ```text
//!  the slot in the settings ──divided──▶ a relay for each shard ──all closed──▶ look again
//!            └──── told to stop, or caught up ────┴──▶ done
//! ```

use std::sync::Arc;
use std::thread;

use futures_util::future::join_all;
use tokio::runtime::Builder;
use tokio::sync::{oneshot, watch};

use super::{CommandError, Prepared, telemetry_of};
use crate::config::Config;
use crate::relay::shutdown::Shutdown;
use crate::relay::{GaveUp, Outcome, RunOptions};
use crate::status::{ProcessStatus, Traces};
use crate::store::division::{Division, ShardState};

/// Runs `whole`, the relay of the slot in the settings, or those of its shards, until all is done.
pub(super) async fn run(
    config: &Config,
    whole: Prepared,
    until_caught_up: bool,
    board: &ProcessStatus,
    shutdown: Shutdown,
) -> Result<(), CommandError> {
    let telemetry = whole.telemetry.clone();
    let mut whole = Some(whole);
    loop {
        let relay = match whole.take() {
            Some(relay) => relay,
            None => {
                board.show(vec![telemetry.clone()]);
                let options = RunOptions { until_caught_up, ..RunOptions::default() };
                Prepared::new(config.clone(), options, telemetry.clone(), shutdown.clone())?
            }
        };
        let division = match relay.relay()?.run().await? {
            Outcome::Done => return Ok(()),
            Outcome::Closed => continue,
            Outcome::Divided(division) => division,
        };
        if !shards(config, &division, until_caught_up, board, &shutdown, telemetry.traces()).await? {
            return Ok(());
        }
    }
}

/// Runs a relay for each shard that this process serves. True: all of them are closed, and others have taken over.
async fn shards(
    config: &Config,
    division: &Division,
    until_caught_up: bool,
    board: &ProcessStatus,
    shutdown: &Shutdown,
    traces: Option<Arc<Traces>>,
) -> Result<bool, CommandError> {
    let places = division.served_by(config.shard);
    let names: Vec<&str> = places.iter().map(|place| place.slot.as_str()).collect();
    tracing::info!("the outbox is divided: this process relays the slots {}", names.join(", "));
    // Whoever fails ends the others, too.
    let (stop, stopped) = watch::channel(false);
    let mut relays = Vec::new();
    // Those that are open wait for those that close.
    let open = places.iter().filter(|place| place.state == ShardState::Open).count();
    let at_once = open.max(places.len() - open);
    for place in &places {
        let shard = share(place.config(config), at_once);
        let telemetry = telemetry_of(&shard, Some(place.index));
        traces.iter().for_each(|traces| telemetry.export_traces(traces.clone()));
        let outbox = Some(config.postgres.slot.clone());
        let options = RunOptions { until_caught_up, outbox, ..RunOptions::default() };
        relays.push(Prepared::new(shard, options, telemetry, Shutdown::when(stopped.clone()))?);
    }
    board.show(relays.iter().map(|relay| relay.telemetry.clone()).collect());
    let mut ends = Vec::new();
    for relay in relays {
        let telemetry = relay.telemetry.clone();
        ends.push((telemetry, spawn(relay)?));
    }
    let mut asked = shutdown.clone();
    let stop = &stop;
    let all = async {
        let ends = ends.into_iter().map(|(telemetry, end)| async move {
            let outcome = end.await;
            board.hide(&telemetry);
            if !matches!(outcome, Ok(Ok(_))) {
                let _ = stop.send(true);
            }
            outcome
        });
        join_all(ends).await
    };
    let mut all = std::pin::pin!(all);
    let ends = tokio::select! {
        biased;
        ends = &mut all => ends,
        () = asked.asked() => {
            let _ = stop.send(true);
            all.await
        }
    };
    let mut is_closed = true;
    for end in ends {
        // A relay that is gone without a word has panicked, which ends the process.
        let Ok(outcome) = end else { continue };
        is_closed &= matches!(outcome?, Outcome::Closed | Outcome::Divided(_));
    }
    Ok(is_closed && !shutdown.is_asked())
}

/// What the relays of one process may hold together is shared out among them.
fn share(mut config: Config, relays: usize) -> Config {
    let relays = relays.max(1);
    config.window.messages = (config.window.messages / relays).max(1);
    config.window.bytes = (config.window.bytes / relays).max(1 << 20);
    config
}

fn spawn(relay: Prepared) -> Result<oneshot::Receiver<Result<Outcome, GaveUp>>, CommandError> {
    let slot = relay.config.postgres.slot.clone();
    let relay = relay.relay()?;
    let runtime = Builder::new_current_thread().enable_all().build().map_err(CommandError::thread)?;
    let (told, ended) = oneshot::channel();
    let run = move || {
        // Nobody listens any more where another relay could not be started.
        let _ = told.send(runtime.block_on(relay.run()));
        runtime.shutdown_background();
    };
    thread::Builder::new().name(slot).spawn(run).map_err(CommandError::thread)?;
    Ok(ended)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_of_one_process_hold_no_more_than_one_relay_would() {
        let config = share(Config::default(), 4);
        assert_eq!((config.window.messages, config.window.bytes), (12_500, 8 << 20));
    }
}
