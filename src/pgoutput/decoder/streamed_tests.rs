use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::pgoutput::Column;
use crate::pgoutput::parser::encode::{self, in_block};

const TABLE: u32 = 5;
/// The id of every subtransaction that is rolled back.
const ROLLED_BACK: u32 = 1_000_000;

fn relation(column: &str) -> Vec<u8> {
    let columns = vec![Column { name: column.to_owned(), type_oid: 25, key: false }];
    encode::relation(&Relation { oid: TABLE, schema: "public".to_owned(), name: "outbox".to_owned(), columns })
}

fn insert(value: &str) -> Vec<u8> {
    encode::insert(TABLE, &[value.into()])
}

fn block(xid: u32, is_first: bool, changes: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let changes = changes.iter().map(|change| in_block(xid, change.clone()));
    [encode::stream_start(xid, is_first)].into_iter().chain(changes).chain([encode::stream_stop()]).collect()
}

fn transaction(xid: u32, lsn: u64, changes: &[Vec<u8>]) -> Vec<Vec<u8>> {
    [&[encode::begin(lsn, 7, xid)], changes, &[encode::commit(lsn, lsn + 1, 7)]].concat()
}

fn stream_commit(xid: u32, lsn: u64) -> Vec<Vec<u8>> {
    vec![encode::stream_commit(xid, lsn, lsn + 1, 7)]
}

fn streaming(budget: usize) -> Decoder {
    Decoder::with_messages(Some("outbox")).streaming(budget)
}

/// What a series of messages has produced.
#[derive(Default)]
struct Seen {
    /// A row is described as `column=value`, and any other event by its debug output.
    events: Vec<String>,
    is_announced: bool,
    outcomes: Vec<StreamedTransactionEnd>,
}

impl Seen {
    fn rows(&self) -> Vec<String> {
        self.events.iter().filter(|event| event.contains('=')).cloned().collect()
    }
}

fn feed(decoder: &mut Decoder, messages: Vec<Vec<u8>>) -> Result<Seen, DecodeError> {
    let mut seen = Seen::default();
    let mut events = Vec::new();
    for message in messages {
        let decoded = decoder.decode(message.into())?;
        seen.is_announced |= decoded.is_announced;
        seen.outcomes.extend(decoded.outcome);
        events.extend(decoded.event);
        decoder.decide(&[ROLLED_BACK].into());
        events.extend(std::iter::from_fn(|| decoder.next_released()));
    }
    let describe = |event| match event {
        SourceEvent::Row(row) => format!("{}={}", row.relation.columns[0].name, row.text(0).unwrap().escape_ascii()),
        event => format!("{event:?}"),
    };
    Ok(Seen { events: events.into_iter().map(describe).collect(), ..seen })
}

fn events(decoder: &mut Decoder, messages: Vec<Vec<u8>>) -> Result<Vec<String>, DecodeError> {
    Ok(feed(decoder, messages)?.events)
}

fn rows(decoder: &mut Decoder, messages: Vec<Vec<u8>>) -> Vec<String> {
    feed(decoder, messages).unwrap().rows()
}

#[test]
fn a_relation_belongs_to_its_streamed_transaction_until_the_commit() {
    let decoder = &mut streaming(10_000);
    let mut step = |messages| feed(decoder, messages).map(|seen| (seen.rows().concat(), seen.is_announced)).unwrap();
    assert_eq!(step(transaction(1, 10, &[relation("old"), insert("1")])), ("old=1".into(), true));
    assert_eq!(step(block(2, true, &[relation("new"), insert("2")])), (String::new(), false));
    assert_eq!(step(transaction(3, 20, &[insert("3")])), ("old=3".into(), false));
    let committed = step(stream_commit(2, 30));
    assert_eq!(committed, ("new=2".into(), true), "the publication is checked before the held rows are published");
    assert_eq!(rows(decoder, transaction(4, 40, &[insert("4")])), ["new=4"]);
}

