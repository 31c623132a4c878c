//! The servers of a measurement, which are one Postgres with `fsync` enabled and a Kafka cluster, and the tables and
//! slots in that Postgres. A slot that is created here is also dropped here.

use super::cluster::Cluster;
use super::debezium::IdleWorkers;
use super::link::{LOCAL, Link, REMOTE};
use super::relay::Binaries;
use super::spec::{Peer, Spec};
use kit::{CertificateAuthority, MAJOR, Postgres, Sql, WalpostCommand, seconds, unique, wait_for, walpost};

/// The columns that both outbox tables have.
const COLUMNS: &str = "id bigint generated always as identity primary key, \
    message_id uuid not null default gen_random_uuid(), aggregate_type text not null, aggregate_id text not null, \
    event_type text not null, payload jsonb not null, created_at timestamptz not null default now()";

/// The publication with all columns of the table. Readers other than walpost use it.
pub const FULL_PUBLICATION: &str = "bench_full";

pub struct Servers {
    pub postgres: Postgres,
    pub cluster: Cluster,
    pub binaries: Binaries,
    pub workers: IdleWorkers,
    pub sql: Sql,
    /// Reaches Postgres over loopback, without TLS.
    pub url: String,
    _link: Option<Link>,
}

impl Servers {
    /// With a link, Postgres also accepts connections across it, but only with TLS.
    pub fn start(cluster: Cluster, link: Option<Link>, binaries: Binaries) -> Servers {
        eprintln!("bench: starting Postgres {MAJOR}");
        let mut postgres = Postgres::builder(MAJOR)
            .conf("fsync = on")
            .conf("shared_buffers = 512MB")
            .conf("max_wal_size = 8GB")
            .conf("log_min_messages = warning")
            .conf("log_replication_commands = off")
            .conf("shared_preload_libraries = 'pg_stat_statements'");
        if link.is_some() {
            postgres = postgres
                .tls(CertificateAuthority::new("bench").issue(&[REMOTE]))
                .conf(&format!("listen_addresses = '127.0.0.1, {LOCAL}'"))
                .hba(&format!("hostssl all all {REMOTE}/32 trust"));
        }
        let postgres = postgres.start();
        let sql = postgres.create_database("bench");
        sql.execute("create extension pg_stat_statements");
        let url = format!("{}?sslmode=disable", postgres.url("bench"));
        Servers { postgres, cluster, binaries, workers: IdleWorkers::default(), sql, url, _link: link }
    }

    /// Returns the host and the `sslmode` with which the measured peer connects to Postgres.
    pub fn route(spec: &Spec) -> (&'static str, &'static str) {
        if spec.link { (REMOTE, "require") } else { ("127.0.0.1", "disable") }
    }

    pub fn peer_url(&self, spec: &Spec) -> String {
        let (host, sslmode) = Servers::route(spec);
        format!("postgres://postgres@{host}:{}/bench?sslmode={sslmode}", self.postgres.port)
    }

    /// Returns a command of the measured binary for these servers.
    pub fn walpost(&self, arguments: &str, slot: &str) -> WalpostCommand {
        walpost(arguments)
            .installed_at(&self.binaries.walpost)
            .env("WALPOST_DATABASE_URL", &self.url)
            .env("WALPOST_BROKERS", self.cluster.bootstrap())
            .slot(slot)
    }

    /// Recreates the table of the peers that read the WAL, and drops the old slots, publications and checkpoints.
    pub fn fresh_table(&self) {
        for slot in self.sql.rows("select slot_name from pg_replication_slots") {
            self.drop_slot(slot[0].as_deref().expect("a name"));
        }
        let table = Peer::Walpost.table();
        self.sql.execute(&format!(
            "set client_min_messages = warning; drop publication if exists walpost, {FULL_PUBLICATION}; \
             drop table if exists {table}; create table {table} ({COLUMNS}); \
             create publication {FULL_PUBLICATION} for table {table} with (publish = 'insert')"
        ));
    }

    /// Recreates the table of the polling relay. The slots of the other table are not affected.
    pub fn fresh_polled_table(&self) {
        self.drop_polled_table();
        let table = Peer::Polling.table();
        self.sql.execute(&format!(
            "create table {table} ({COLUMNS}, published_at timestamptz); \
             create index on {table} (id) where published_at is null"
        ));
    }

    pub fn drop_polled_table(&self) {
        self.sql.execute(&format!("set client_min_messages = warning; drop table if exists {}", Peer::Polling.table()));
    }

