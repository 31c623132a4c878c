//! The hash functions that choose a key's partition. They match those of other producers, because a key that moved to
//! another partition during a migration would lose its order.

use crate::config::Partitioner;

/// Hashes a key. Its partition is the result modulo the topic's number of partitions.
pub(crate) fn hash(partitioner: Partitioner, key: &[u8]) -> u32 {
    match partitioner {
        Partitioner::Murmur2 => murmur2(key),
        Partitioner::Crc32 => crc32(key),
        Partitioner::Fnv1a => fnv1a(key),
    }
}

/// Computes MurmurHash2 and clears the sign bit, as Java's producer does.
pub(crate) fn murmur2(key: &[u8]) -> u32 {
    const MULTIPLIER: u32 = 0x5bd1_e995;
    const SEED: u32 = 0x9747_b28c;
    // Java's length is an int, and no key is longer.
    let mut hash = SEED ^ key.len() as u32;
    let (words, tail) = key.as_chunks();
    for word in words {
        let mut word = u32::from_le_bytes(*word).wrapping_mul(MULTIPLIER);
        word ^= word >> 24;
        hash = hash.wrapping_mul(MULTIPLIER) ^ word.wrapping_mul(MULTIPLIER);
    }
    if !tail.is_empty() {
        for (place, byte) in tail.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * place);
        }
        hash = hash.wrapping_mul(MULTIPLIER);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(MULTIPLIER);
    hash ^= hash >> 15;
    hash & 0x7fff_ffff
}

/// Computes zlib's CRC-32, which librdkafka's partitioners `consistent` and `consistent_random` (its default) use.
pub(crate) fn crc32(key: &[u8]) -> u32 {
    crc32fast::hash(key)
}

/// Computes the absolute value of the signed 32-bit FNV-1a hash, as Sarama's default and librdkafka's `fnv1a` do.
pub(crate) fn fnv1a(key: &[u8]) -> u32 {
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    (key.iter().fold(0x811c_9dc5, step) as i32).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys whose hashes are published with the producers' own tests.
    const KEYS: [&str; 11] = [
        "kafka",
        "giberish123456789",
        "1234",
        "234",
        "34",
        "4",
        "PreAmbleWillBeRemoved,ThePrePartThatIs",
        "reAmbleWillBeRemoved,ThePrePartThatIs",
        "eAmbleWillBeRemoved,ThePrePartThatIs",
        "AmbleWillBeRemoved,ThePrePartThatIs",
        "",
    ];

    #[test]
    fn murmur2_matches_the_java_client() {
        let java = [
            0xd067cf64u32,
            0x8f552b0c,
            0x9fc97b14,
            0xe7c009ca,
            0x873930da,
            0x5a4b5ca1,
            0x78424f1c,
            0x4a62b377,
            0xe0e4e09e,
            0x62b8b43f,
            0x106e08d9,
        ];
        for (key, hash) in KEYS.into_iter().zip(java) {
            assert_eq!(murmur2(key.as_bytes()), hash & 0x7fff_ffff, "{key:?}");
        }
    }

    #[test]
    fn fnv1a_matches_sarama() {
        let sarama = [
            0xd33c4e1, 0x77a58295, 0x23bdd03, 0x2dea3cd2, 0x740fa83e, 0x310ca263, 0x65cbd69c, 0x6e49c79a, 0x69eed356,
            0x6abcc023, 0x7ee3623b,
        ];
        for (key, hash) in KEYS.into_iter().zip(sarama) {
            assert_eq!(fnv1a(key.as_bytes()), hash, "{key:?}");
        }
    }

    #[test]
    fn crc32_matches_zlib() {
        assert_eq!(crc32(b""), 0);
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
        assert_eq!(crc32(b"The quick brown fox jumps over the lazy dog"), 0x414f_a339);
    }

    #[test]
    fn known_keys_map_to_the_partitions_of_the_previous_producer() {
        for (key, partitions, by_java, by_librdkafka) in [
            ("354afe16-939a-4ea8-8e17-8bb0840b6886", 10, 4, 9),
            ("f562ac3b-2224-4e25-a0ab-56094e10c239", 10, 5, 6),
            ("fd7af248-ce5c-46a5-93d7-1c0c9005b99d", 32, 26, 23),
        ] {
            assert_eq!(hash(Partitioner::Murmur2, key.as_bytes()) % partitions, by_java, "{key}");
            assert_eq!(hash(Partitioner::Crc32, key.as_bytes()) % partitions, by_librdkafka, "{key}");
        }
    }

    #[test]
    fn bytes_above_127_are_not_taken_as_negative() {
        assert_eq!(crc32(&[0xff, 0xff, 0xff, 0xff]), 0xffff_ffff);
        // Computed with the reference: hash of the single byte 0xff, (0x811c9dc5 ^ 0xff) * 0x01000193.
        assert_eq!(fnv1a(&[0xff]), (0x811c_9d3au32.wrapping_mul(0x0100_0193) as i32).unsigned_abs());
    }
}
