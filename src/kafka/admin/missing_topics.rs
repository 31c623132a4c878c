//! Has missing topics created as `topics.create` says, but not with a single replica that the sink would then refuse.

use std::collections::BTreeMap;
use std::sync::Arc;

use rdkafka::admin::{ConfigResource, ConfigSource};
use rdkafka::error::RDKafkaErrorCode as Code;

use super::client::{AdminClient, MIN_INSYNC_REPLICAS, REQUEST_TIMEOUT, setting};
use super::creation;
use crate::config::TopicsCreate;
use crate::kafka::metadata::UNCLEAN_ELECTION;
use crate::kafka::properties;
use crate::kafka::refusal::{SINGLE_REPLICA, TopicProblem};

/// The replication factors that replace a default of one. The second applies if the cluster has only two brokers.
const SAFE_REPLICATION: (i32, i32) = (3, 2);
/// Selects the broker's default replication factor, in `topics.create` as in Kafka's protocol.
const DEFAULT_REPLICATION: i16 = -1;
/// Leaves the number of partitions to the controller.
const DEFAULT_PARTITIONS: i32 = -1;
/// A topic with at least three replicas requires this many, so that no acknowledged record is on a single disk.
const SAFE_MIN_INSYNC: usize = 2;

/// The topics that could not be created, each with the reason.
type Refusals = BTreeMap<Arc<str>, TopicProblem>;

impl AdminClient {
    /// Requests the creation of topics, and does not wait for their leaders.
    pub(super) fn create_missing(&self, names: &[Arc<str>]) -> Refusals {
        let Some(first) = names.first() else { return Refusals::new() };
        match self.settings.topics.create {
            TopicsCreate::Never => Refusals::new(),
            TopicsCreate::Broker => match self.defaults_for_replicated(first) {
                Some(BrokerDefaults { replication: Some(_), .. }) | None => self.let_broker_create(names),
                Some(BrokerDefaults { creates_topics: false, .. }) => Refusals::new(),
                Some(BrokerDefaults { partitions, .. }) => {
                    self.create_replicated(names, partitions.unwrap_or(DEFAULT_PARTITIONS))
                }
            },
            TopicsCreate::Create { replication: 1, .. } if self.requires_replicas(first) => {
                let text =
                    "it is missing, and topics.create would give it a single replica in a cluster of several brokers";
                refuse_all(names, &TopicProblem::new(SINGLE_REPLICA, text))
            }
            // The controller would apply its own default, which may be a single replica.
            TopicsCreate::Create { partitions, replication: DEFAULT_REPLICATION } => {
                match self.defaults_for_replicated(first).map(|defaults| defaults.replication) {
                    Some(Some(replication)) => self.create_as_specified(names, partitions, replication),
                    Some(None) => self.create_replicated(names, partitions.into()),
                    None => self.create_as_specified(names, partitions, DEFAULT_REPLICATION),
                }
            }
            TopicsCreate::Create { partitions, replication } => {
                self.create_as_specified(names, partitions, replication)
            }
        }
    }

    fn create_as_specified(&self, names: &[Arc<str>], partitions: u16, replication: i16) -> Refusals {
        let refusals = self.create(names, (partitions.into(), replication.into()), false);
        with_context(refusals, "it is missing and could not be created as topics.create specifies")
    }

    /// Checks whether the brokers would create such a topic.
    pub(crate) fn validate_creation(&self, name: &str, policy: TopicsCreate) -> Result<(), TopicProblem> {
        let shape = match policy {
            TopicsCreate::Create { partitions, replication } => (partitions.into(), replication.into()),
            TopicsCreate::Broker | TopicsCreate::Never => (1, 1),
        };
        self.create(&[name.into()], shape, true).into_values().next().map_or(Ok(()), Err)
    }

    /// Returns the brokers' defaults if this topic needs several replicas, and the ACLs reveal them.
    fn defaults_for_replicated(&self, topic: &str) -> Option<BrokerDefaults> {
        if !self.requires_replicas(topic) {
            return None;
        }
        let settings = self.broker_settings()?;
        let replication: i16 = setting(&settings, "default.replication.factor")?;
        Some(BrokerDefaults {
            creates_topics: setting(&settings, "auto.create.topics.enable")?,
            partitions: explicit_partitions(&settings),
            replication: if replication > 1 { Some(replication) } else { None },
        })
    }

    /// Returns whether a topic with this replication factor would acknowledge a record that only one replica has.
    fn lacks_min_insync(&self, replication: i32) -> bool {
        if replication < SAFE_REPLICATION.0 {
            return false;
        }
        let of_broker = self.broker_settings().and_then(|settings| setting::<usize>(&settings, MIN_INSYNC_REPLICAS));
        of_broker.is_none_or(|least| least < SAFE_MIN_INSYNC)
    }

