//! What the schema `walpost` can store ([`Schema`]), and the encodings by which it holds state that has no column of its
//! own. `catalog` reads that state and `store` writes it, so this module precedes both.
//! `docs/development/stored-state.md` describes each encoding.
//!
//! No released encoding may change, because other releases use the same rows during an upgrade and after a rollback.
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

pub use schema::{ReceiptAccess, Schema};
