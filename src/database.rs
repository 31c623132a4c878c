//! The statements and the stored data that several features and commands share. Each module may import those that are
//! declared before it.

pub mod encoding;
pub mod catalog;
pub mod state;
pub mod rows;
pub mod slot_admin;
