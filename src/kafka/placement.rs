//! Remembers the topics to which an outbox has published, and the number of partitions over which their keys are
//! hashed. Adding partitions therefore moves no key until an operator accepts that.
//!
//! The metadata worker decides each number. Another task saves them in the database, and loads those of other processes,
//! so no record waits for Postgres. If two processes disagree, the number that was saved first applies.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What is remembered about one topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Placement {
    /// Kafka's id of the topic. It is empty if it is unknown, or if the cluster has no ids.
    pub id: String,
    /// This is `None` if the topic's next real number applies.
    pub partitions: Option<u32>,
}

/// A placement that differs from the saved one.
pub(crate) struct UnsavedPlacement {
    pub topic: Arc<str>,
    pub saved: Option<Placement>,
    pub current: Placement,
}

/// A topic that has more partitions than its keys use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GrownTopic {
    pub name: Arc<str>,
    pub key_partitions: u32,
    pub partitions: u32,
}

/// The placements of one sink.
#[derive(Default)]
pub(crate) struct Placements(Mutex<State>);

#[derive(Default)]
struct State {
    topics: BTreeMap<Arc<str>, Entry>,
    is_loaded: bool,
    /// Whether the metadata worker must look at its topics again.
    has_changed: bool,
}

#[derive(Default)]
struct Entry {
    saved: Option<Placement>,
    current: Option<Placement>,
    grown: Option<GrownTopic>,
    lacks_replicas: bool,
}

impl Placements {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes over what the database has. A placement that is not saved yet stays, unless another has been saved.
    pub(crate) fn load(&self, mut saved: BTreeMap<Arc<str>, Placement>) {
        let state = &mut *self.lock();
        state.is_loaded = true;
        for topic in saved.keys() {
            state.topics.entry(topic.clone()).or_default();
        }
        for (topic, entry) in &mut state.topics {
            let saved = saved.remove(topic);
            if saved.is_some() && saved != entry.saved {
                let partitions = |placement: &Option<Placement>| placement.as_ref().map(|it| it.partitions);
                state.has_changed |= partitions(&saved) != partitions(&entry.current);
                entry.current.clone_from(&saved);
            }
            entry.saved = saved;
        }
    }

    pub(crate) fn unsaved(&self) -> Vec<UnsavedPlacement> {
        let state = self.lock();
        let changed = state.topics.iter().filter(|(_, entry)| entry.current != entry.saved);
        let unsaved = changed.filter_map(|(topic, Entry { saved, current, .. })| {
            Some(UnsavedPlacement { topic: topic.clone(), saved: saved.clone(), current: current.clone()? })
        });
        unsaved.collect()
    }

    pub(crate) fn grown(&self) -> Vec<GrownTopic> {
        self.lock().topics.values().filter_map(|entry| entry.grown.clone()).collect()
    }

    /// Returns the topics that are in use although they have a single replica in a cluster of several brokers.
    pub(crate) fn unreplicated(&self) -> Vec<Arc<str>> {
        self.lock().topics.iter().filter(|(_, entry)| entry.lacks_replicas).map(|(topic, _)| topic.clone()).collect()
    }

    /// Returns whether the placements outlive this process.
    pub(super) fn is_loaded(&self) -> bool {
        self.lock().is_loaded
    }

    pub(super) fn take_change(&self) -> bool {
        std::mem::take(&mut self.lock().has_changed)
    }

    /// Returns `None` if the outbox has not published to the topic.
    pub(super) fn of(&self, topic: &str) -> Option<Placement> {
        self.lock().topics.get(topic)?.current.clone()
    }

    /// Returns the topics in use that have no number of partitions.
    pub(super) fn undecided(&self) -> Vec<Arc<str>> {
        let is_undecided = |entry: &Entry| entry.current.as_ref().is_some_and(|it| it.partitions.is_none());
        self.lock().topics.iter().filter(|(_, entry)| is_undecided(entry)).map(|(topic, _)| topic.clone()).collect()
    }

    pub(super) fn set_partitions(&self, topic: &Arc<str>, partitions: u32) {
        let mut state = self.lock();
        state.topics.entry(topic.clone()).or_default().current.get_or_insert_default().partitions = Some(partitions);
    }

    /// Notes Kafka's id of a topic. A topic that has another id than before was recreated, and is forgotten.
    pub(super) fn set_id(&self, topic: &str, id: String) {
        let state = &mut *self.lock();
        let Some(entry) = state.topics.get_mut(topic) else { return };
        let Some(current) = &mut entry.current else { return };
        if current.id.is_empty() {
            current.id = id;
        } else if current.id != id {
            entry.current = None;
            state.has_changed = true;
        }
    }

    pub(super) fn forget(&self, topic: &str) {
        if let Some(entry) = self.lock().topics.get_mut(topic) {
            entry.current = None;
        }
    }

    /// Notes what an operator should know about a topic.
    pub(super) fn set_problems(&self, topic: &str, grown: Option<GrownTopic>, lacks_replicas: bool) {
        if let Some(entry) = self.lock().topics.get_mut(topic) {
            (entry.grown, entry.lacks_replicas) = (grown, lacks_replicas);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(id: &str, partitions: Option<u32>) -> BTreeMap<Arc<str>, Placement> {
        [("t".into(), Placement { id: id.to_owned(), partitions })].into()
    }

    fn partitions(placements: &Placements) -> Option<u32> {
        placements.of("t")?.partitions
    }

    #[test]
    fn the_number_that_was_saved_first_applies() {
        let placements = Placements::default();
        placements.set_partitions(&"t".into(), 6);
        placements.load(BTreeMap::new());
        assert_eq!((partitions(&placements), placements.unsaved().len()), (Some(6), 1));
        placements.load(saved("", Some(2)));
        assert_eq!((partitions(&placements), placements.unsaved().len()), (Some(2), 0));
        assert!(placements.take_change());
        placements.load(saved("", None));
        assert_eq!(placements.undecided(), ["t".into()]);
    }

    #[test]
    fn a_recreated_topic_stays_forgotten_until_it_gets_a_new_number() {
        let placements = Placements::default();
        placements.load(saved("old", Some(2)));
        placements.set_id("t", "old".to_owned());
        assert_eq!(partitions(&placements), Some(2));
        placements.set_id("t", "new".to_owned());
        placements.load(saved("old", Some(2)));
        assert_eq!(placements.of("t"), None);
        placements.set_partitions(&"t".into(), 6);
        let [unsaved] = &placements.unsaved()[..] else { panic!("one change") };
        assert_eq!((unsaved.saved.as_ref().unwrap().partitions, unsaved.current.partitions), (Some(2), Some(6)));
    }
}
