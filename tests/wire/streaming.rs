//! Protocol version 2 against a real server: the decoder yields the same events as with version 1, or refuses.

use walpost::database::catalog::subtransactions;
use walpost::pgoutput::SourceEvent;
use walpost::pgoutput::decoder::{DecodeError, Decoded, Decoder, StreamedTransactionEnd, StreamingQuestion};
use walpost::pgoutput::streamed::StreamingFallbackReason;
use walpost::postgres::SqlSession;
use walpost::postgres::replication::protocol::Frame;
use walpost::postgres::replication::stream::Stream;
use walpost::units::Lsn;

use crate::server::PostgresServer;
use crate::{WITHIN, prepare};

/// This exceeds `logical_decoding_work_mem` several times.
const BULK: &str = "INSERT INTO bulk SELECT 'x' FROM generate_series(1, 3000)";

/// A replication client that decodes a slot's stream with walpost's decoder, and collects the events for comparison.
struct StreamReader {
    stream: Stream,
    decoder: Decoder,
    /// The transactions that have rows, with all fields of their events.
    events: Vec<String>,
    outcomes: Vec<StreamedTransactionEnd>,
}

impl StreamReader {
    async fn start(server: &PostgresServer, slot: &str, streaming: bool) -> StreamReader {
        let mut connection = server.connection("").await.unwrap();
        connection.ask_for_messages(true);
        connection.ask_for_streaming(streaming);
        let stream = connection.start_replication(slot, "walpost", Lsn::INVALID).await.unwrap();
        let decoder = Decoder::with_messages(Some("outbox"));
        let decoder = if streaming { decoder.streaming(1 << 20) } else { decoder };
        StreamReader { stream, decoder, events: Vec::new(), outcomes: Vec::new() }
    }

    /// Commits a marker row through `session`, and reads up to the end of its transaction.
    async fn catch_up(&mut self, session: &SqlSession, marker: i64) -> Result<(), DecodeError> {
        let insert = format!("INSERT INTO outbox VALUES ({marker}, 'marker {marker}') ON CONFLICT DO NOTHING");
        session.batch_execute(&insert).await.unwrap();
        let reading = async {
            while !self.events.iter().rev().nth(1).is_some_and(|row| row.contains(&format!("marker {marker}"))) {
                match self.stream.next().unwrap() {
                    Some(Frame::XLogData { data, .. }) => {
                        let Decoded { mut event, outcome, question, .. } = self.decoder.decode(data)?;
                        self.outcomes.extend(outcome);
                        if let Some(StreamingQuestion::RolledBack(undecided)) = question {
                            self.decoder.decide(&subtransactions::rolled_back(session, &undecided).await.unwrap());
                        }
                        while let Some(current) = event {
                            self.note(current);
                            event = self.decoder.next_released();
                        }
                    }
                    Some(Frame::PrimaryKeepalive { .. }) => {}
                    None => drop(self.stream.readable().await.unwrap()),
                }
            }
            Ok(())
        };
        tokio::time::timeout(WITHIN, reading).await.expect("the marker arrives in time")
    }

    fn note(&mut self, event: SourceEvent) {
        match event {
            SourceEvent::Row(row) => self.events.push(row.to_json()),
            // Only some versions and protocols send transactions without rows.
            SourceEvent::Commit { .. } if self.events.pop_if(|last| last.starts_with("Begin")).is_some() => {}
            SourceEvent::Ignored(_) | SourceEvent::Skipped(_) | SourceEvent::UpdateProblem(_) => {}
            event => self.events.push(format!("{event:?}")),
        }
    }
}

async fn start(work_mem: &str) -> (PostgresServer, SqlSession) {
    let server = PostgresServer::start(&["ssl=off", &format!("logical_decoding_work_mem={work_mem}")]).await;
    let session = prepare(&server, "walpost").await;
    session.batch_execute("CREATE TABLE bulk (t text); ALTER TABLE bulk ALTER t SET STORAGE EXTERNAL").await.unwrap();
    (server, session)
}

