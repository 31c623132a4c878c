//! Tests of every rule, and of every pair of rules whose order matters.

use super::*;
use crate::database::catalog::slot::WalStatus;

const HISTORY: &str = "7300000000000000001";

fn identity() -> DatabaseIdentity {
    DatabaseIdentity {
        system_identifier: HISTORY.into(),
        timeline: Some(3),
        flush_lsn: Lsn(0x9000),
        database: "app".into(),
        database_oid: 5,
    }
}

fn slot() -> SlotFacts {
    SlotFacts {
        name: "walpost".into(),
        plugin: Some("pgoutput".into()),
        database: Some("app".into()),
        restart_lsn: Some(Lsn(0x0800)),
        confirmed_flush_lsn: Some(Lsn(0x1000)),
        wal_status: Some(WalStatus::Reserved),
        ..SlotFacts::default()
    }
}

fn checkpoint() -> Checkpoint {
    Checkpoint {
        slot_name: "walpost".into(),
        relay_name: "orders".into(),
        system_identifier: HISTORY.into(),
        timeline: 3,
        database_oid: 5,
        table_oid: 16400,
        kafka_cluster_id: Some("kafka-a".into()),
        fingerprint: "as it was".into(),
        epoch: 1_700_000_000,
        confirmed_lsn: Lsn(0x1000),
        horizon: Some(700),
        age_seconds: 1.0,
        ..Checkpoint::default()
    }
}

/// The inputs of the decision. They describe a healthy slot until a test changes them.
struct ResumeVerdictInputs {
    slot: Option<SlotFacts>,
    checkpoint: Option<Checkpoint>,
    identity: DatabaseIdentity,
    memory: Option<StreamProgress>,
    fingerprint: Option<&'static str>,
    kafka: Option<&'static str>,
}

fn case(change: impl FnOnce(&mut ResumeVerdictInputs)) -> ResumeVerdict {
    let mut case = ResumeVerdictInputs {
        slot: Some(slot()),
        checkpoint: Some(checkpoint()),
        identity: identity(),
        memory: None,
        fingerprint: Some("as it was"),
        kafka: Some("kafka-a"),
    };
    change(&mut case);
    judge(&ResumeFacts {
        relay: "orders",
        slot_name: "walpost",
        slot: case.slot.as_ref(),
        checkpoint: case.checkpoint.as_ref(),
        identity: &case.identity,
        memory: case.memory.as_ref(),
        was_partitioned: false,
        fingerprint: case.fingerprint,
        kafka_cluster_id: case.kafka,
    })
}

fn with_slot(change: impl FnOnce(&mut SlotFacts)) -> ResumeVerdict {
    case(|c| change(c.slot.as_mut().unwrap()))
}

fn with_record(change: impl FnOnce(&mut Checkpoint)) -> ResumeVerdict {
    case(|c| change(c.checkpoint.as_mut().unwrap()))
}

fn remembered(confirmed: u64) -> Option<StreamProgress> {
    Some(StreamProgress {
        confirmed: Lsn(confirmed),
        received: Lsn(confirmed),
        recorded: Lsn::INVALID,
        skipped_until: Lsn::INVALID,
        identity: identity(),
    })
}

fn kind(verdict: &ResumeVerdict) -> &'static str {
    match verdict {
        ResumeVerdict::Resume { .. } => "resume",
        ResumeVerdict::NewEpoch { .. } => "new epoch",
        ResumeVerdict::FirstUse { .. } => "first use",
        ResumeVerdict::NotSetUp { .. } => "not set up",
        ResumeVerdict::Lost { .. } => "lost",
        ResumeVerdict::Gap { .. } => "gap",
        ResumeVerdict::PublicationChanged { .. } => "publication changed",
        ResumeVerdict::Recovering { .. } => "recovering",
        ResumeVerdict::Refused { .. } => "refused",
    }
}

