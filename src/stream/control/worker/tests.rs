//! Each test asserts the order of the worker's operations, which are in lowercase, and of its events.

use super::*;
use crate::parking::queues::ParkingCause;
use crate::units::StreamPosition;

mod scripted;

use scripted::{Script, ScriptedDatabase, streamed_server};

/// The steps with which the worker begins to use a connection. The tests call them `begin`.
const BEGIN: &str = "make_durable identity position standbys Synchronous";
const CHECKPOINT: Request = Request::Checkpoint(Lsn(20));

/// Runs a worker until it has executed the requests or has given up, and returns its steps.
async fn steps(script: Script, requests: impl IntoIterator<Item = Request>) -> String {
    let (sender, receiver) = mpsc::unbounded_channel();
    for request in requests {
        sender.send(request).unwrap();
    }
    drop(sender);
    let (events, emitted) = mpsc::unbounded_channel();
    let database = ScriptedDatabase::new(script, emitted);
    let worker = ControlWorker::new(&database, streamed_server(), receiver, events);
    timeout(Duration::from_secs(60), worker.run(streamed_server())).await.expect("the worker ends");
    database.into_steps().join(" ").replace(BEGIN, "begin").replace("Disconnected connect", "reconnect")
}

fn failing(failures: &'static [&'static str]) -> Script {
    Script { failures, ..Script::default() }
}

fn park() -> Request {
    Request::Parking(ParkingRequest::Park(vec![ParkedMessage {
        position: StreamPosition::default(),
        message_id: None,
        identity: None,
        topic: None,
        key: None,
        value: None,
        headers: Vec::new(),
        row: None,
        state: ParkingCause::because("null_key", "the key is NULL"),
    }]))
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_follows_its_receipts_and_precedes_its_event_and_the_sign_off() {
    assert_eq!(
        steps(Script::default(), [Request::Checkpoint(Lsn(10)), CHECKPOINT, Request::SignOff]).await,
        "begin write_settled write_checkpoint Checkpointed(20) sign_off"
    );
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_is_repeated_with_its_receipts_after_a_lost_connection() {
    assert_eq!(
        steps(failing(&["write_settled", "connect"]), [CHECKPOINT]).await,
        "begin write_settled reconnect reconnect begin write_settled write_checkpoint Checkpointed(20)"
    );
    assert_eq!(
        steps(failing(&["write_checkpoint"]), [CHECKPOINT]).await,
        "begin write_settled write_checkpoint reconnect begin write_settled write_checkpoint Checkpointed(20)"
    );
}

#[tokio::test(start_paused = true)]
async fn a_refused_checkpoint_is_not_reported_as_written() {
    for (objection, end) in [
        (CheckpointOutcome::Gone, "CheckpointLost"),
        (CheckpointOutcome::Behind { recorded: Lsn(30) }, "CheckpointLost"),
        (CheckpointOutcome::Superseded { epoch: 2, state: String::new() }, "CheckpointLost"),
        (
            CheckpointOutcome::FingerprintChanged { recorded: "a".into(), now: "b".into() },
            "mark_changed PublicationChanged",
        ),
    ] {
        let script = Script { objection: Some(objection), ..Script::default() };
        assert_eq!(steps(script, [CHECKPOINT]).await, format!("begin write_settled write_checkpoint {end}"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_request_keeps_its_place_in_the_queue() {
    let requests = [Request::Parking(ParkingRequest::Find { skipped_topics: Vec::new() }), park()];
    assert_eq!(
        steps(failing(&["resolved"]), requests).await,
        "begin resolved reconnect begin resolved Found park Parked(1)"
    );
}

#[tokio::test(start_paused = true)]
async fn nothing_is_written_to_another_server() {
    for other in [
        DatabaseIdentity { system_identifier: "2".to_owned(), ..streamed_server() },
        DatabaseIdentity { timeline: Some(2), ..streamed_server() },
        DatabaseIdentity { flush_lsn: Lsn(49), ..streamed_server() },
    ] {
        let script = Script { next_server: Some(other), ..failing(&["write_settled"]) };
        assert_eq!(
            steps(script, [Request::Received(Lsn(50)), CHECKPOINT, park()]).await,
            "begin write_settled reconnect make_durable identity position CheckpointLost"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_written_to_a_server_that_has_lost_a_recorded_position() {
    let script = Script { position: Some(Lsn(19)), ..failing(&["park"]) };
    let steps = steps(script, [CHECKPOINT, park()]).await;
    assert!(
        steps.ends_with("Checkpointed(20) park reconnect make_durable identity position CheckpointLost"),
        "{steps}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_parked_messages_are_recounted_after_a_lost_response() {
    assert_eq!(
        steps(failing(&["park", "parked_size"]), [park()]).await,
        "begin park reconnect begin park Parked(0) parked_size reconnect begin parked_size Counted(1)"
    );
    assert_eq!(
        steps(failing(&["settle"]), [Request::Parking(ParkingRequest::Settle(RetryBatchResults::default()))]).await,
        "begin write_settled settle reconnect begin write_settled settle Settled parked_size Counted(0)"
    );
}

#[tokio::test(start_paused = true)]
async fn a_failed_check_is_answered_only_when_another_has_passed() {
    let failed = "begin identity compare Disconnected check_without_connection";
    assert_eq!(
        steps(failing(&["compare"]), [Request::CheckPublication]).await,
        format!("{failed} connect begin identity compare check_tables Tables PublicationUnchanged")
    );
    let script = Script { passes_without_connection: true, ..failing(&["compare"]) };
    assert_eq!(
        steps(script, [Request::CheckPublication]).await,
        format!("{failed} PublicationUnchanged connect begin")
    );
}
