//! Checks that walpost assigns keys to the same partitions as the previous producer. Otherwise a key's next record may be
//! consumed before its earlier ones.

use super::Check;
use crate::config::Partitioner;
use crate::message::router::partition::hash;
use crate::units::counted;

const NAME: &str = "kafka.partitioner";
/// Fewer keys could match by chance.
const KEYS_MIN: usize = 5;

const PARTITIONERS: [(Partitioner, &str); 3] =
    [(Partitioner::Murmur2, "murmur2"), (Partitioner::Crc32, "crc32"), (Partitioner::Fnv1a, "fnv1a")];

/// None if the sample is too small.
pub(super) fn check(topic: &str, partitions: u32, keys: &[(u32, Vec<u8>)], own: Partitioner) -> Option<Check> {
    if partitions < 2 || keys.len() < KEYS_MIN {
        return None;
    }
    let right = |partitioner| keys.iter().filter(|(at, key)| hash(partitioner, key) % partitions == *at).count();
    let name = |wanted: Partitioner| PARTITIONERS.iter().find(|(own, _)| *own == wanted).map_or("", |(_, name)| name);
    let all = keys.len();
    if right(own) == all {
        return Some(Check::ok(
            NAME,
            format!("{topic}: {} are where {} puts them", counted(all as u64, "key"), name(own)),
        ));
    }
    let why = "the next record of a key would go to another partition than those before it, and may overtake them";
    let saw =
        format!("{topic}: only {} of {} are where {} puts them", right(own), counted(all as u64, "key"), name(own));
    Some(match PARTITIONERS.iter().find(|(partitioner, _)| right(*partitioner) == all) {
        Some((_, other)) => Check::fail(
            NAME,
            format!("{saw}, all where {other} does"),
            why,
            format!("set route.partitioner = \"{other}\""),
        ),
        None => Check::warn(
            NAME,
            saw,
            why,
            "find out how the earlier producer chose partitions (murmur2, crc32 and fnv1a are known here), and whether partitions were \
             added since; otherwise let consumers catch up before walpost takes over",
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::Outcome;

    fn placed(partitioner: Partitioner) -> Vec<(u32, Vec<u8>)> {
        let keys = (0..40).map(|number| format!("key-{number}").into_bytes());
        keys.map(|key| (hash(partitioner, &key) % 6, key)).collect()
    }

    #[test]
    fn another_partitioner_is_recognised_by_where_keys_lie() {
        let outcome = |keys: &[_], own| check("t", 6, keys, own).map(|check| (check.outcome, check.remedy));
        let crc32 = placed(Partitioner::Crc32);
        assert!(matches!(outcome(&crc32, Partitioner::Crc32), Some((Outcome::Ok, _))));
        let Some((Outcome::Fail, remedy)) = outcome(&crc32, Partitioner::Murmur2) else { panic!("it is wrong") };
        assert_eq!(remedy, "set route.partitioner = \"crc32\"");
        let mut mixed = crc32.clone();
        mixed.extend(placed(Partitioner::Fnv1a));
        assert!(matches!(outcome(&mixed, Partitioner::Murmur2), Some((Outcome::Warn, _))));
        assert!(outcome(&crc32[..4], Partitioner::Murmur2).is_none());
        assert!(check("t", 1, &crc32, Partitioner::Murmur2).is_none());
    }
}
