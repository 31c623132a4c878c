//! At a low rate, the relay flushes its producer after a transaction, unless the user has set `linger.ms`.

use std::fs;

use kit::*;

const COMMITS: u64 = 30;

/// Counts how often the threads that flush the relay's producers have gone to sleep.
fn sleeps_of_flush_threads(relay: &Walpost) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", relay.pid())).expect("a running relay").flatten();
    threads
        .filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
        .filter(|status| status.starts_with("Name:\tkafka-flush\n"))
        .map(|status| {
            let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:\t"));
            count.expect("a counter").parse::<u64>().expect("a number")
        })
        .sum()
}

#[test]
fn single_commits_are_flushed_unless_a_linger_time_is_set() {
    let postgres = Postgres::start_major(MAJOR);
    for (command, is_flushed) in [("run", true), ("run -X linger.ms=1", false)] {
        let outbox = NumberedOutbox::new(&postgres, Kafka::shared());
        let relay = outbox.fixture.walpost(command).spawn();
        relay.wait_streaming();
        for number in 1..=COMMITS {
            outbox.insert([number]);
            relay.wait_published(number, seconds(40));
        }
        let sleeps = sleeps_of_flush_threads(&relay);
        assert_eq!(sleeps > COMMITS / 2, is_flushed, "`{command}`: the threads slept {sleeps} times");
        relay.stop();
    }
}
