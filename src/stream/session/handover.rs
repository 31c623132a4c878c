//! Decides what the next session inherits, for each way in which a session can end.

use super::{SessionEnd, SessionError};

/// The consequences of a session's end.
pub(super) struct Handover {
    pub slot: SlotHandover,
    pub doubt: DeliveryDoubt,
    /// Whether the next session must begin a new epoch.
    pub history_changed: bool,
    /// Whether the next session retries parked messages before it reads.
    pub parked_first: bool,
}

/// How the slot is released.
pub(super) enum SlotHandover {
    /// The stream is ended properly, and the relay signs off if nothing is in flight.
    Close,
    /// The relay reconnects at once, and keeps standbys from taking the slot until then.
    Reserve,
    /// The connections are dropped, and any relay may take the slot.
    Drop,
}

/// The settled rows that the next session must handle again instead of skipping them.
pub(super) enum DeliveryDoubt {
    None,
    /// The server went away, and may return from a snapshot that lacks the messages that were parked since the last
    /// checkpoint.
    UnrecordedParked,
    /// The sink cannot tell which records Kafka has stored.
    All,
}

impl SessionEnd {
    pub(super) fn handover(&self) -> Handover {
        let usual = Handover {
            slot: SlotHandover::Drop,
            doubt: DeliveryDoubt::None,
            history_changed: false,
            parked_first: false,
        };
        match self {
            SessionEnd::Drained(_) | SessionEnd::Stopped(_) | SessionEnd::Closed => {
                Handover { slot: SlotHandover::Close, ..usual }
            }
            SessionEnd::SwitchesProtocol(_) | SessionEnd::Failed(SessionError::Outdated(_)) => {
                Handover { slot: SlotHandover::Reserve, ..usual }
            }
            SessionEnd::ServerStopping(_)
            | SessionEnd::Failed(SessionError::Stream(_) | SessionError::WalsenderGone) => {
                Handover { doubt: DeliveryDoubt::UnrecordedParked, ..usual }
            }
            SessionEnd::Failed(SessionError::Sink(_)) => Handover { doubt: DeliveryDoubt::All, ..usual },
            SessionEnd::Failed(SessionError::OtherHistory(_)) => Handover { history_changed: true, ..usual },
            SessionEnd::ParkedFirst => Handover { parked_first: true, ..usual },
            SessionEnd::PublicationChanged(_)
            | SessionEnd::KafkaUnreachable
            | SessionEnd::Failed(SessionError::Decode(_) | SessionError::CheckpointLost(_)) => usual,
        }
    }
}