    /// Recreates the table that the peer reads.
    pub fn fresh_table_of(&self, peer: Peer) {
        match peer {
            Peer::Polling => self.fresh_polled_table(),
            Peer::PollingNotify => {
                self.fresh_polled_table();
                self.sql.execute(&format!(
                    "create or replace function announce() returns trigger language plpgsql \
                     as $$ begin perform pg_notify(tg_table_name, ''); return null; end $$; \
                     create trigger announce after insert on {} execute function announce()",
                    peer.table()
                ));
            }
            _ => self.fresh_table(),
        }
    }

    /// Runs `walpost setup`, which creates the publication and the slot if they are missing. It adopts an existing
    /// slot.
    pub fn set_up_walpost(&self, slot: &str) {
        self.walpost("setup --accept-gap", slot).succeeds(seconds(60));
    }

    /// Creates a slot if the peer needs one, and returns its name.
    pub fn new_slot(&self, peer: Peer) -> String {
        let slot = format!("bench_{}", unique());
        match peer {
            _ if peer.is_walpost() => self.set_up_walpost(&slot),
            _ if peer.reads_slot() => {
                self.sql.execute(&format!("select pg_create_logical_replication_slot('{slot}', 'pgoutput')"));
            }
            _ => {}
        }
        slot
    }

    /// Copies the slot `master` for the peer, and returns the name of the copy.
    pub fn copy_slot(&self, master: &str, peer: Peer) -> String {
        let slot = format!("bench_{}", unique());
        self.sql.execute(&format!("select pg_copy_logical_replication_slot('{master}', '{slot}')"));
        if peer.is_walpost() {
            self.set_up_walpost(&slot);
        }
        if peer.is_walpost() && peer != Peer::WalpostAdopted {
            // The copy stands for an outbox that was set up before its backlog. Otherwise walpost would treat the
            // backlog as rows of an adopted slot, and write a receipt for each of them.
            let copied = self.sql.rows(&format!(
                "update walpost.first_rows copy set row_id = master.row_id from walpost.first_rows master \
                 where (copy.outbox, master.outbox, copy.table_oid) = ('{slot}', '{master}', master.table_oid) \
                 returning 1"
            ));
            assert_eq!(copied.len(), 1, "`walpost setup` records the first row of both slots");
        }
        slot
    }

    pub fn drop_slot(&self, slot: &str) {
        let here = format!("from pg_replication_slots where slot_name = '{slot}'");
        self.sql.rows(&format!("select pg_terminate_backend(active_pid) {here} and active"));
        wait_for(seconds(30), "the slot to be free", || {
            self.sql.number(&format!("select count(*) {here} and active")) == 0
        });
        self.sql.execute(&format!("select pg_drop_replication_slot(slot_name) {here}"));
        if self.sql.is_true("select to_regclass('walpost.checkpoint') is not null") {
            self.sql.execute(&format!("delete from walpost.checkpoint where slot_name = '{slot}'"));
        }
    }

    /// Returns whether the slot's reader has confirmed the WAL up to `lsn`.
    pub fn confirmed_up_to(&self, slot: &str, lsn: &str) -> bool {
        self.sql.is_true(&format!(
            "select confirmed_flush_lsn >= '{lsn}' from pg_replication_slots where slot_name = '{slot}'"
        ))
    }

    /// Sets up an outbox with `shards` slots, which receive every row that is committed afterwards.
    pub fn divide(&self, outbox: &str, shards: u64) {
        self.walpost(&format!("setup --shards {shards}"), outbox).succeeds(seconds(60));
        self.set_up_walpost(outbox);
    }

    /// Tears down a sharded outbox, which drops all its slots.
    pub fn unite(&self, outbox: &str) {
        self.walpost("teardown --yes", outbox).succeeds(seconds(60));
    }

    /// Returns the process ids of the walsenders that serve the slots of an outbox.
    pub fn walsenders(&self, outbox: &str) -> Vec<i32> {
        let active =
            format!("select active_pid from pg_replication_slots where active and starts_with(slot_name, '{outbox}')");
        self.sql.rows(&active).into_iter().flatten().filter_map(|pid| pid?.parse().ok()).collect()
    }

    /// Returns the process id of the walsender that serves a slot.
    pub fn walsender(&self, slot: &str) -> Option<i32> {
        let active = format!("select active_pid from pg_replication_slots where slot_name = '{slot}'");
        self.sql.optional(&active)?.parse().ok()
    }
}
