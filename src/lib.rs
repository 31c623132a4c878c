//! walpost relays a transactional outbox from Postgres to Kafka by reading the write-ahead log.
//!
//! This library exists only for the `walpost` binary and its tests and benchmarks. It is not a public API, and any item
//! can change in any release. The stable interface is the command line, which the manual describes.
//!
//! The core is the loop in [`stream`], whose comment lists its ten files in reading order. The [`features`] build on
//! it, and [`relay`] starts its sessions and connects the features to them.
//!
//! A module imports only the modules that are declared before it. `docs/architecture.md` describes each of them.
//! A module is private unless another folder needs it, and public only if a test or a benchmark does.

#![warn(unreachable_pub)]

/// Returns whether the named [`injected_bug::Bug`] is enabled, which is possible only in the simulation.
#[cfg(feature = "simulation")]
macro_rules! injected_bug {
    ($bug:ident) => {
        $crate::injected_bug::is_injected($crate::injected_bug::Bug::$bug)
    };
}
#[cfg(not(feature = "simulation"))]
macro_rules! injected_bug {
    ($bug:ident) => {
        false
    };
}

#[cfg(feature = "simulation")]
pub mod injected_bug;
mod test_channel;
pub mod diagnosis;
pub mod units;
mod printable;
mod files;
mod subprocess;
mod transfer;
#[macro_use]
mod sql;
pub mod names;
pub mod config;
mod token;
pub mod pgoutput;
pub mod message;
pub mod postgres;
pub mod kafka;
pub mod status;
pub mod failure;
mod background;
pub mod shutdown;
mod connect;
pub mod database;
pub mod parking;
pub mod stream;
pub mod features;
pub mod relay;
pub mod commands;

/// Unit tests end with C's `exit` while Kafka clients are still closing in the background. OpenSSL would then free what
/// they use, unless its first initialization is this one, which installs no exit handler.
#[cfg(all(test, target_os = "linux"))]
#[used]
#[unsafe(link_section = ".init_array")]
static INITIALIZE_OPENSSL: extern "C" fn() = {
    extern "C" fn initialize() {
        openssl::init();
    }
    initialize
};
