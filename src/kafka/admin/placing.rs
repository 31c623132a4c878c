//! Decides whether a topic may receive records, and over how many of its partitions the keys are hashed.

use std::sync::Arc;
use std::time::Duration;

use super::client::AdminClient;
use super::description;
use crate::config::OnMovedKeys;
use crate::kafka::metadata::TopicInfo;
use crate::kafka::placement::GrownTopic;
use crate::kafka::refusal::{SINGLE_REPLICA, TopicProblem};

/// The metadata of new topics waits for these requests, and not every compatible broker answers them.
const TIMEOUT: Duration = Duration::from_secs(2);

impl AdminClient {
    /// Completes the metadata of a topic with [`TopicInfo::key_partitions`]. A topic with a single replica is refused
    /// only before its first record, because a growing cluster gets its brokers before it can get its replicas.
    pub(super) fn place(&self, name: &Arc<str>, info: TopicInfo) -> Result<TopicInfo, TopicProblem> {
        let placements = &self.cluster.placements;
        let former = || placements.of(name)?.partitions;
        let lacks_replicas = !info.is_replicated() && self.requires_replicas(name);
        let has_grown = former().is_some_and(|former| former < info.partitions);
        if has_grown || lacks_replicas {
            self.identify(std::slice::from_ref(name));
        }
        if lacks_replicas && placements.of(name).is_none() {
            let text =
                "it has a single replica in a cluster of several brokers, so one disk failure would lose its records";
            return Err(TopicProblem::new(SINGLE_REPLICA, text));
        }
        let partitions = info.partitions;
        let key_partitions = match former() {
            // The metadata is outdated, or the topic was recreated, which its id will show.
            Some(former) if former >= partitions => partitions,
            Some(former) if self.keeps_keys(name, former) => former,
            _ => {
                placements.set_partitions(name, partitions);
                partitions
            }
        };
        let grown = if key_partitions < partitions {
            Some(GrownTopic { name: name.clone(), key_partitions, partitions })
        } else {
            None
        };
        placements.set_problems(name, grown, lacks_replicas);
        Ok(TopicInfo { key_partitions, ..info })
    }

    /// Returns whether the keys must stay in the first `partitions` of a topic that has got more.
    fn keeps_keys(&self, name: &str, partitions: u32) -> bool {
        if self.settings.is_development || self.settings.route.on_moved_keys == OnMovedKeys::Continue {
            return false;
        }
        let is_empty = |partition: u32| {
            let offsets = self.client.inner().fetch_watermarks(name, partition.cast_signed(), TIMEOUT);
            offsets.is_ok_and(|(first, end)| first == end)
        };
        !(0..partitions).all(is_empty)
    }

    /// Reads the ids of those topics that are in use, which reveals the recreated ones.
    pub(super) fn identify(&self, names: &[Arc<str>]) {
        let placements = &self.cluster.placements;
        let used = Vec::from_iter(names.iter().filter(|name| placements.of(name).is_some()).map(|name| &**name));
        if used.is_empty() || !placements.is_loaded() {
            return;
        }
        for (name, id) in description::ids(self.client.inner(), &used, TIMEOUT) {
            placements.set_id(&name, id);
        }
    }
}
