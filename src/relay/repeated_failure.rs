//! Distinguishes transient from permanent errors, without I/O. If the server repeatedly ends the stream with the same
//! error before anything more is confirmed, it will always do so.

use crate::diagnosis::Diagnosis;
use crate::postgres::error::{ErrorKind, ServerError};
use crate::units::Lsn;

/// An error counts as permanent after this many consecutive occurrences.
const TIMES: u32 = 3;
/// This error has no code of its own, and is never translated. It names a "filenode" or a "filenumber".
const UNKNOWN_TABLE_FILE: &str = "could not map file";

/// Counts the consecutive sessions that the server has ended with the same error.
#[derive(Debug, Default)]
pub(crate) struct RepeatedFailure {
    sqlstate: String,
    times: u32,
}

impl RepeatedFailure {
    /// Records a session that ended with `error` at the position `confirmed`. `progressed` is whether that session
    /// confirmed anything. Returns a diagnosis if retrying will not help.
    pub(crate) fn failed(
        &mut self,
        error: &ServerError,
        progressed: bool,
        confirmed: Lsn,
        slot: &str,
        server_version: &str,
    ) -> Option<Diagnosis> {
        // The other errors are handled elsewhere, and most of them are transient.
        let passes = error.kind() != ErrorKind::Other && !error.is_unknown_publication();
        if passes || error.sqlstate == "58P01" {
            self.forget();
            return None;
        }
        if progressed || self.sqlstate != error.sqlstate {
            self.sqlstate = error.sqlstate.clone();
            self.times = 0;
        }
        self.times += 1;
        (self.times >= TIMES).then(|| unreadable(error, confirmed, slot, server_version))
    }

    /// Resets the count, because a session made progress or ended for another reason.
    pub(crate) fn forget(&mut self) {
        *self = RepeatedFailure::default();
    }
}

fn unreadable(error: &ServerError, confirmed: Lsn, slot: &str, server_version: &str) -> Diagnosis {
    if error.is_unknown_publication() {
        return Diagnosis {
            reason: format!("slot {slot} is at {confirmed}, where its publication did not exist yet ({error})"),
            remedy: "if another program still reads the slot, let it confirm a position after the creation of the \
                     publication, and then take over the slot; otherwise, `walpost setup --accept-gap` moves the slot \
                     to such a position and prints which rows may be missing"
                .to_owned(),
        };
    }
    let has_unknown_table = error.message.starts_with(UNKNOWN_TABLE_FILE);
    let why = match error.sqlstate.as_str() {
        _ if has_unknown_table => {
            "the server cannot identify one of its tables, which can happen if that table was created or truncated \
             while the slot was being created"
        }
        "22021" | "22P05" => "a string in it cannot be converted to UTF-8",
        // These codes include "invalid memory alloc request size" and "out of memory". The text form of a row must fit
        // into 1 GB.
        "XX000" | "54000" | "53200" => {
            "a row is too large for the server to convert to text, or the server is at fault"
        }
        _ => "either the server or one of the rows is at fault",
    };
    let reason = format!(
        "Postgres {server_version} repeatedly ends the stream at the same position: the first transaction after \
         {confirmed} cannot be sent, because {why} ({error})"
    );
    let replace_slot =
        format!("stop walpost, run SELECT pg_drop_replication_slot('{slot}'), and run `walpost recover`");
    let remedy = if has_unknown_table {
        format!("{replace_slot} to publish the rows from the table; events that exist only in the WAL are then lost")
    } else {
        format!(
            "restarting walpost does not help. If the server's log or the release notes of later minor versions show \
             that the server is at fault, update it. Otherwise, look among the latest rows for a payload of hundreds \
             of megabytes or a string in another encoding, and delete that row. Then {replace_slot} to publish all \
             other rows from the table"
        )
    };
    Diagnosis { reason, remedy }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(sqlstate: &str) -> ServerError {
        ServerError {
            severity: "ERROR".into(),
            sqlstate: sqlstate.into(),
            message: "invalid memory alloc request size 1200000003".into(),
            ..ServerError::default()
        }
    }

    fn fails(repeated: &mut RepeatedFailure, sqlstate: &str, progressed: bool) -> Option<Diagnosis> {
        repeated.failed(&error(sqlstate), progressed, Lsn(0x10), "walpost", "17.5")
    }

    #[test]
    fn the_same_error_three_times_at_one_position_is_reported() {
        let mut repeated = RepeatedFailure::default();
        assert_eq!(fails(&mut repeated, "XX000", true), None);
        assert_eq!(fails(&mut repeated, "XX000", false), None);
        let said = fails(&mut repeated, "XX000", false).unwrap();
        assert!(said.reason.contains("0/10") && said.reason.contains("17.5") && said.reason.contains("1200000003"));
        assert!(said.remedy.contains("pg_drop_replication_slot('walpost')") && said.remedy.contains("walpost recover"));
        assert_eq!(fails(&mut repeated, "XX000", false), Some(said), "it stays so, in the same words");
    }

    #[test]
    fn a_slot_that_is_older_than_its_publication_is_reported() {
        let mut repeated = RepeatedFailure::default();
        let said = [(); 3].map(|()| fails(&mut repeated, "42704", false));
        let [None, None, Some(said)] = said else { panic!("{said:?}") };
        assert!(said.reason.contains("did not exist yet") && said.remedy.contains("--accept-gap"), "{said:?}");
    }

    #[test]
    fn another_error_or_progress_restarts_the_count() {
        let mut repeated = RepeatedFailure::default();
        for (sqlstate, progressed) in [("XX000", false), ("XX000", false), ("22021", false), ("22021", false)] {
            assert_eq!(fails(&mut repeated, sqlstate, progressed), None);
        }
        assert_eq!(fails(&mut repeated, "22021", true), None, "it got further");
        assert_eq!(fails(&mut repeated, "57P01", false), None);
        for _ in 0..2 {
            assert_eq!(fails(&mut repeated, "22021", false), None);
        }
        repeated.forget();
        assert_eq!(fails(&mut repeated, "22021", false), None);
    }
}
