//! What a change of the fingerprint means, in words. The fingerprint itself is made by the server
//! (`statement!(fingerprint, fingerprint)`); here two of them are compared. Pure.

use super::publication_age::Younger;

/// A part that is in the record alone.
const YOUNGER: &str = "younger";
const PUBLICATION: &str = "publication";
const TABLE: &str = "table";

/// How [`difference`] says it.
pub const REPLACED: &str = "the table was replaced by another one of its name";
/// And this: the settings name it, or it has got the other one's name.
pub const ANOTHER: &str = "the table is another one than was read, and that one is still there and published";

/// The fingerprint of a record whose slot cannot send every row that committed behind its position. It will not equal another one.
pub fn lacking(fingerprint: &str, younger: Younger) -> String {
    format!("{fingerprint}{} changed", note(younger))
}

/// What stands in it behind the fingerprint.
pub(crate) fn note(younger: Younger) -> String {
    let what = match younger {
        Younger::Publication => PUBLICATION,
        Younger::Table => TABLE,
    };
    format!(" {YOUNGER}={what}")
}

/// What the slot of a record was found to be older than.
pub fn younger(recorded: &str) -> Option<Younger> {
    match recorded.split(' ').find_map(|part| part.strip_prefix(YOUNGER)?.strip_prefix('='))? {
        PUBLICATION => Some(Younger::Publication),
        TABLE => Some(Younger::Table),
        _ => None,
    }
}

/// What was done to the publication or the table between two fingerprints, as one clause that follows a colon.
pub fn difference(recorded: &str, now: &str) -> String {
    let part = |fingerprint: &str, name: &str| -> String {
        let parts = fingerprint.split(' ').filter_map(|part| part.split_once('='));
        parts.filter(|(key, _)| *key == name).map(|(_, value)| value.to_owned()).collect()
    };
    let mut said = Vec::new();
    for name in ["publication", "tables", "names", "schemas", "table"] {
        let (before, after) = (part(recorded, name), part(now, name));
        if before == after {
            continue;
        }
        let (before, after) = (Parsed::of(&before), Parsed::of(&after));
        said.push(match name {
            "publication" if after.is_none => "the publication is gone",
            "publication" if before.oid != after.oid => "the publication was dropped and made anew",
            "publication" => "the publication was altered",
            "tables" if after.is_none => "no table is named by the publication any more",
            "tables" => "the tables of the publication were changed, or the outbox was taken out and put back",
            "names" if before.is_none || after.is_none => "the publication carries another number of tables",
            "names" => "one of the tables was renamed or replaced",
            "schemas" => "the schemas of the publication were changed",
            "table" if after.is_none => "the table is gone",
            "table" if before.oid != after.oid => REPLACED,
            _ => "the table, or a partition of it, was made logged or unlogged",
        });
    }
    // A publication that was made anew names its tables anew, too.
    let anew = said.iter().any(|clause| clause.starts_with("the publication is gone") || clause.contains("made anew"));
    said.retain(|clause| !anew || !clause.contains("of the publication") && !clause.contains("by the publication"));
    // A table that is gone is named by no publication; one of all tables names none.
    if said == [REPLACED] && !Parsed::of(&part(now, "tables")).is_none {
        return ANOTHER.to_owned();
    }
    if said.is_empty() && recorded.ends_with(" changed") {
        return "it was another for a while, and is now as it was".to_owned();
    }
    if said.is_empty() { "they were changed".to_owned() } else { said.join(", and ") }
}

/// `oid/version`, or `none`.
struct Parsed {
    oid: String,
    is_none: bool,
}

impl Parsed {
    fn of(text: &str) -> Parsed {
        let oid = text.split_once('/').map_or(text, |(oid, _)| oid);
        Parsed { oid: oid.to_owned(), is_none: text == "none" || text.is_empty() }
    }
}

/// The oid of the publication that a fingerprint speaks of; None: it had none.
pub fn publication(fingerprint: &str) -> Option<&str> {
    let rest = fingerprint.split(' ').find_map(|part| part.strip_prefix("publication="))?;
    rest.split_once('/').map(|(oid, _)| oid)
}

/// Whether a table was there when the fingerprint was taken, among several.
pub fn names(fingerprint: &str, table_oid: u32) -> bool {
    let names = fingerprint.split(' ').find_map(|part| part.strip_prefix("names="));
    let oids = names.and_then(|names| names.split_once(':')).map(|(_, oids)| oids);
    oids.is_some_and(|oids| oids.split(',').any(|oid| oid == table_oid.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_publication_is_read_out_of_a_fingerprint() {
        let whole = "publication=16400/745 tables=16401/745 schemas=none table=16385/p";
        assert_eq!(publication(whole), Some("16400"));
        assert_eq!(publication("publication=none tables=none schemas=none table=none"), None);
        assert_eq!(publication(""), None);
    }

    #[test]
    fn what_a_slot_lacks_stands_in_the_record() {
        let whole = "publication=16400/745 tables=16401/745 schemas=none table=16385/p";
        assert_eq!(younger(whole), None);
        for lacks in [Younger::Publication, Younger::Table] {
            let recorded = lacking(whole, lacks);
            assert_eq!((younger(&recorded), publication(&recorded)), (Some(lacks), Some("16400")));
            // Earlier releases read it as a change that was undone.
            assert!(difference(&recorded, whole).contains("as it was"));
        }
    }

    #[test]
    fn a_change_is_said_in_words() {
        let recorded = "publication=24800/4320 tables=24801/4320 schemas=none table=16526/p";
        for (now, words) in [
            (
                "publication=32992/4352 tables=32993/4352 schemas=none table=16526/p",
                "the publication was dropped and made anew",
            ),
            ("publication=none tables=none schemas=none table=16526/p", "the publication is gone"),
            ("publication=24800/4400 tables=24801/4320 schemas=none table=16526/p", "the publication was altered"),
            (
                "publication=24800/4320 tables=none schemas=none table=16526/p",
                "no table is named by the publication any more",
            ),
            (
                "publication=24800/4320 tables=24801/4320 schemas=none table=999/p",
                "the table is another one than was read, and that one is still there and published",
            ),
            (
                "publication=24800/4320 tables=24801/4320 schemas=none table=16526/u",
                "the table, or a partition of it, was made logged or unlogged",
            ),
        ] {
            assert_eq!(difference(recorded, now), words);
        }
        let two = difference(recorded, "publication=24800/4320 tables=1/2 schemas=none table=none");
        assert!(two.contains("taken out and put back, and the table is gone"), "{two}");
        let of_all_tables = |oid: u32| format!("publication=24800/4320 tables=none schemas=none table={oid}/p");
        assert_eq!(difference(&of_all_tables(16526), &of_all_tables(999)), REPLACED);
        assert_eq!(difference("", ""), "they were changed");
        let undone = difference("table=16526/p changed", "table=16526/p");
        assert!(undone.contains("as it was"), "{undone}");
    }
}
