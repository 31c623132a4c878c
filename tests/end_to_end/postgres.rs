//! Failures and changes of the Postgres server, the slot and the publication.

mod checkpoint;
mod failover;
mod history_fork;
mod idle_slot;
mod maintenance;
mod omitted_rows;
mod patroni;
mod phantoms;
mod prediction;
mod promotion;
mod publication;
mod restored_copy;
mod shutdown;
mod slot;
mod standbys;
mod visibility;
