//! The SQL in the manual and the programs in `examples/` work as they are written.

mod erasure;
mod examples;
mod guides;
mod incidents;
mod output;
mod production;
mod scheduled;
mod several_services;
mod sql_blocks;
