//! Lets a test ask a running relay to finish its work, and hold the relay at a named point.
//!
//! The channel is compiled only with the feature `simulation`. Every other build gets functions that do nothing, so a
//! released binary has none of it. `docs/development/testing.md` describes the requests.

#[cfg(not(feature = "simulation"))]
mod absent;
#[cfg(feature = "simulation")]
mod socket;

#[cfg(not(feature = "simulation"))]
pub(crate) use absent::*;
#[cfg(feature = "simulation")]
pub(crate) use socket::*;

/// The kinds of work that normally wait for a timer.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Work {
    Watches,
    Scheduler,
    Retries,
    Checkpoint,
    Cleanup,
}
