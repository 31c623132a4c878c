//! Tests of the built binary against real servers, in one folder for each feature. They need Java and the programs
//! that `scripts/stack` finds or fetches, and they fail without them.

mod cleanup;
mod commands;
mod delivery;
mod documentation;
mod kafka;
mod kit_checks;
mod migration;
mod monitoring;
mod parking;
mod postgres;
mod process;
mod recovery;
mod scheduled;
mod security;
mod setup;
mod tables;