#[test]
fn an_unchanged_history_resumes_at_the_confirmed_position() {
    let resume = |lsn| ResumeVerdict::Resume { start_lsn: Lsn(lsn) };
    assert_eq!(case(|_| ()), resume(0x1000));
    assert_eq!(with_record(|r| r.state = LastHolderState::SignedOff), resume(0x1000));
    // Up to Postgres 16, the slot can move back in a clean restart, so the relay requests its own position.
    assert_eq!(with_record(|r| r.confirmed_lsn = Lsn(0x1800)), resume(0x1800));
    // Within a process, a position that was confirmed but not checkpointed also applies if the slot has it.
    let ahead = case(|c| {
        c.memory = remembered(0x1800);
        c.slot.as_mut().unwrap().confirmed_flush_lsn = Some(Lsn(0x1800));
    });
    assert_eq!(ahead, resume(0x1800));
    assert_eq!(case(|c| c.memory = remembered(0x0800)), resume(0x1000));
    // A server whose WAL ends exactly at the confirmed position has lost nothing.
    assert_eq!(case(|c| c.identity.flush_lsn = Lsn(0x1000)), resume(0x1000));
    // An unknown value is not treated as a difference.
    assert_eq!(case(|c| c.kafka = None), resume(0x1000));
    assert_eq!(with_record(|r| r.kafka_cluster_id = None), resume(0x1000));
    assert_eq!(case(|c| c.fingerprint = None), resume(0x1000));
    // An unreserved slot still works, whoever holds it.
    assert_eq!(with_slot(|s| s.wal_status = Some(WalStatus::Unreserved)), resume(0x1000));
    assert_eq!(with_slot(|s| s.active = true), resume(0x1000));
}

#[test]
fn without_a_checkpoint_the_slot_or_the_progress_of_this_process_decides() {
    assert_eq!(case(|c| c.checkpoint = None), ResumeVerdict::FirstUse { streams_from: Lsn(0x1000) });
    let remembering = |confirmed| {
        case(|c| {
            c.checkpoint = None;
            c.memory = remembered(confirmed);
        })
    };
    assert_eq!(remembering(0x1400), ResumeVerdict::Resume { start_lsn: Lsn(0x1400) });
    assert_eq!(kind(&remembering(0x0fff)), "gap");
    let elsewhere = case(|c| {
        c.checkpoint = None;
        c.memory = remembered(0x1400);
        c.identity.system_identifier = "another".into();
    });
    assert_eq!(kind(&elsewhere), "gap");
}

#[test]
fn a_changed_history_begins_a_new_epoch_at_the_slot_position() {
    assert_eq!(kind(&case(|c| c.identity.timeline = Some(4))), "new epoch");
    assert_eq!(kind(&case(|c| c.identity.timeline = None)), "new epoch");
    assert_eq!(kind(&case(|c| c.identity.flush_lsn = Lsn(0x0fff))), "new epoch");
    let remembered_timeline = case(|c| {
        c.checkpoint.as_mut().unwrap().timeline = 4;
        c.identity.timeline = Some(4);
        c.memory = remembered(0x1000);
    });
    assert_eq!(kind(&remembered_timeline), "new epoch");
}

#[test]
fn a_slot_ahead_of_the_confirmed_position_is_a_gap() {
    let ResumeVerdict::Gap { recorded, slot_at, diagnosis: Diagnosis { reason, remedy } } =
        with_record(|r| r.confirmed_lsn = Lsn(0x0fff))
    else {
        panic!("no gap");
    };
    assert_eq!((recorded, slot_at), (Lsn(0x0fff), Lsn(0x1000)));
    assert!(reason.contains("0/1000") && reason.contains("0/FFF"), "{reason}");
    assert!(remedy.contains("run `walpost recover`") && !remedy.contains("--accept-gap"), "{remedy}");
    // Also after a failover, which the reason names.
    let promoted = case(|c| {
        c.checkpoint.as_mut().unwrap().confirmed_lsn = Lsn(0x0fff);
        c.identity.timeline = Some(4);
    });
    assert!(matches!(promoted, ResumeVerdict::Gap { diagnosis, .. } if diagnosis.reason.contains("from 3 to 4")));
    // A position that this process confirmed closes the gap.
    let confirmed = case(|c| {
        c.checkpoint.as_mut().unwrap().confirmed_lsn = Lsn(0x0fff);
        c.memory = remembered(0x1000);
    });
    assert_eq!(confirmed, ResumeVerdict::Resume { start_lsn: Lsn(0x1000) });
}

#[test]
fn another_server_is_never_resumed_however_its_positions_compare() {
    for confirmed in [0x0800, 0x1000, 0x8000] {
        let restored = case(|c| {
            c.checkpoint.as_mut().unwrap().confirmed_lsn = Lsn(confirmed);
            c.identity.system_identifier = "7300000000000000002".into();
        });
        assert_eq!(kind(&restored), "gap");
        let recreated = with_record(|r| r.database_oid = 6);
        assert_eq!(kind(&recreated), "gap");
    }
}

#[test]
fn progress_on_another_server_does_not_invalidate_the_checkpoint() {
    let moved = case(|c| {
        c.memory = Some(StreamProgress {
            confirmed: Lsn(0x8000),
            received: Lsn(0x8000),
            recorded: Lsn(0x8000),
            skipped_until: Lsn::INVALID,
            identity: DatabaseIdentity { system_identifier: "another".into(), ..identity() },
        });
    });
    assert_eq!(moved, ResumeVerdict::Resume { start_lsn: Lsn(0x1000) });
}

