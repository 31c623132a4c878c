//! Deletes the topics that finished tests have left on the shared brokers.
//!
//! A test's topics are those whose names contain a number that its thread got from [`crate::unique`]. The thread
//! releases its numbers when it ends, which is after the audit of each of its Postgres servers. A later test deletes the
//! topics, unless some test is running a command that also reads the topics of others.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;

use super::{Kafka, SHARED_BROKERS, options};
use crate::{block_on, seconds, shared, wait_for};

/// The file that lists the released numbers.
const RELEASED: &str = "released-numbers";
/// The file that is locked exclusively during a deletion.
const DELETION: &str = "topic-deletion";

thread_local! {
    static CLAIMS: RefCell<Claims> = RefCell::default();
}

/// What one thread holds until it ends.
#[derive(Default)]
struct Claims {
    numbers: Vec<u32>,
    all_topics: Option<File>,
}

impl Drop for Claims {
    fn drop(&mut self) {
        if !self.numbers.is_empty() {
            let lines: String = self.numbers.iter().map(|number| format!("{number}\n")).collect();
            let mut file = open(RELEASED);
            assert!(lock(&file, libc::LOCK_EX));
            file.write_all(lines.as_bytes()).expect("a writable list");
        }
    }
}

fn open(name: &str) -> File {
    File::options().create(true).append(true).open(shared::path(name)).expect("a file in the run's folder")
}

/// Returns whether the file was locked. The lock is held until the file is dropped.
fn lock(file: &File, operation: i32) -> bool {
    // SAFETY: a system call on a descriptor that is open.
    unsafe { libc::flock(file.as_raw_fd(), operation) == 0 }
}

/// Makes the topics with this number the current test's. A thread without a name was started by a test, which may still
/// need its topics when the thread has ended.
pub(crate) fn claim(number: u32) {
    if std::thread::current().name().is_some() {
        CLAIMS.with_borrow_mut(|claims| claims.numbers.push(number));
    }
}

/// Prevents every deletion until the current thread ends.
pub(crate) fn keep_all_topics() {
    CLAIMS.with_borrow_mut(|claims| {
        assert!(lock(claims.all_topics.get_or_insert_with(|| open(DELETION)), libc::LOCK_SH));
    });
}

/// Deletes the topics of the tests that have ended, if no test prevents that.
pub(crate) fn delete_released() {
    let deletion = open(DELETION);
    if !lock(&deletion, libc::LOCK_EX | libc::LOCK_NB) {
        return;
    }
    let released = take_released();
    if released.is_empty() {
        return;
    }
    let is_released = |topic: &String| topic.split(|c: char| !c.is_ascii_digit()).any(|part| released.contains(part));
    for (_, kafka) in SHARED_BROKERS.iter().filter(|(name, _)| shared::has_run(name)) {
        let kafka: &Kafka = kafka();
        delete(kafka, &Vec::from_iter(kafka.topics().into_iter().filter(is_released)));
    }
}

/// Deletes topics, and waits until the broker no longer lists them.
pub(super) fn delete(kafka: &Kafka, topics: &[String]) {
    if !topics.is_empty() {
        let names = Vec::from_iter(topics.iter().map(String::as_str));
        block_on(kafka.admin().delete_topics(&names, &options())).expect("an answer from Kafka");
        wait_for(seconds(30), "the topics to be gone", || !kafka.topics().iter().any(|it| topics.contains(it)));
    }
}

fn take_released() -> HashSet<String> {
    let file = open(RELEASED);
    assert!(lock(&file, libc::LOCK_EX));
    let lines = fs::read_to_string(shared::path(RELEASED)).expect("a readable list");
    file.set_len(0).expect("a writable list");
    lines.lines().map(str::to_owned).collect()
}