#[test]
fn a_commit_does_not_replace_a_newer_relation() {
    let messages = [
        block(1, true, &[relation("old"), insert("1")]),
        transaction(2, 10, &[relation("new"), insert("2")]),
        stream_commit(1, 20),
        transaction(3, 30, &[insert("3")]),
    ];
    assert_eq!(rows(&mut streaming(10_000), messages.concat()), ["new=2", "old=1", "new=3"]);
}

#[test]
fn a_logical_message_is_not_held() {
    let messages = block(7, true, &[encode::logical(true, 1, "outbox", b"{}")]);
    assert_eq!(
        events(&mut streaming(10_000), messages),
        Err(StreamingFallbackReason::LogicalMessage { xid: 7 }.into())
    );
}

#[test]
fn only_the_rows_of_rolled_back_subtransactions_are_dropped() {
    let mut messages = vec![encode::stream_start(7, true), in_block(8, relation("a"))];
    messages.extend([8, ROLLED_BACK, 7, 8].map(|xid| in_block(xid, insert(&xid.to_string()))));
    messages.push(encode::stream_stop());
    assert_eq!(rows(&mut streaming(10_000), [messages, stream_commit(7, 10)].concat()), ["a=8", "a=7", "a=8"]);
}

#[test]
fn a_reported_rollback_to_a_savepoint_keeps_the_other_rows() {
    let kept = block(7, true, &[relation("a"), insert("kept")]);
    let messages = [kept, vec![encode::stream_abort(7, 8)], stream_commit(7, 10)].concat();
    assert_eq!(rows(&mut streaming(10_000), messages), ["a=kept"]);
}

#[test]
fn other_changes_in_a_block_are_ignored() {
    let changes = [encode::logical(true, 1, "others", b""), encode::truncate(&[TABLE], 0)];
    let events = events(&mut streaming(10_000), block(7, true, &changes)).unwrap();
    assert_eq!(events, ["Ignored(Message)", "Ignored(Truncate)"]);
}

#[test]
fn all_transactions_share_the_budget_and_return_their_part_when_they_end() {
    let decoder = &mut streaming(10_000);
    let changes = [relation("a"), insert(&"x".repeat(6_000))];
    for xid in 1..100 {
        let commits = xid % 2 == 0;
        let end = if commits { stream_commit(xid, xid.into()) } else { vec![encode::stream_abort(xid, xid)] };
        let seen = feed(decoder, [block(xid, true, &changes), end].concat()).unwrap();
        assert_eq!(seen.rows().len(), usize::from(commits));
        let outcome = if commits { StreamedTransactionEnd::Committed } else { StreamedTransactionEnd::RolledBack };
        assert_eq!(seen.outcomes, [outcome]);
    }
    let both = [block(100, true, &changes), block(101, true, &changes)].concat();
    assert_eq!(events(decoder, both), Err(StreamingFallbackReason::OverBudget { xid: 101, budget: 10_000 }.into()));
}

#[test]
fn a_held_row_does_not_keep_the_read_buffer_alive() {
    let decoder = &mut streaming(10_000);
    events(decoder, vec![encode::stream_start(7, true), in_block(7, relation("a"))]).unwrap();
    let buffer = Bytes::from(in_block(7, insert("1")));
    assert!(decoder.decode(buffer.clone()).unwrap().event.is_none());
    assert!(buffer.is_unique());
}

#[test]
fn a_transaction_whose_first_block_is_missing_is_not_released() {
    for messages in [block(7, false, &[]), stream_commit(7, 10)] {
        assert_eq!(
            events(&mut streaming(10_000), messages),
            Err(StreamingFallbackReason::Incomplete { xid: 7 }.into())
        );
    }
}

