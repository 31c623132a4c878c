//! Publishing rows from the table: `walpost recover` and `walpost replay`.

mod automatic;
mod recover;
mod replay;
mod row_order;
