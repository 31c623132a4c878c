//! After `pg_upgrade`, the server has another system identifier and its own LSNs, while transaction ids continue.

use super::*;

/// What the operator does with the replication slot before running `pg_upgrade`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotPreparation {
    /// The operator leaves the slot. Before Postgres 17, `pg_upgrade` ignores logical slots and does not migrate them.
    Left,
    /// From Postgres 17 on, the slot must be dropped or advanced. `pg_upgrade` requires a slot with nothing left to
    /// decode, but the relay's last checkpoint is itself written to the WAL.
    Dropped,
    Advanced,
}

/// Upgrades a server and starts the new one. If no relay was running, rows 11 to 20 are still unpublished.
fn upgraded<'a>(from: u32, to: u32, how: RelayDuringFork, slot: SlotPreparation) -> (ForkedHistory<'a>, Postgres) {
    let mut old = Postgres::start_major(from);
    let mut fork = ForkedHistory::new(&old, how);
    fork.start(&old);
    fork.shared();
    if how == RelayDuringFork::Restarted {
        fork.relay.take().expect("a relay").stop();
    }
    fork.outbox.insert(11..=20);
    if how != RelayDuringFork::Restarted {
        fork.outbox.wait_arrived(&Vec::from_iter(1..=20));
    }
    if slot != SlotPreparation::Left {
        old.stop(ShutdownMode::Fast, seconds(30));
        let refused = old.upgrade(to).err().expect("a slot that stands in the way");
        assert!(refused.contains("has not consumed the WAL yet"), "{refused}");
        old.start();
        fork.proxy.lead_to(free_port());
        fork.proxy.cut();
        fork.reconnect(&old);
        let name = &fork.outbox.fixture.name;
        wait_for(seconds(30), "the slot to be inactive", || old.walsender(name).is_none());
        fork.outbox.sql.value(&match slot {
            SlotPreparation::Dropped => format!("select pg_drop_replication_slot('{name}')"),
            _ => format!("select pg_replication_slot_advance('{name}', pg_current_wal_lsn())"),
        });
    }
    old.stop(ShutdownMode::Fast, seconds(30));
    let mut new = old.upgrade(to).unwrap_or_else(|said| panic!("{said}"));
    new.start();
    fork.proxy.lead_to(new.port);
    fork.reconnect(&new);
    if how == RelayDuringFork::Restarted {
        fork.start(&new);
    }
    (fork, new)
}

#[test]
#[ignore = "requires complete installations of Postgres 15, 17 and 18, listed in WALPOST_TEST_PG_UPGRADE"]
fn a_server_is_recovered_after_pg_upgrade_on_the_operators_request() {
    for (from, to, how, slot) in [
        (15, 17, RelayDuringFork::Watching, SlotPreparation::Left),
        (15, 18, RelayDuringFork::Restarted, SlotPreparation::Left),
        (17, 18, RelayDuringFork::Watching, SlotPreparation::Dropped),
        (17, 18, RelayDuringFork::Restarted, SlotPreparation::Advanced),
    ] {
        let (fork, new) = upgraded(from, to, how, slot);
        fork.outbox.insert(21..=25);
        fork.relay().wait_state(if slot == SlotPreparation::Advanced { "gap" } else { "lost" }, seconds(60));
        let refused = fork.outbox.fixture.walpost("recover --yes").output(seconds(30));
        assert!(refused.code == 100 && refused.stderr.contains("--after-pg-upgrade"), "{}", refused.stderr);
        fork.outbox.fixture.walpost("recover --yes --after-pg-upgrade").succeeds(seconds(60));
        fork.outbox.insert(26..=30);
        fork.assert_survived(30);
        fork.relay().stop();
        drop(new);
    }
}
