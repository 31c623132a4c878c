//! The filters `last` and `base64` of column expressions.

use bytes::Bytes;

/// Returns the last part of a qualified type name in any common programming language.
pub(crate) fn last_part(text: &str) -> &str {
    // Assembly names, type parameters and query strings follow the name, as in `Shop.Placed, Shop.Contracts`,
    // `Event<Placed>` and `rabbitmq://host/placed?durable=true`.
    let end = text.find([',', '`', '<', '[', '?']).unwrap_or(text.len());
    let name = text.get(..end).unwrap_or_default().trim();
    name.rsplit(['.', ':', '\\', '/', '+', '$']).find(|part| !part.is_empty()).unwrap_or_default()
}

/// Decodes standard or URL-safe base64, with or without padding and line breaks.
pub(crate) fn base64(text: &[u8]) -> Option<Bytes> {
    let letters = text.iter().filter(|byte| !byte.is_ascii_whitespace() && **byte != b'=');
    let mut plain: String = letters
        .map(|byte| match byte {
            b'-' => '+',
            b'_' => '/',
            other => char::from(*other),
        })
        .collect();
    if plain.len() % 4 == 1 {
        return None;
    }
    plain.extend(std::iter::repeat_n('=', (4 - plain.len() % 4) % 4));
    openssl::base64::decode_block(&plain).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_part_of_a_types_name_is_found_in_every_language() {
        for (text, last) in [
            ("Order", "Order"),
            ("App\\Models\\Order", "Order"),
            ("Billing::Invoice", "Invoice"),
            ("urn:message:Shop.Contracts:OrderPlaced", "OrderPlaced"),
            ("shop.api.OrderPlacedEvent", "OrderPlacedEvent"),
            ("shop.api.Order$Placed", "Placed"),
            ("Acme.Orders.OrderPlaced, Acme.Orders", "OrderPlaced"),
            ("Acme.Envelope`1[[Acme.OrderPlaced, Acme]], Acme", "Envelope"),
            ("rabbitmq://localhost/shop/order-placed?durable=true", "order-placed"),
            ("orders/", "orders"),
            ("", ""),
            ("::", ""),
        ] {
            assert_eq!(last_part(text), last, "{text}");
        }
    }

    #[test]
    fn base64_is_read_in_every_form() {
        for text in ["+/8=", "-_8", "-_8=", "+/\n8=\n"] {
            assert_eq!(base64(text.as_bytes()).as_deref(), Some(&[0xfb, 0xff][..]), "{text}");
        }
        assert_eq!(base64(b"").as_deref(), Some(&[][..]));
        for text in ["{}", "a", "ä", "abc!"] {
            assert_eq!(base64(text.as_bytes()), None, "{text}");
        }
    }
}
