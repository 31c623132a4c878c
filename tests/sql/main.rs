//! Runs the statements in `sql/` on a real server. `WALPOST_TEST_DATABASE_URL` must name a superuser on an otherwise
//! unused server with `wal_level = logical` and a dozen free slots. Each test creates its own database.

mod catalog;
mod cleanup;
mod doctor;
mod failover;
mod find;
mod gaps;
mod joining;
mod database;
mod json;
mod message_ids;
mod outbox;
mod parked;
mod checkpoint;
mod receipts;
mod recovery;
mod replay;
mod ring;
mod scheduled;
mod schema;
mod setup;
mod shards;
mod slot;
mod teardown;
mod transaction;
mod update_trigger;
