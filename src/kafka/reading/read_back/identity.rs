//! Identifies walpost's streamed records by their content. They have exactly one valid token and no origin header,
//! because republished rows are not in commit order. A message id identifies nothing, because users may repeat it. This
//! module does no I/O.

use openssl::sha::Sha256;

use crate::config::Headers;
use crate::kafka::ffi::RawHeader;
use crate::message::router::{PositionToken, Record};
use crate::units::Lsn;

/// The first 120 bits of a SHA-256.
pub(super) type Digest = [u8; 15];

/// The names of the headers that mark a streamed record.
#[derive(Clone, Debug)]
pub struct IdentityHeaders {
    token: String,
    /// The header that marks republished rows. It is empty if that header is disabled.
    origin: String,
}

/// Identifies a streamed record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordIdentity {
    pub commit_lsn: Lsn,
    /// This covers the ordinal, the key, the value and all headers except the token.
    pub(super) digest: Digest,
    pub(super) epoch: u64,
}

impl IdentityHeaders {
    /// Returns `None` if the token is disabled. Two rows may then have equal records.
    pub fn of(headers: &Headers) -> Option<IdentityHeaders> {
        let names = IdentityHeaders { token: headers.token.clone(), origin: headers.origin.clone() };
        (!names.token.is_empty()).then_some(names)
    }

    /// Identifies a record that is about to be produced.
    pub fn identify_record(&self, record: &Record) -> Option<RecordIdentity> {
        let headers = record.headers.iter().map(|header| (header.name.as_bytes(), header.value.as_deref()));
        self.identify(record.key.as_deref(), record.value.as_deref(), headers)
    }

    /// Returns `None` for a republished row, or for another producer's record, whose header names may be any bytes.
    pub(super) fn identify<'a>(
        &self,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: impl Iterator<Item = RawHeader<'a>> + Clone,
    ) -> Option<RecordIdentity> {
        let PositionToken { epoch, commit_lsn, ordinal } = self.token(headers.clone())?;
        let mut sha = Sha256::new();
        sha.update(&ordinal.to_be_bytes());
        // Each part is preceded by its length, so that different records hash different bytes.
        let mut add = |part: Option<&[u8]>| {
            sha.update(&part.map_or(u64::MAX, |bytes| bytes.len() as u64).to_be_bytes());
            sha.update(part.unwrap_or_default());
        };
        add(key);
        add(value);
        for (name, value) in headers.filter(|(name, _)| *name != self.token.as_bytes()) {
            add(Some(name));
            add(value);
        }
        Some(RecordIdentity { commit_lsn, digest: *sha.finish().first_chunk()?, epoch })
    }

    fn token<'a>(&self, headers: impl Iterator<Item = RawHeader<'a>>) -> Option<PositionToken> {
        let mut token = None;
        for (name, value) in headers {
            let is_republished = name == self.origin.as_bytes() && !self.origin.is_empty();
            if is_republished || name == self.token.as_bytes() && token.replace(value?).is_some() {
                return None;
            }
        }
        std::str::from_utf8(token?).ok()?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TOKEN: &str = "1750000000-00000016B374D848-000000FF";

    fn names() -> IdentityHeaders {
        IdentityHeaders { token: "token".into(), origin: "origin".into() }
    }

    fn identity(key: Option<&str>, value: Option<&str>, headers: &[(&str, Option<&str>)]) -> Option<RecordIdentity> {
        let headers = headers.iter().map(|(name, value)| (name.as_bytes(), value.map(str::as_bytes)));
        names().identify(key.map(str::as_bytes), value.map(str::as_bytes), headers)
    }

    #[test]
    fn records_that_differ_in_any_part_have_different_identities() {
        let (id, token) = (("id", Some("m")), ("token", Some(TOKEN)));
        let records = [
            identity(Some("k"), Some("v"), &[id, token]),
            identity(Some("l"), Some("v"), &[id, token]),
            identity(Some("k"), Some("w"), &[id, token]),
            identity(Some("kv"), Some(""), &[id, token]),
            identity(Some("kv"), None, &[id, token]),
            identity(Some("k"), Some("v"), &[token]),
            identity(Some("k"), Some("v"), &[("id", Some("n")), token]),
            identity(Some("k"), Some("v"), &[id, token, ("eventType", Some("Placed"))]),
            identity(Some("k"), Some("v"), &[id, ("token", Some("1750000000-00000016B374D848-000000FE"))]),
            identity(Some("k"), Some("v"), &[id, ("token", Some("1750000000-00000016B374D849-000000FF"))]),
        ];
        let distinct =
            std::collections::BTreeSet::from_iter(records.iter().flatten().map(|it| (it.commit_lsn, it.digest)));
        assert_eq!(distinct.len(), records.len());
        let later = identity(Some("k"), Some("v"), &[id, ("token", Some("1750000001-00000016B374D848-000000FF"))]);
        assert_eq!(later, records[0].map(|first| RecordIdentity { epoch: 1_750_000_001, ..first }));
    }

    #[test]
    fn republished_and_foreign_records_have_no_identity() {
        let id = ("id", Some("m1"));
        let token = ("token", Some(TOKEN));
        let others: &[&[(&str, Option<&str>)]] = &[
            &[],
            &[id],
            &[id, ("token", None)],
            &[id, token, ("origin", Some("recover"))],
            &[("origin", None), id, token],
            &[id, token, token],
            &[id, ("token", Some("1750000000-00000016b374d848-000000FF"))],
            &[id, ("token", Some("eyJhbGciOiJIUzI1NiJ9.e30.x"))],
            &[("ID", Some("m1")), ("Token", Some(TOKEN))],
        ];
        for headers in others {
            assert_eq!(identity(None, None, headers), None, "{headers:?}");
        }
    }

    #[test]
    fn the_configured_header_name_is_used() {
        let mut headers = crate::config::Settings::default().headers;
        headers.token = "stream-token".into();
        let names = IdentityHeaders::of(&headers).expect("the token is on");
        let written: [RawHeader; 1] = [(b"stream-token", Some(TOKEN.as_bytes()))];
        assert!(names.identify(None, None, written.into_iter()).is_some());
        headers.token = String::new();
        assert!(IdentityHeaders::of(&headers).is_none());
    }

    proptest! {
        #[test]
        fn every_token_that_walpost_writes_is_read(epoch: u64, lsn: u64, ordinal: u32) {
            let token = PositionToken { epoch, commit_lsn: Lsn(lsn), ordinal }.to_string();
            let found = identity(None, None, &[("token", Some(&token))]);
            prop_assert_eq!(found.map(|it| (it.epoch, it.commit_lsn)), Some((epoch, Lsn(lsn))));
        }

        #[test]
        fn no_bytes_make_it_panic(
            headers in proptest::collection::vec(
                (prop_oneof![Just(b"id".to_vec()), Just(b"token".to_vec()), any::<Vec<u8>>()],
                 proptest::option::of(proptest::collection::vec(any::<u8>(), 0..60))),
                0..5,
            ),
        ) {
            names().identify(None, None, headers.iter().map(|(name, value)| (name.as_slice(), value.as_deref())));
        }
    }
}
