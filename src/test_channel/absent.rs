//! Replaces the channel in a build without the feature `simulation`, where no request ever arrives.

use std::future::pending;

use super::Work;

pub(crate) fn listen() {}

pub(crate) fn is_settling(_: Work) -> bool {
    false
}

pub(crate) async fn nudged() {
    pending().await
}

pub(crate) async fn hold_point(_: &str) {}

pub(crate) struct TimedJob;

impl TimedJob {
    pub(crate) fn new(_: Work) -> TimedJob {
        TimedJob
    }

    pub(crate) fn take_request(&self) -> bool {
        false
    }

    pub(crate) async fn requested(&self) {
        pending().await
    }

    pub(crate) fn finish(&self) {}

    pub(crate) fn end(&self) {}
}
