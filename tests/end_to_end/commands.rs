//! Commands other than `run`, `setup` and `recover`, and what all commands have in common.

mod bench;
mod find;
mod large_table;
mod output;
mod selection;
mod summary;
mod tail;