/// The server will reuse the commit LSNs that were read beyond the confirmed position. The relay must therefore neither
/// reuse a token nor skip a row that it remembers.
#[test]
fn a_server_that_has_lost_wal_that_was_read_begins_a_new_epoch() {
    let end = identity().flush_lsn;
    let at =
        |received| kind(&case(|c| c.memory = remembered(0x1000).map(|memory| StreamProgress { received, ..memory })));
    assert_eq!(at(end), "resume");
    assert_eq!(at(Lsn(end.0 + 1)), "new epoch");
}

/// The server's WAL has grown past everything that was read, and its timeline is unchanged.
#[test]
fn a_checkpoint_that_moved_back_indicates_an_older_copy_of_the_disk() {
    let with_recorded =
        |recorded| case(|c| c.memory = remembered(0x1000).map(|memory| StreamProgress { recorded, ..memory }));
    assert_eq!(with_recorded(Lsn(0x1000)), ResumeVerdict::Resume { start_lsn: Lsn(0x1000) });
    assert_eq!(kind(&with_recorded(Lsn(0x1001))), "new epoch");
}

/// On a restored disk, other rows may lie between the slot's position and the remembered one.
#[test]
fn a_confirmed_position_that_the_server_does_not_know_is_not_skipped_to() {
    assert_eq!(kind(&case(|c| c.memory = remembered(0x1800))), "new epoch");
}

/// In a history that has replaced another one, only the checkpoint applies.
#[test]
fn a_position_confirmed_on_a_lost_history_does_not_hide_a_gap() {
    let gap = |change: fn(&mut ResumeVerdictInputs)| {
        kind(&case(|c| {
            c.checkpoint.as_mut().unwrap().confirmed_lsn = Lsn(0x0fff);
            c.memory = remembered(0x1800);
            change(c);
        }))
    };
    assert_eq!(gap(|_| ()), "new epoch");
    assert_eq!(gap(|c| c.identity.timeline = Some(4)), "gap");
    assert_eq!(gap(|c| c.identity.flush_lsn = Lsn(0x17ff)), "gap");
    assert_eq!(gap(|c| c.memory.as_mut().unwrap().recorded = Lsn(0x1000)), "gap");
    // A synchronized slot is at the position that was confirmed to the old primary.
    let copied = |c: &mut ResumeVerdictInputs| {
        c.identity.timeline = Some(4);
        c.slot.as_mut().unwrap().flags.synced = true;
    };
    assert_eq!(gap(copied), "new epoch");
    // The promoted server may lack a parked row that a later session has skipped and confirmed.
    let lacks_parked_row = |c: &mut ResumeVerdictInputs| {
        c.identity.timeline = Some(4);
        c.slot.as_mut().unwrap().flags.synced = true;
        c.memory.as_mut().unwrap().skipped_until = Lsn(0x1801);
    };
    assert_eq!(gap(lacks_parked_row), "gap");
}

#[test]
fn a_missing_or_invalidated_slot_is_lost_if_walpost_has_used_it() {
    assert_eq!(kind(&case(|c| c.slot = None)), "lost");
    let only_memory = case(|c| {
        c.slot = None;
        c.checkpoint = None;
        c.memory = remembered(0x1000);
    });
    assert_eq!(kind(&only_memory), "lost");
    let neither = case(|c| {
        c.slot = None;
        c.checkpoint = None;
    });
    assert_eq!(kind(&neither), "not set up");
    for reason in ["wal_removed", "idle_timeout", "rows_removed", "wal_level_insufficient", "something new"] {
        let ResumeVerdict::Lost(Diagnosis { reason: said, remedy }) =
            with_slot(|s| s.health.invalidation_reason = Some(reason.into()))
        else {
            panic!("{reason} is not lost");
        };
        assert!(said.contains(reason) && said.contains("0/1000"), "{said}");
        assert!(remedy.contains("run `walpost recover`") && !remedy.contains("--accept-gap"));
    }
    let ResumeVerdict::Lost(Diagnosis { reason, .. }) =
        with_slot(|s| s.health.invalidation_reason = Some("idle_timeout".into()))
    else {
        panic!("not lost");
    };
    assert!(reason.contains("idle_replication_slot_timeout"), "{reason}");
    assert_eq!(kind(&with_slot(|s| s.wal_status = Some(WalStatus::Lost))), "lost");
    assert_eq!(kind(&with_slot(|s| s.health.conflicting = Some(true))), "lost");
    // An invalidated slot without a checkpoint is also lost, because it can never be adopted.
    let unrecorded = case(|c| {
        c.checkpoint = None;
        c.slot.as_mut().unwrap().wal_status = Some(WalStatus::Lost);
    });
    assert_eq!(kind(&unrecorded), "lost");
}

