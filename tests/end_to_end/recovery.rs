//! Publishing rows from the table: `walpost recover` and `walpost replay`.

mod automatic;
mod former_tables;
mod histories;
mod inserted_by;
mod many_tables;
mod missing_topic;
mod pruned_first_rows;
mod not_repeated;
mod readable_slot;
mod deleted_rows;
mod recover;
mod replay;
mod replay_refusals;
mod slot_snapshot;
mod row_order;
pub mod table_gaps;
