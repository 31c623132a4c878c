//! Publishing rows from the table: `walpost recover` and `walpost replay`.

mod automatic;
mod former_tables;
mod histories;
mod many_tables;
mod readable_slot;
mod recover;
mod replay;
mod row_order;