#[test]
fn a_changed_publication_stops_the_relay_unless_a_worse_problem_exists() {
    assert_eq!(kind(&case(|c| c.fingerprint = Some("another"))), "publication changed");
    let and_gap = case(|c| {
        c.fingerprint = Some("another");
        c.checkpoint.as_mut().unwrap().confirmed_lsn = Lsn(1);
    });
    assert_eq!(kind(&and_gap), "gap");
    let and_failover = case(|c| {
        c.fingerprint = Some("another");
        c.identity.timeline = Some(4);
    });
    assert_eq!(kind(&and_failover), "publication changed");
}

#[test]
fn streaming_is_refused_during_a_recovery() {
    assert_eq!(kind(&with_record(|r| r.state = LastHolderState::Recovering)), "recovering");
    let slot_gone = case(|c| {
        c.slot = None;
        c.checkpoint.as_mut().unwrap().state = LastHolderState::Recovering;
    });
    assert_eq!(kind(&slot_gone), "recovering");
    let invalidated = case(|c| {
        c.slot.as_mut().unwrap().wal_status = Some(WalStatus::Lost);
        c.checkpoint.as_mut().unwrap().state = LastHolderState::Recovering;
    });
    assert_eq!(kind(&invalidated), "recovering");
}

#[test]
fn a_foreign_slot_is_refused_and_its_owner_is_named() {
    let reason = |verdict| match verdict {
        ResumeVerdict::Refused(Diagnosis { reason, remedy }) => format!("{reason}; {remedy}"),
        other => panic!("{other:?}"),
    };
    assert!(reason(with_slot(|s| s.plugin = Some("test_decoding".into()))).contains("test_decoding"));
    assert!(reason(with_slot(|s| s.plugin = None)).contains("physical"));
    assert!(reason(with_slot(|s| s.database = Some("billing".into()))).contains("billing"));
    assert!(reason(with_slot(|s| s.flags.two_phase = true)).contains("two_phase"));
    assert!(reason(with_slot(|s| s.flags.temporary = true)).contains("temporary"));
    let other_relay = reason(with_record(|r| r.relay_name = "staging".into()));
    assert!(other_relay.contains("\"staging\"") && other_relay.contains("--adopt"), "{other_relay}");
    let other_kafka = reason(case(|c| c.kafka = Some("kafka-b")));
    assert!(other_kafka.contains("kafka-a") && other_kafka.contains("kafka-b"), "{other_kafka}");
    let half_made = reason(with_slot(|s| s.confirmed_flush_lsn = None));
    assert!(half_made.contains("being created"), "{half_made}");
}

#[test]
fn ownership_is_checked_first() {
    let foreign = |change: fn(&mut ResumeVerdictInputs)| {
        case(|c| {
            change(c);
            c.checkpoint.as_mut().unwrap().relay_name = "staging".into();
        })
    };
    for change in [
        (|c| c.slot = None) as fn(&mut ResumeVerdictInputs),
        |c| c.slot.as_mut().unwrap().wal_status = Some(WalStatus::Lost),
        |c| c.checkpoint.as_mut().unwrap().state = LastHolderState::Recovering,
        |c| c.fingerprint = Some("another"),
        |c| c.identity.timeline = Some(9),
    ] {
        assert_eq!(kind(&foreign(change)), "refused");
    }
    // A slot with the same name in another database is refused rather than reported as lost.
    let wrong_database = case(|c| {
        c.identity.database = "appp".into();
        c.identity.database_oid = 9;
        c.checkpoint = None;
    });
    assert_eq!(kind(&wrong_database), "refused");
}

#[test]
fn a_new_connection_is_accepted_only_on_the_streamed_wal_history() {
    let streamed = identity();
    let at = |flush: u64| DatabaseIdentity { flush_lsn: Lsn(flush), ..identity() };
    let is =
        |now: &DatabaseIdentity, found: u64| is_streamed_wal(&streamed, now, Lsn(0x300), Lsn(0x200), Some(Lsn(found)));
    assert!(is(&at(0x300), 0x200) && is(&at(0x900), 0x250));
    assert!(!is(&at(0x2ff), 0x200), "what the stream told does not exist any more");
    assert!(!is(&at(0x900), 0x1ff), "what was recorded does not exist any more");
    assert!(!is(&DatabaseIdentity { timeline: Some(9), ..at(0x900) }, 0x200), "a promoted server");
    assert!(!is(&DatabaseIdentity { database_oid: 9, ..at(0x900) }, 0x200));
    assert!(is(&DatabaseIdentity { timeline: None, ..at(0) }, 0x200), "a standby refuses by itself");
}
