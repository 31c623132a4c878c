//! Defines the settings of the section `[topics]`.

use super::{Kind, Setting};
use crate::config::values;

pub(super) const PREFIX: Setting = Setting::new(
    "topics.prefix",
    Kind::Text(|c, text| {
        values::topic_prefix(text)?;
        text.clone_into(&mut c.topics.prefix);
        Ok(text.to_owned())
    }),
    "The text that walpost puts before the name of every topic, whether the name comes from route.topic, from the \
     row or from dead_letter.topic. Include the separator, as in `orders.`",
)
.unset("topics have no prefix", "\"orders.\"")
.empty("topics have no prefix");

pub(super) const CREATE: Setting = Setting::new(
    "topics.create",
    Kind::Joined(|c, text| {
        c.topics.create = values::topics_create(text)?;
        Ok(c.topics.create.to_string())
    }),
    "How missing topics are created. `broker` relies on the broker's automatic topic creation. With `never`, you \
     must create the topics yourself. With a value such as `partitions=6,replication=3`, walpost creates them. \
     `replication=-1` selects the broker's default replication factor. In a cluster of several brokers, walpost \
     replaces a default of one replica with up to three",
)
.flag("topics-create")
.default("broker");

pub(super) const CONFIG: Setting = Setting::new(
    "topics.config",
    Kind::Map(|c, map| c.topics.config = map),
    "The configuration of the topics that walpost creates, as pairs of a name and a value",
)
.unset("the broker's defaults apply", "{ \"retention.ms\" = \"604800000\" }")
.empty("the broker's defaults apply");

pub(super) const ALLOW_SINGLE_REPLICA: Setting = Setting::new(
    "topics.allow_single_replica",
    Kind::Switch(|c, on| c.topics.allow_single_replica = on),
    "Whether walpost publishes to a topic with a single replica in a cluster of several brokers. The failure of one \
     disk then loses events, unless the cluster keeps its records in object storage",
)
.default("false");
