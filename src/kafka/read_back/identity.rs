//! Recognizes walpost's streamed records. They have exactly one valid token, a message id, and no origin header,
//! because republished rows are not in commit order. This module does no I/O.

use crate::config::Headers;
use crate::message::router::PositionToken;
use crate::units::Lsn;

/// The names of the headers that identify a row.
#[derive(Clone, Debug)]
pub struct IdentityHeaders {
    id: String,
    token: String,
    /// The header that marks republished rows. It is empty if that header is disabled.
    origin: String,
}

/// Identifies a streamed row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowIdentity<'a> {
    pub message_id: &'a [u8],
    pub commit_lsn: Lsn,
}

impl IdentityHeaders {
    /// The error names the header that is disabled, `id` or `token`.
    pub fn of(headers: &Headers) -> Result<IdentityHeaders, &'static str> {
        for (setting, name) in [("id", &headers.id), ("token", &headers.token)] {
            if name.is_empty() {
                return Err(setting);
            }
        }
        Ok(IdentityHeaders { id: headers.id.clone(), token: headers.token.clone(), origin: headers.origin.clone() })
    }

    /// Returns `None` for a republished row, or for another producer's record, whose header names may be any bytes.
    pub fn identify<'a>(&self, headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>) -> Option<RowIdentity<'a>> {
        let mut id = None;
        let mut token = None;
        for (name, value) in headers {
            if name == self.origin.as_bytes() && !self.origin.is_empty() {
                return None;
            }
            // walpost writes the id first, and neither of them as null. `headers.columns` may repeat the name of the
            // id.
            if name == self.id.as_bytes() && id.is_none() {
                id = Some(value?);
            } else if name == self.token.as_bytes() && token.replace(value?).is_some() {
                return None;
            }
        }
        let token: PositionToken = std::str::from_utf8(token?).ok()?.parse().ok()?;
        Some(RowIdentity { message_id: id?, commit_lsn: token.commit_lsn })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TOKEN: &str = "1750000000-00000016B374D848-000000FF";

    fn own(headers: &[(&str, Option<&str>)]) -> Option<(String, Lsn)> {
        let names = IdentityHeaders { id: "id".into(), token: "token".into(), origin: "origin".into() };
        let headers = headers.iter().map(|(name, value)| (name.as_bytes(), value.map(str::as_bytes)));
        let own = names.identify(headers)?;
        Some((String::from_utf8_lossy(own.message_id).into_owned(), own.commit_lsn))
    }

    #[test]
    fn a_walpost_record_is_identified_by_its_token_and_id_headers() {
        let ours = Some(("m1".to_owned(), Lsn(0x16_B374_D848)));
        assert_eq!(own(&[("id", Some("m1")), ("eventType", Some("x")), ("token", Some(TOKEN)), ("a", None)]), ours);
        assert_eq!(own(&[("token", Some(TOKEN)), ("id", Some("m1"))]), ours);
        assert_eq!(own(&[("id", Some("m1")), ("token", Some(TOKEN)), ("id", Some("7"))]), ours);
    }

    #[test]
    fn all_other_records_are_skipped() {
        let id = ("id", Some("m1"));
        let token = ("token", Some(TOKEN));
        let others: &[&[(&str, Option<&str>)]] = &[
            &[],
            &[id],
            &[token],
            &[id, ("token", None)],
            &[("id", None), token],
            &[id, token, ("origin", Some("recover"))],
            &[("origin", None), id, token],
            &[id, token, token],
            &[id, ("token", Some("1750000000-00000016b374d848-000000FF"))],
            &[id, ("token", Some("eyJhbGciOiJIUzI1NiJ9.e30.x"))],
            &[("ID", Some("m1")), ("Token", Some(TOKEN))],
        ];
        for headers in others {
            assert_eq!(own(headers), None, "{headers:?}");
        }
    }

    #[test]
    fn the_configured_header_names_are_used() {
        let mut headers = crate::config::Config::default().headers;
        headers.id = "message_id".into();
        headers.token = "stream-token".into();
        let names = IdentityHeaders::of(&headers).expect("both are on");
        let written: [(&[u8], Option<&[u8]>); 2] =
            [(b"message_id", Some(b"m1")), (b"stream-token", Some(TOKEN.as_bytes()))];
        assert!(names.identify(written.into_iter()).is_some());
        headers.id = String::new();
        assert_eq!(IdentityHeaders::of(&headers).err(), Some("id"));
    }

    proptest! {
        #[test]
        fn every_token_that_walpost_writes_is_read(epoch: u64, lsn: u64, ordinal: u32) {
            let token = PositionToken { epoch, commit_lsn: Lsn(lsn), ordinal }.to_bytes();
            let text = std::str::from_utf8(&token).expect("text");
            prop_assert_eq!(own(&[("id", Some("m")), ("token", Some(text))]), Some(("m".to_owned(), Lsn(lsn))));
        }

        #[test]
        fn no_bytes_make_it_panic(
            headers in proptest::collection::vec(
                (prop_oneof![Just(b"id".to_vec()), Just(b"token".to_vec()), any::<Vec<u8>>()],
                 proptest::option::of(proptest::collection::vec(any::<u8>(), 0..60))),
                0..5,
            ),
        ) {
            let names = IdentityHeaders { id: "id".into(), token: "token".into(), origin: "origin".into() };
            names.identify(headers.iter().map(|(name, value)| (name.as_slice(), value.as_deref())));
        }
    }
}
