//! Property tests that any user-supplied text is either accepted or rejected with a message, and never causes a panic.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;
use serde::de::IgnoredAny;

use super::intern::InternedNames;
use super::template::Template;
use super::{Header, headers, topic};
use crate::message::outbox::PoisonError;
use crate::parking::queues;
use crate::pgoutput::Row;

/// Generates valid JSON, nearly valid JSON and arbitrary text.
fn nearly_json() -> impl Strategy<Value = String> {
    let scalar = prop_oneof![
        Just("null".to_owned()),
        Just("true".to_owned()),
        "-?[0-9]{1,25}(\\.[0-9]{1,10})?([eE][+-]?[0-9]{1,3})?",
        "\"([a-zA-Zäß \\\\/\"u0-9dD{}\\[\\]:,]|\\\\u[0-9a-fA-F]{4}|\\\\[nrtbf\"\\\\/]){0,20}\"",
    ];
    let value = scalar.prop_recursive(4, 24, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(|items| format!("[{}]", items.join(", "))),
            prop::collection::vec(("[a-zA-Z._ -]{0,12}", inner), 0..4).prop_map(|members| {
                let members = members.into_iter().map(|(name, value)| format!("\"{name}\":{value}"));
                format!("{{{}}}", members.collect::<Vec<_>>().join(","))
            }),
        ]
    });
    prop_oneof![
        4 => prop::collection::vec(("[a-zA-Z._ -]{0,12}", value.clone()), 0..5).prop_map(|members| {
            let members = members.into_iter().map(|(name, value)| format!("\"{name}\": {value}"));
            format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
        }),
        1 => value,
        1 => ".{0,60}",
    ]
}

fn append(json: &str) -> Result<Vec<Header>, PoisonError> {
    let mut names = InternedNames::default();
    let mut written = Vec::new();
    let reserved: [Arc<str>; 2] = ["id".into(), "token".into()];
    let column = headers::HeadersColumn { name: "headers", is_base64: false, is_guessed: false };
    headers::append(&json.to_owned().into(), column, &reserved, &mut names, &mut written).map(|()| written)
}

proptest! {
    /// Accepted headers are also a JSON object for another parser, with no more fields than there are headers.
    #[test]
    fn any_text_is_parsed_as_headers_or_refused(json in nearly_json(), cut in 0usize..80) {
        let whole = append(&json);
        // Huge numbers and unpaired surrogates pass through unchanged inside a value.
        match (serde_json::from_str::<BTreeMap<String, IgnoredAny>>(&json), &whole) {
            (Ok(members), Ok(written)) => prop_assert!(written.len() >= members.len()),
            (Ok(_), Err(refused)) => prop_assert!(!refused.sentence.is_empty()),
            (Err(_), outcome) if json.trim_ascii() == "null" => prop_assert!(outcome.as_ref().is_ok_and(Vec::is_empty)),
            // An array may also contain headers.
            (Err(_), outcome) => {
                let may_be = json.contains("\\u") || json.trim_start().starts_with('[');
                prop_assert!(outcome.is_err() || may_be, "{outcome:?}");
            }
        }
        if let Some(beginning) = json.get(..cut) {
            let _ = append(beginning);
        }
        if let Ok(written) = whole {
            prop_assert_eq!(queues::headers_from_json(&queues::headers_to_json(&written)), Some(written));
        }
    }

    #[test]
    fn any_text_is_parsed_as_a_template_or_refused(text in "[a-zA-Z0-9._{}\\- é]{0,40}", other in ".{0,40}") {
        for text in [text, other] {
            let _ = topic::check(text.as_bytes());
            if let Ok(template) = Template::parse(&text) {
                prop_assert_eq!(template.to_string(), text);
            }
        }
    }

    #[test]
    fn any_text_is_parsed_as_a_stored_row_or_refused(json in nearly_json(), text in ".{0,80}") {
        for text in [json, text] {
            if let Some(row) = Row::from_json(&text) {
                prop_assert_eq!(Row::from_json(&row.to_json()).map(|again| again.to_json()), Some(row.to_json()));
            }
            let _ = queues::headers_from_json(&text);
        }
    }
}
