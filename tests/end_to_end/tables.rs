//! Outbox tables of any shape, several tables, and shards.

mod added;
mod custom;
mod distance;
mod foreign;
mod known;
mod later_columns;
mod lost_columns;
mod migrations;
mod moved_rows;
mod patterns;
mod refused;
mod resets;
mod several;
mod shards;
mod updated_rows;
mod values;