#[test]
fn stream_messages_out_of_place_are_errors() {
    let start = encode::stream_start(7, true);
    let begin = encode::begin(10, 0, 8);
    let commit = encode::stream_commit(7, 10, 11, 0);
    for pair in [[&start, &start], [&start, &begin], [&begin, &start], [&start, &commit]] {
        let error = events(&mut streaming(10_000), pair.map(Vec::clone).into());
        assert!(matches!(error, Err(DecodeError::InsideTransaction { .. })), "{error:?}");
    }
    let error = events(&mut streaming(10_000), vec![encode::stream_stop()]);
    assert_eq!(error, Err(DecodeError::OutsideTransaction { message: "Stream Stop" }));
    assert_eq!(events(&mut Decoder::new(), vec![start]), Err(DecodeError::NotStreaming { message: "Stream Start" }));
}

/// One step of one of several concurrent transactions.
#[derive(Clone, Debug)]
enum Step {
    Insert,
    /// The server streams the changes that it has buffered for the transaction.
    Stream,
    RollBackToSavepoint,
    RollBack,
    Commit,
}

/// The messages that a server sends for the steps, with protocol version 1 or 2.
fn messages(steps: &[(usize, Step)], streams: bool) -> Vec<Vec<u8>> {
    // Each of three connections has a transaction id, its unsent changes, and whether a block was sent.
    let mut open = [1, 2, 3].map(|xid| (xid, vec![relation("a")], false));
    let mut messages = Vec::new();
    for (lsn, (connection, step)) in (10..).zip(steps) {
        let (xid, changes, is_streamed) = &mut open[*connection];
        match step {
            Step::Insert => changes.push(insert(&lsn.to_string())),
            Step::Stream if streams => {
                messages.extend(block(*xid, !std::mem::replace(is_streamed, true), &std::mem::take(changes)))
            }
            // The server does not report this rollback.
            Step::RollBackToSavepoint if *is_streamed => messages.extend([
                encode::stream_start(*xid, false),
                in_block(ROLLED_BACK, insert("undone")),
                encode::stream_stop(),
            ]),
            Step::RollBack if *is_streamed => messages.push(encode::stream_abort(*xid, *xid)),
            Step::Commit if *is_streamed => {
                messages.extend([block(*xid, false, changes), stream_commit(*xid, lsn)].concat())
            }
            Step::Commit => messages.extend(transaction(*xid, lsn, changes)),
            Step::Stream | Step::RollBackToSavepoint | Step::RollBack => {}
        }
        if matches!(step, Step::Commit | Step::RollBack) {
            open[*connection] = (lsn as u32, vec![relation("a")], false);
        }
    }
    messages
}

fn any_step() -> impl Strategy<Value = (usize, Step)> {
    let step = prop_oneof![
        4 => Just(Step::Insert),
        3 => Just(Step::Stream),
        1 => Just(Step::RollBackToSavepoint),
        1 => Just(Step::RollBack),
        2 => Just(Step::Commit),
    ];
    (0..3_usize, step)
}

proptest! {
    /// Tokens are derived from these events, so they do not depend on the protocol either.
    #[test]
    fn both_protocols_yield_the_same_events(steps in vec(any_step(), 0..80)) {
        let expected = events(&mut Decoder::new(), messages(&steps, false)).unwrap();
        prop_assert_eq!(events(&mut streaming(1 << 20), messages(&steps, true)), Ok(expected));
    }

    #[test]
    fn a_damaged_stream_causes_no_panic_and_no_row_outside_a_transaction(
        steps in vec(any_step(), 0..40),
        dropped in vec(any::<bool>(), 200),
        budget in 0..3_000_usize,
    ) {
        let mut decoder = streaming(budget);
        let mut is_open = false;
        for (message, _) in messages(&steps, true).into_iter().zip(dropped).filter(|(_, dropped)| !dropped) {
            for event in events(&mut decoder, vec![message]).unwrap_or_default() {
                if !event.starts_with("Ignored") {
                    prop_assert_eq!(is_open, !event.starts_with("Begin"), "{}", event);
                    is_open = !event.starts_with("Commit");
                }
            }
        }
    }
}
