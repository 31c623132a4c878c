use bytes::BufMut as _;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn put_string(bytes: &mut Vec<u8>, text: &str) {
    bytes.put_u16(text.len() as u16);
    bytes.put_slice(text.as_bytes());
}

fn put_numbers(bytes: &mut Vec<u8>, numbers: &[i32]) {
    numbers.iter().for_each(|number| bytes.put_i32(*number));
}

/// A response in which partition 3 of the topic `t` has rejected the second record of its batch.
fn produce_response(version: i16) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_numbers(&mut bytes, &[1]);
    put_string(&mut bytes, "t");
    put_numbers(&mut bytes, &[1, 3]);
    bytes.put_i16(87);
    bytes.put_bytes(0xff, if version >= 5 { 24 } else { 16 });
    if version >= 8 {
        put_numbers(&mut bytes, &[1, 1]);
        put_string(&mut bytes, "no\x1bkey");
        bytes.put_i16(-1);
    }
    bytes.put_i32(250);
    bytes
}

/// A response in which broker 7 leads the only partition of the topic `t`.
fn metadata_response(version: i16) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_numbers(&mut bytes, &[0, 1, 7]);
    put_string(&mut bytes, "::1");
    bytes.put_i32(9092);
    bytes.put_i16(-1);
    put_string(&mut bytes, "cluster");
    put_numbers(&mut bytes, &[7, 1]);
    bytes.put_i16(0);
    put_string(&mut bytes, "t");
    bytes.put_u8(0);
    bytes.put_i32(1);
    bytes.put_i16(9);
    put_numbers(&mut bytes, &[0, 7]);
    put_numbers(&mut bytes, if version >= 7 { &[12] } else { &[] });
    put_numbers(&mut bytes, &[2, 7, 8, 1, 7]);
    put_numbers(&mut bytes, if version >= 5 { &[1, 8] } else { &[] });
    put_numbers(&mut bytes, if version >= 8 { &[0] } else { &[] });
    bytes
}

/// Runs every parser, and returns the most memory that one of the results holds.
fn largest_result(rest: &[u8], version: i16) -> usize {
    fn held<T>(list: &Vec<T>, inner: impl Fn(&T) -> usize) -> usize {
        list.capacity() * size_of::<T>() + list.iter().map(inner).sum::<usize>()
    }
    let text = |text: &Option<String>| text.as_ref().map_or(0, String::capacity);
    let batch = |result: &BatchResult| text(&result.message) + held(&result.culprits, |(_, message)| text(message));
    let topic = |topic: &TopicMetadata| topic.name.capacity() + held(&topic.leaders, |_| 0);
    let reader = || Reader { rest, version };
    let sizes = [
        reader().produce().map(|it| held(&it.topics, |(name, results)| name.capacity() + held(results, batch))),
        reader().metadata().map(|it| held(&it.brokers, |(_, address)| address.capacity()) + held(&it.topics, topic)),
        reader().producer_id().map(|_| 0),
        reader().api_versions().map(|versions| held(&versions, |_| 0)),
        reader().sasl_handshake().map(|(_, mechanisms)| held(&mechanisms, String::capacity)),
        reader().sasl_step().map(|step| text(&step.message) + step.challenge.capacity()),
    ];
    sizes.into_iter().flatten().max().unwrap_or(0)
}

#[test]
fn each_version_of_a_produce_response_is_read_and_no_part_of_it() {
    for version in 3..=8 {
        let bytes = produce_response(version);
        let culprits = if version == 8 { vec![(1, Some("no key".to_owned()))] } else { Vec::new() };
        let result = BatchResult { partition: 3, code: Code::InvalidRecord, offset: -1, culprits, message: None };
        let expected = ProduceResponse { topics: vec![("t".to_owned(), vec![result])], throttle_ms: 250 };
        assert_eq!(Reader { rest: &bytes, version }.produce(), Some(expected));
        assert!((0..bytes.len()).all(|end| Reader { rest: &bytes[..end], version }.produce().is_none()));
    }
}

#[test]
fn each_version_of_a_metadata_response_is_read_and_no_part_of_it() {
    for version in 4..=8 {
        let bytes = metadata_response(version);
        let expected = Metadata {
            cluster_id: "cluster".to_owned(),
            brokers: vec![(7, "[::1]:9092".to_owned())],
            topics: vec![TopicMetadata { name: "t".to_owned(), code: Code::NoError, leaders: vec![(0, 7)] }],
        };
        assert_eq!(Reader { rest: &bytes, version }.metadata(), Some(expected));
        assert!((0..bytes.len()).all(|end| Reader { rest: &bytes[..end], version }.metadata().is_none()));
    }
}

#[test]
fn a_response_to_another_request_is_not_read() {
    assert!(Reader::new(&7_i32.to_be_bytes(), 0, 7).is_some());
    assert!(Reader::new(&7_i32.to_be_bytes(), 0, 8).is_none());
}

#[test]
fn a_broker_cannot_send_a_code_that_librdkafka_uses_internally() {
    for number in [RDKafkaRespErr::RD_KAFKA_RESP_ERR__QUEUE_FULL as i16, i16::MIN, i16::MAX] {
        assert_eq!(Reader { rest: &number.to_be_bytes(), version: 0 }.code(), Some(Code::Unknown));
    }
}

proptest! {
    /// Small bytes are the likeliest to form valid counts and lengths.
    #[test]
    fn no_bytes_cause_a_panic_or_a_large_allocation(
        bytes in vec(prop_oneof![4 => Just(0_u8), 2 => 0..4_u8, 1 => any::<u8>()], 0..200),
        version in 0..=8_i16,
    ) {
        prop_assert!(largest_result(&bytes, version) <= 512 + 64 * bytes.len());
    }

    #[test]
    fn any_damaged_response_is_read_without_a_panic_or_a_large_allocation(
        changes in vec((any::<prop::sample::Index>(), prop_oneof![Just(0x7f_u8), Just(0xff_u8), any::<u8>()]), 1..4),
        version in 4..=8_i16,
    ) {
        for mut bytes in [produce_response(version), metadata_response(version)] {
            changes.iter().for_each(|(position, byte)| *position.get_mut(&mut bytes) = *byte);
            prop_assert!(largest_result(&bytes, version) <= 512 + 64 * bytes.len());
        }
    }
}
