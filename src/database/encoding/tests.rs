use std::collections::BTreeSet;
use std::time::Duration;

use regex_lite::Regex;

use super::fingerprint::{CHANGED, ObjectNewerThanSlot, StoredFingerprint};
use super::holder::{self, CheckpointHolder, HoldingCommand};
use super::notes::Note;
use super::parked::{self, CLOSED_GAP, DEFERRED_END, GAP_START, OPEN_GAP, TABLE_TOPIC};
use super::released;
use super::tables::{LISTED, NEW_TABLE, PRUNING, UNLISTED};
use crate::database::state::recovery_note::{RecoveryCause, RecoveryNote};

fn texts(kind: &str) -> Vec<&'static str> {
    released::values(kind).into_iter().map(|stored| stored.text).collect()
}

#[test]
fn a_released_holder_names_its_command() {
    use HoldingCommand::{Backfill, HandBack, Recover, Replay, Run};
    let commands = [Recover, Backfill, HandBack, Replay, Run];
    let stored =
        Vec::from_iter(texts("command_holder").into_iter().map(|text| CheckpointHolder::from(text.to_owned())));
    assert_eq!(stored, commands.map(|command| command.holder_with_id(7)));

    let relay = holder::of_relay("walpost", 7, Duration::from_secs(1_790_000_000));
    assert_eq!(texts("relay_holder"), [&relay]);
    assert_eq!(CheckpointHolder::from(relay).command, None);
}

#[test]
fn the_markers_of_a_released_fingerprint_are_read_and_written_unchanged() {
    let unchanged = StoredFingerprint::from(texts("fingerprint")[0]);
    assert_eq!((unchanged.has_changed(), unchanged.newer_than_slot()), (false, None));
    let objects = [None, Some(ObjectNewerThanSlot::Publication), Some(ObjectNewerThanSlot::Table)];
    let changed = Vec::from_iter(texts("changed_fingerprint").into_iter().map(StoredFingerprint::from));
    assert_eq!(changed, objects.map(|object| unchanged.changed(object)));
    assert!(changed.iter().all(StoredFingerprint::has_changed));
    assert_eq!(Vec::from_iter(changed.iter().map(StoredFingerprint::newer_than_slot)), objects);
}

#[test]
fn the_reserved_values_are_those_of_the_releases() {
    assert_eq!(texts("gap_message_id"), [OPEN_GAP, CLOSED_GAP]);
    assert_eq!(texts("table_topic"), [parked::table_topic(16385)]);
    assert_eq!(texts("table_key")[0].as_bytes(), parked::TABLE_KEY);
    assert_eq!(texts("new_table_outbox"), [format!("{NEW_TABLE}16385")]);
    assert_eq!(texts("first_row"), [UNLISTED.to_string(), LISTED.to_string()]);
    assert!(texts("deferred_record").iter().all(|row| row.ends_with(DEFERRED_END)));
    assert!(!texts("record").iter().any(|row| row.ends_with(DEFERRED_END)));
}

/// The other notes are tested beside their types.
#[test]
fn released_notes_are_read_and_written_unchanged() {
    released::assert_round_trip::<RecoveryNote>(RecoveryNote::KEY.key());
    released::assert_round_trip::<BTreeSet<String>>(Note::Topics.key());
    released::assert_round_trip::<BTreeSet<String>>(Note::UsedTopics.key());
    released::assert_round_trip::<bool>(Note::Development.key());
}

#[test]
fn the_statements_that_build_json_name_the_released_fields() {
    let publication = [statement!(owner, current), statement!(owner, note)].join("\n");
    for (kind, statement) in [
        (Note::Snapshots.key(), statement!(checkpoint, snapshots)),
        (Note::Publication.key(), &publication),
        ("new_table", statement!(new_tables, note)),
    ] {
        for stored in released::values(kind) {
            for field in stored.json().as_object().unwrap().keys() {
                let is_named =
                    statement.contains(&format!("'{field}', ")) || statement.contains(&format!("AS {field}"));
                assert!(is_named, "the statement for {kind} does not write {field}");
            }
        }
    }
}

#[test]
fn the_statements_spell_the_encodings_as_this_module_does() {
    let cause = serde_json::json!(RecoveryCause::PublicationChanged);
    for (statement, spelling) in [
        (statement!(parked, groups), format!("row::text LIKE '%{DEFERRED_END}'")),
        (statement!(parked, wish), format!("reason <> '{OPEN_GAP}'")),
        (statement!(gaps, list), format!("message_id = '{OPEN_GAP}' AND starts_with(row::text, '{GAP_START}')")),
        (statement!(gaps, open), format!("'{OPEN_GAP}', $3::text")),
        (statement!(gaps, open), format!("'parked', '{OPEN_GAP}'")),
        (statement!(gaps, explain), format!("reason = '{OPEN_GAP}'")),
        (statement!(gaps, close), format!("message_id = '{CLOSED_GAP}'")),
        (statement!(development, discard_parked), format!("topic = '{TABLE_TOPIC}' ||")),
        (statement!(new_tables, note), format!("'{NEW_TABLE}' ||")),
        (statement!(new_tables, read), format!("starts_with(outbox, '{NEW_TABLE}')")),
        (statement!(new_tables, add_slot), format!("outbox = '{NEW_TABLE}' ||")),
        (statement!(new_tables, forget), format!("outbox = '{NEW_TABLE}' ||")),
        (statement!(receipts, forget), format!("'{PRUNING}' ||")),
        (statement!(owner, change), format!("NOT LIKE '%{CHANGED}'")),
        (statement!(checkpoint, request_recovery), format!("'[{cause}, 0]'")),
    ] {
        assert!(statement.contains(&spelling), "{spelling} is not in: {statement}");
    }
}

#[test]
fn the_statements_use_only_known_notes() {
    // This finds the first literal after `notes` and an operator, after a function's argument `notes`, and after the
    // start of an object that is added to the notes.
    let key = Regex::new(r"notes(?:'? (?:->>?|#>>?|-|\?)|,|, '\{\}'\) \|\| jsonb_build_object\() ?'\{?(\w+)").unwrap();
    let mut used = BTreeSet::new();
    for file in std::fs::read_dir(concat!(env!("OUT_DIR"), "/statements")).unwrap() {
        let statement = std::fs::read_to_string(file.unwrap().path()).unwrap();
        used.extend(key.captures_iter(&statement).map(|found| found[1].to_owned()));
    }
    let known =
        [Note::Recovery, Note::Progress, Note::Development, Note::Publication, Note::Snapshots, Note::UsedTopics];
    assert_eq!(used, BTreeSet::from(known.map(|note| note.key().to_owned())));
}
