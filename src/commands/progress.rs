//! Shows the progress of a long-running command.

use std::cell::Cell;
use std::io::Write as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::status::logging;
use crate::units::human_count;

/// Without a terminal, a [`SteadyCounter`] is printed at this interval.
const PRINT_EVERY: Duration = Duration::from_secs(2);

/// Returns a labeled progress bar, which is hidden if standard error is not a terminal.
pub(super) fn bar(what: &'static str, length: u64) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(length), ProgressDrawTarget::stderr());
    let style = ProgressStyle::with_template("{prefix:8} {wide_bar} {human_pos}/{human_len} {per_sec} {eta}");
    bar.set_style(style.expect("the template is valid"));
    bar.set_prefix(what);
    logging::write_above(&bar);
    bar
}

/// Returns a counter for work whose end is not known in advance.
pub(super) fn counter(what: &'static str) -> ProgressBar {
    let counter = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    counter.set_style(ProgressStyle::with_template("{prefix}: {human_pos}").expect("the template is valid"));
    counter.set_prefix(what);
    logging::write_above(&counter);
    counter
}

/// A [`counter`] that prints a line from time to time if standard error is not a terminal. Dropping it clears it.
pub(super) struct SteadyCounter {
    counter: ProgressBar,
    printed_at: Cell<Instant>,
}

impl SteadyCounter {
    pub(super) fn new(what: &'static str) -> SteadyCounter {
        SteadyCounter { counter: counter(what), printed_at: Cell::new(Instant::now()) }
    }

    pub(super) fn count_one(&self) {
        self.counter.inc(1);
        if self.printed_at.get().elapsed() < PRINT_EVERY {
            return;
        }
        self.printed_at.set(Instant::now());
        if self.counter.is_hidden() {
            let _ = writeln!(std::io::stderr(), "{}: {}", self.counter.prefix(), human_count(self.position()));
        }
    }

    pub(super) fn position(&self) -> u64 {
        self.counter.position()
    }

    pub(super) fn set_position(&self, position: u64) {
        self.counter.set_position(position);
    }

    pub(super) fn clear(&self) {
        self.counter.finish_and_clear();
    }
}

impl Drop for SteadyCounter {
    fn drop(&mut self) {
        self.clear();
    }
}