#[tokio::test]
async fn streamed_transactions_yield_the_events_of_protocol_1() {
    let (server, session) = start("64kB").await;
    session.batch_execute("SELECT pg_create_logical_replication_slot('plain', 'pgoutput')").await.unwrap();
    let mut reader = StreamReader::start(&server, "walpost", true).await;
    let commits = server.session("user=super").await.unwrap();
    let aborts = server.session("user=super").await.unwrap();
    for (session, id) in [(&commits, 1), (&aborts, 2)] {
        let sql = format!("BEGIN; INSERT INTO outbox VALUES ({id}, 'first'); SAVEPOINT s; {BULK}");
        session.batch_execute(&sql).await.unwrap();
    }
    reader.catch_up(&session, 100).await.unwrap();
    assert_eq!(reader.events.len(), 3, "only the marker is committed: {:?}", reader.events);
    aborts.batch_execute("ROLLBACK").await.unwrap();
    let rest = format!(
        "ROLLBACK TO s; RELEASE s; INSERT INTO outbox VALUES (3, 'second'); {BULK};
         ALTER TABLE outbox ADD COLUMN added int DEFAULT 7; INSERT INTO outbox VALUES (4, 'third'); {BULK}; COMMIT"
    );
    commits.batch_execute(&rest).await.unwrap();
    reader.catch_up(&session, 101).await.unwrap();
    assert_eq!(reader.outcomes, [StreamedTransactionEnd::RolledBack, StreamedTransactionEnd::Committed]);

    // After this transaction, the server sends the marker without a new Relation message.
    let migrate = "ALTER TABLE outbox DROP COLUMN added";
    session.batch_execute(migrate).await.unwrap();
    session.batch_execute(&format!("INSERT INTO outbox VALUES (5, 'fourth'); {BULK}")).await.unwrap();
    reader.catch_up(&session, 102).await.unwrap();

    let mut plain = StreamReader::start(&server, "plain", false).await;
    plain.catch_up(&session, 102).await.unwrap();
    assert_eq!(reader.events, plain.events);
    assert_eq!(reader.events.iter().filter(|event| event.starts_with('[')).count(), 7);
}

/// The subtransaction is spilled to disk inside a TOAST value and then streamed. The server then sends no Stream Abort
/// for it, so a reader that relied on that message would publish the row.
#[tokio::test]
async fn savepoints_yield_the_events_of_protocol_1_even_if_they_were_spilled() {
    let (server, session) = start("1MB").await;
    session.batch_execute("SELECT pg_create_logical_replication_slot('plain', 'pgoutput')").await.unwrap();
    let mut reader = StreamReader::start(&server, "walpost", true).await;
    let writer = server.session("user=super").await.unwrap();
    let spill = format!("{BULK}; {BULK}; INSERT INTO bulk VALUES (repeat('y', 1000000))");
    // A session caches the ids of only 64 subtransactions.
    let kept: String = (10..80).map(|id| format!("SAVEPOINT k; INSERT INTO outbox VALUES ({id}, 'kept');")).collect();
    let undone = "SAVEPOINT s; SAVEPOINT nested; INSERT INTO outbox VALUES (1, 'undone'); RELEASE nested";
    writer.batch_execute(&format!("BEGIN; {kept} {undone}; {spill}")).await.unwrap();
    reader.catch_up(&session, 100).await.unwrap();
    let migrate = "ALTER TABLE outbox ADD COLUMN undone int; INSERT INTO outbox VALUES (3, 'undone')";
    let rest = format!("ROLLBACK TO s; INSERT INTO outbox VALUES (2, 'kept'); SAVEPOINT m; {migrate}; {spill}");
    writer.batch_execute(&rest).await.unwrap();
    writer.batch_execute("ROLLBACK TO m; COMMIT").await.unwrap();
    reader.catch_up(&session, 101).await.unwrap();
    assert_eq!(reader.outcomes, [StreamedTransactionEnd::Committed]);

    let mut plain = StreamReader::start(&server, "plain", false).await;
    plain.catch_up(&session, 101).await.unwrap();
    assert_eq!(reader.events, plain.events);
    assert_eq!(reader.events.iter().filter(|event| event.contains("kept")).count(), 71);
}

#[tokio::test]
async fn a_streamed_logical_message_is_refused() {
    let (server, session) = start("64kB").await;
    let mut reader = StreamReader::start(&server, "walpost", true).await;
    let writer = server.session("user=super").await.unwrap();
    let sql = format!("BEGIN; SAVEPOINT s; SELECT pg_logical_emit_message(true, 'outbox', '{{}}'); {BULK}");
    writer.batch_execute(&sql).await.unwrap();
    let error = reader.catch_up(&session, 100).await.unwrap_err();
    assert!(matches!(error, DecodeError::Hold(StreamingFallbackReason::LogicalMessage { .. })), "{error}");
}
