//! When the producer waits longer to fill its batches. librdkafka sends one request for each partition, so a backlog over many
//! topics makes many small requests. A change restarts the producer, so it is rare. Pure.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::Config;

const TOPICS_MIN: usize = 250;
/// The lag at which a backlog begins, and at which it ends.
const BEHIND: Duration = Duration::from_secs(5);
const CAUGHT_UP: Duration = Duration::from_secs(1);
/// The restart at the end of a backlog causes lag itself, which must not begin the next one.
const AGAIN_AFTER: Duration = Duration::from_secs(600);

pub struct BacklogLinger {
    enabled: bool,
    /// When the last row was read, and its lag.
    last_row: Option<(Instant, Duration)>,
    ended_at: Option<Instant>,
}

impl BacklogLinger {
    pub fn new(config: &Config) -> BacklogLinger {
        // A smaller window would fill up while the producer waits.
        let (window, default) = (&config.window, Config::default().window);
        let enabled = window.bytes >= default.bytes
            && window.messages >= default.messages
            && !config.kafka.properties.contains_key("linger.ms");
        BacklogLinger { enabled, last_row: None, ended_at: None }
    }

    pub fn on_row(&mut self, lag: Duration, now: Instant) {
        self.last_row = Some((now, lag));
    }

    /// Whether the producer should linger from now on. `empty`: the sink has no records.
    pub fn decide(&mut self, lingers: bool, topics: usize, empty: bool, now: Instant) -> bool {
        self.last_row.take_if(|(read_at, _)| empty && now - *read_at > CAUGHT_UP);
        let lag = self.last_row.map_or(Duration::ZERO, |(_, lag)| lag);
        if lingers {
            self.ended_at = (lag < CAUGHT_UP).then_some(now);
            return self.ended_at.is_none();
        }
        self.enabled && topics >= TOPICS_MIN && lag >= BEHIND && self.ended_at.is_none_or(|at| now - at >= AGAIN_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Secret;

    fn behind(configure: fn(&mut Config), now: Instant) -> BacklogLinger {
        let mut config = Config::default();
        configure(&mut config);
        let mut linger = BacklogLinger::new(&config);
        linger.on_row(BEHIND, now);
        linger
    }

    #[test]
    fn it_takes_many_topics_a_whole_window_and_no_setting_of_the_user() {
        let now = Instant::now();
        let begins = |configure: fn(&mut Config), topics| behind(configure, now).decide(false, topics, false, now);
        assert!(begins(|_| {}, 250) && !begins(|_| {}, 249));
        assert!(!begins(|config| config.window.messages = 1_000, 250));
        assert!(!begins(|config| _ = config.kafka.properties.insert("linger.ms".into(), Secret::new("1")), 250));
    }

    #[test]
    fn it_ends_with_a_recent_row_and_does_not_begin_again_soon() {
        let now = Instant::now();
        let mut linger = behind(|_| {}, now);
        linger.on_row(CAUGHT_UP, now);
        assert!(linger.decide(true, 250, false, now));
        linger.on_row(Duration::ZERO, now);
        assert!(!linger.decide(true, 250, false, now));
        linger.on_row(BEHIND, now);
        assert!(!linger.decide(false, 250, false, now + BEHIND));
        assert!(linger.decide(false, 250, false, now + AGAIN_AFTER));
    }

    #[test]
    fn without_new_rows_it_ends_once_all_are_delivered() {
        let now = Instant::now();
        let mut linger = behind(|_| {}, now);
        assert!(linger.decide(true, 250, false, now + BEHIND));
        assert!(!linger.decide(true, 250, true, now + BEHIND));
    }
}
