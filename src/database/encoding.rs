//! The check of the schema `walpost` ([`Schema`]), and the encodings by which it holds state that has no column of its
//! own. `catalog` reads that state and `state` writes it, so this module precedes both.
//! `docs/development/stored-state.md` describes each encoding.
//!
//! No released encoding may change, because two releases use the same rows during a rolling update.
//! Some statements in `sql/statements/` spell an encoding themselves, and `tests` compares them with the values here.

pub mod fingerprint;
pub mod holder;
pub mod notes;
pub mod parked;
mod schema;
pub mod tables;
#[cfg(test)]
pub(crate) mod released;
#[cfg(test)]
mod tests;

pub use schema::Schema;
pub(crate) use schema::{has_table, is_set_up};
