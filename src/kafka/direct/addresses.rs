//! Orders the addresses of a host, so that a new connection does not repeat a choice that has failed. An address can
//! accept connections although no broker, or the wrong one, is behind it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

const REMEMBERED_MAX: usize = 1_000;

/// The addresses whose latest use has failed, with the most recent failure last.
#[derive(Default)]
pub(crate) struct FailedAddresses(Mutex<VecDeque<SocketAddr>>);

impl FailedAddresses {
    fn lock(&self) -> MutexGuard<'_, VecDeque<SocketAddr>> {
        // A panic cannot leave the list inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, address: SocketAddr) {
        self.remove(address);
        let mut failed = self.lock();
        failed.push_back(address);
        if failed.len() > REMEMBERED_MAX {
            failed.pop_front();
        }
    }

    pub(super) fn remove(&self, address: SocketAddr) {
        self.lock().retain(|failed| *failed != address);
    }

    /// Moves the failed addresses to the end. The others keep the resolver's order.
    pub(super) fn sort(&self, addresses: &mut [SocketAddr]) {
        let failed = self.lock();
        addresses.sort_by_key(|address| failed.iter().position(|failed| failed == address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_addresses_take_turns() {
        let failed = FailedAddresses::default();
        for expected in [1, 2, 3, 1, 2] {
            let mut addresses = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            failed.sort(&mut addresses);
            assert_eq!(addresses[0].port(), expected);
            failed.add(addresses[0]);
        }
    }
}
