//! Shows the progress of a long-running command.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::status::logging;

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