    fn create_replicated(&self, names: &[Arc<str>], partitions: i32) -> Refusals {
        let (preferred, least) = SAFE_REPLICATION;
        let mut refusals = self.create(names, (partitions, preferred), false);
        let unplaced = take_names(&mut refusals, |code| code == Code::InvalidReplicationFactor);
        refusals.extend(self.create(&unplaced, (partitions, least), false));
        with_context(refusals, "it is missing and could not be created with several replicas")
    }

    /// A broker creates the topics that a client asks about, if the client allows that. This client is closed at once,
    /// because librdkafka regularly asks about every topic that it knows, which would recreate deleted ones.
    fn let_broker_create(&self, names: &[Arc<str>]) -> Refusals {
        let config = properties::topic_creator(&self.settings);
        let creator = match AdminClient::open_with(&self.settings, config, self.cluster.clone()) {
            Ok(creator) => creator,
            Err(error) => return refuse_all(names, &error.into()),
        };
        let mut refusals = Refusals::new();
        for name in names {
            let info = creator.look_up(name);
            if !self.may_appear(&info) {
                refusals.extend(info.err().map(|problem| (name.clone(), problem)));
            }
        }
        creator.close_in_background();
        refusals
    }

    fn create(&self, names: &[Arc<str>], shape: (i32, i32), validate_only: bool) -> Refusals {
        let configured = &self.settings.topics.config;
        let mut safe = configured.clone();
        safe.entry(UNCLEAN_ELECTION.to_owned()).or_insert_with(|| "false".to_owned());
        if !names.is_empty() && self.lacks_min_insync(shape.1) {
            safe.entry(MIN_INSYNC_REPLICAS.to_owned()).or_insert_with(|| SAFE_MIN_INSYNC.to_string());
        }
        let mut refusals = self.request_creation(names, shape, &safe, validate_only);
        if safe != *configured {
            // Some hosted services do not let clients choose these settings, and their error codes differ.
            let refused = take_names(&mut refusals, is_refused_setting);
            refusals.extend(self.request_creation(&refused, shape, configured, validate_only));
        }
        refusals
    }

    fn request_creation(
        &self,
        names: &[Arc<str>],
        shape: (i32, i32),
        config: &BTreeMap<String, String>,
        validate_only: bool,
    ) -> Refusals {
        let mut refusals = Refusals::new();
        if names.is_empty() {
            return refusals;
        }
        let client = self.client.inner();
        let results = match creation::create_topics(client, names, shape, config, validate_only, REQUEST_TIMEOUT) {
            Ok(results) => results,
            Err(problem) => return refuse_all(names, &problem),
        };
        let (partitions, replication) = shape;
        for (topic, result) in results {
            match result {
                Ok(()) if validate_only => {}
                Ok(()) => tracing::info!(topic, partitions, replication, "created the topic {topic:?}"),
                Err(problem) if problem.code == Code::TopicAlreadyExists => {}
                Err(problem) => _ = refusals.insert(topic.into(), problem),
            }
        }
        refusals
    }
}

/// How the brokers treat a request for a missing topic.
struct BrokerDefaults {
    creates_topics: bool,
    /// This is `None` if the brokers leave it to the controller.
    partitions: Option<i32>,
    /// This is `None` unless the brokers' own default is above one.
    replication: Option<i16>,
}

/// A broker on which the setting is not set reports Kafka's default, although the controller's value then applies.
fn explicit_partitions(settings: &ConfigResource) -> Option<i32> {
    const NAME: &str = "num.partitions";
    if settings.get(NAME)?.source == ConfigSource::Default { None } else { setting(settings, NAME) }
}

fn refuse_all(names: &[Arc<str>], problem: &TopicProblem) -> Refusals {
    names.iter().map(|name| (name.clone(), problem.clone())).collect()
}

/// Removes the refusals with such a code, and returns their topics.
fn take_names(refusals: &mut Refusals, matches: impl Fn(Code) -> bool) -> Vec<Arc<str>> {
    let (taken, kept): (Refusals, _) =
        std::mem::take(refusals).into_iter().partition(|(_, problem)| matches(problem.code));
    *refusals = kept;
    taken.into_keys().collect()
}

fn with_context(mut refusals: Refusals, context: &str) -> Refusals {
    for problem in refusals.values_mut() {
        problem.text = format!("{context}: {}", problem.text);
    }
    refusals
}

fn is_refused_setting(code: Code) -> bool {
    matches!(code, Code::InvalidConfig | Code::PolicyViolation | Code::InvalidRequest)
}
