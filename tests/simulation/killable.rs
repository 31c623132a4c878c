//! A process that can be killed at any await point, and frozen. Killed means dropped: nothing of it gets a last word.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use tokio::time::Instant;

/// Kills or freezes a [`Killable`] from outside.
#[derive(Default)]
pub struct KillSwitch {
    inner: Mutex<KillSwitchState>,
}

#[derive(Default)]
struct KillSwitchState {
    dead: bool,
    /// It dies after so many more steps.
    steps_left: Option<u64>,
    frozen_until: Option<Instant>,
    waker: Option<Waker>,
}

impl KillSwitch {
    fn lock(&self) -> MutexGuard<'_, KillSwitchState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn wake(&self) {
        let waker = self.lock().waker.clone();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Dies after so many steps.
    pub fn kill_after(&self, steps: u64) {
        let mut inner = self.lock();
        match steps {
            0 => inner.dead = true,
            _ => inner.steps_left = Some(steps),
        }
        drop(inner);
        self.wake();
    }

    /// Does nothing until then; whoever freezes it wakes it.
    pub fn freeze_until(&self, until: Instant) {
        self.lock().frozen_until = Some(until);
    }

    pub fn frozen_until(&self) -> Option<Instant> {
        self.lock().frozen_until.filter(|until| *until > Instant::now())
    }
}

/// A future under the control of a [`KillSwitch`]. Its output is None if it was killed.
pub struct Killable<F> {
    life: Option<Pin<Box<F>>>,
    kill_switch: Arc<KillSwitch>,
}

impl<F: Future> Killable<F> {
    pub fn new(life: F, kill_switch: Arc<KillSwitch>) -> Killable<F> {
        Killable { life: Some(Box::pin(life)), kill_switch }
    }
}

impl<F: Future> Future for Killable<F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let dead = {
            let mut inner = self.kill_switch.lock();
            inner.waker = Some(cx.waker().clone());
            if inner.frozen_until.is_some_and(|until| until > Instant::now()) {
                return Poll::Pending;
            }
            inner.dead
        };
        if !dead && let Some(life) = &mut self.life {
            if let Poll::Ready(output) = life.as_mut().poll(cx) {
                self.life = None;
                return Poll::Ready(Some(output));
            }
            let mut inner = self.kill_switch.lock();
            let left = inner.steps_left.map(|left| left.saturating_sub(1));
            inner.steps_left = left;
            if left != Some(0) {
                return Poll::Pending;
            }
        }
        self.life = None;
        Poll::Ready(None)
    }
}
