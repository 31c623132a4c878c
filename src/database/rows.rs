//! Reads the rows of the user's outbox tables, for the features and the commands. The stream needs none of this.

pub(crate) mod creation_time;
pub mod criteria;
pub(crate) mod due_questions;
pub mod due_rule;
pub(crate) mod due_zone;
pub(crate) mod merged_rows;
pub(crate) mod order;
pub(crate) mod newest_rows;
pub mod reader;
pub mod scans;
pub mod selection;
pub(crate) mod table_router;
