//! Decides which broker is asked for metadata or for the producer's id, and when. The brokers take turns, so that
//! neither a silent nor an outdated one blocks the producer. The seeds join in when no advertised broker has responded.

use std::time::Duration;

use tokio::time::Instant;

use super::Action;
use super::brokers::{BrokerId, Brokers, Link};
use crate::kafka::backoff;

/// The next broker is asked after this time. A later response is still used.
const TURN: Duration = Duration::from_secs(1);

/// The schedule of the lookups.
pub(super) struct Lookups {
    backoff: (Duration, Duration),
    turn: Option<Turn>,
    previous: Option<BrokerId>,
    /// The number of turns since the latest response.
    failed_turns: usize,
    /// The number of responses since the producer last needed no lookup.
    responses: u32,
    not_before: Option<Instant>,
    /// Whether there is a question that no broker has been asked yet.
    is_urgent: bool,
}

struct Turn {
    broker: BrokerId,
    ends_at: Instant,
    has_asked: bool,
}

impl Lookups {
    pub(super) fn new(backoff: (Duration, Duration)) -> Lookups {
        Lookups {
            backoff,
            turn: None,
            previous: None,
            failed_turns: 0,
            responses: 0,
            not_before: None,
            is_urgent: true,
        }
    }

    /// Lets the next lookup skip its back-off.
    pub(super) fn hurry(&mut self) {
        self.is_urgent = true;
    }

    /// Notes that no lookup is needed.
    pub(super) fn reset(&mut self) {
        self.turn = None;
        self.responses = 0;
    }

    pub(super) fn on_response(&mut self, now: Instant) {
        self.turn = None;
        self.failed_turns = 0;
        self.not_before = Some(now + backoff(self.backoff, self.responses));
        self.responses = self.responses.saturating_add(1);
    }

    /// Returns an idle connection on which a lookup must be sent now. Otherwise, this may open one.
    pub(super) fn next_link(&mut self, brokers: &mut Brokers, now: Instant, actions: &mut Vec<Action>) -> Option<Link> {
        if self.turn.take_if(|turn| now >= turn.ends_at || brokers.has_failed(turn.broker)).is_some() {
            self.failed_turns += 1;
        }
        let turn = match &mut self.turn {
            Some(turn) if turn.has_asked => return None,
            Some(turn) => turn,
            None if !self.is_urgent && self.not_before.is_some_and(|at| now < at) => return None,
            None => {
                // A seed that has just provided the id is also asked for the brokers.
                let prefers_connected_seed = self.is_urgent && !brokers.are_known();
                let broker = if prefers_connected_seed && let Some(link) = brokers.any_idle_link() {
                    link.broker
                } else {
                    let with_seeds = self.failed_turns >= brokers.advertised_count();
                    brokers.next_available(self.previous, with_seeds, now)?
                };
                self.previous = Some(broker);
                self.turn.insert(Turn { broker, ends_at: now + TURN, has_asked: false })
            }
        };
        // If connecting takes longer than a turn, the connection of an earlier turn is ready first.
        let mut link = brokers.idle_link(turn.broker);
        if link.is_none() && self.failed_turns > 0 {
            link = brokers.any_idle_link();
        }
        if link.is_some() {
            turn.has_asked = true;
            self.is_urgent = false;
        } else {
            brokers.connect(turn.broker, now, actions);
        }
        link
    }
}
