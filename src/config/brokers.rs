//! Parses Kafka's bootstrap brokers, with the prefixes that librdkafka and Heroku use.

/// A comma-separated list of `host:port`, and the `security.protocol` that its prefixes implied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Brokers {
    pub list: String,
    pub protocol: Option<&'static str>,
}

/// Parses `a:9092,b:9092` or `SASL_SSL://a:9092`. Errors never quote the input, which may contain a password.
pub(crate) fn brokers(text: &str) -> Result<Brokers, String> {
    if text.starts_with("Endpoint=sb:") {
        return Err(
            "is an Azure Event Hubs connection string; use its host instead, as in name.servicebus.windows.net:9093, \
             and set sasl.password to the connection string and sasl.username to $ConnectionString"
                .to_owned(),
        );
    }
    let items = Vec::from_iter(text.split(',').map(str::trim).filter(|item| !item.is_empty()));
    let mut list = Vec::new();
    let mut protocols = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let (protocol, address) = broker(item).map_err(|wrong| match items.len() {
            1 => format!("the value {wrong}"),
            count => format!("broker {} of {count} {wrong}", index + 1),
        })?;
        list.push(address);
        protocols.push(protocol);
    }
    protocols.dedup();
    match protocols.as_slice() {
        [] => Err("contains no broker; write host:port".to_owned()),
        [protocol] => Ok(Brokers { list: list.join(","), protocol: *protocol }),
        _ => {
            Err("contains brokers with different protocols; remove the prefixes, and set security.protocol".to_owned())
        }
    }
}

fn broker(text: &str) -> Result<(Option<&'static str>, &str), &'static str> {
    const FORM: &str = "is not of the form host:port; write a comma-separated list such as kafka-1:9092,kafka-2:9092";
    let (protocol, address) = match text.split_once("://") {
        None => (None, text),
        Some((protocol, address)) => (self::protocol(protocol)?, address),
    };
    if address.contains('@') {
        return Err("contains credentials; write only host:port, and set sasl.username and sasl.password");
    }
    if address.contains(|c: char| c.is_whitespace() || "/=;\"'".contains(c)) {
        return Err(FORM);
    }
    let (host, port) = match address.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((host, "")) => (host, None),
            Some((host, rest)) => (host, Some(rest.strip_prefix(':').ok_or(FORM)?)),
            None => return Err(FORM),
        },
        None => match address.split_once(':') {
            Some((_, port)) if port.contains(':') => {
                return Err("needs brackets around the IPv6 address, as in [::1]:9092");
            }
            Some((host, port)) => (host, Some(port)),
            None => (address, None),
        },
    };
    if host.is_empty() || address.starts_with('[') && host.matches(':').count() < 2 {
        return Err(FORM);
    }
    match port.map(str::parse::<u16>) {
        None | Some(Ok(1..)) => Ok((protocol, address)),
        Some(_) => Err("has a port that is not a number from 1 to 65535"),
    }
}

/// Returns the `security.protocol` for the prefix before `://`. Heroku's prefix `kafka` implies no protocol.
fn protocol(text: &str) -> Result<Option<&'static str>, &'static str> {
    match text.to_ascii_lowercase().as_str() {
        "kafka" => Ok(None),
        "plaintext" => Ok(Some("plaintext")),
        "ssl" | "kafka+ssl" => Ok(Some("ssl")),
        "sasl_plaintext" => Ok(Some("sasl_plaintext")),
        "sasl_ssl" => Ok(Some("sasl_ssl")),
        _ => Err(
            "starts with a protocol other than PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL; remove the prefix, and set \
             security.protocol",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_are_a_comma_separated_list_of_hosts_with_ports() {
        for two in ["a:1,b:1", "a:1, b:1,", "kafka://a:1,kafka://b:1"] {
            assert_eq!(brokers(two), Ok(Brokers { list: "a:1,b:1".to_owned(), protocol: None }), "{two}");
        }
        for (text, protocol) in
            [("SASL_SSL://h:1", "sasl_ssl"), ("kafka+ssl://h:1", "ssl"), ("PLAINTEXT://h:1", "plaintext")]
        {
            assert_eq!(brokers(text), Ok(Brokers { list: "h:1".to_owned(), protocol: Some(protocol) }), "{text}");
        }
        for right in ["localhost", "10.0.0.1:9092", "[::1]:9092", "[::1]", "[::1],[::2]"] {
            assert_eq!(brokers(right).unwrap().list, right);
        }
    }

    #[test]
    fn an_invalid_broker_is_reported_without_being_quoted() {
        for (wrong, cause) in [
            ("", "no broker"),
            ("a:0", "port"),
            ("a:99999", "port"),
            ("a:x", "port"),
            (":9092", "host:port"),
            ("::1:9092", "brackets"),
            ("http://h:1", "protocol"),
            ("[::1", "host:port"),
            ("h/p", "host:port"),
            ("a:1 b:1", "comma-separated"),
            ("a;b", "comma-separated"),
            ("[\"a:1\"]", "comma-separated"),
            ("[a:1]", "comma-separated"),
            ("tls://h:1", "protocol"),
            ("u:hunter2@h:9092", "sasl.password"),
            ("ssl://a:1,b:1", "different protocols"),
            ("a:1,b:hunter2", "broker 2 of 2"),
            ("Endpoint=sb://shop.example/;SharedAccessKeyName=R;SharedAccessKey=hunter2", "Event Hub"),
        ] {
            let error = brokers(wrong).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{wrong}: {error}");
        }
    }
}
