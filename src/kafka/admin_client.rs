//! Sends blocking requests to the cluster, to read its identity and to describe, create and delete topics. The metadata
//! worker and the commands use it.

use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::admin::{AdminOptions, OwnedResourceSpecifier, ResourceSpecifier};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::metadata::{Metadata, MetadataBroker, MetadataTopic};

use crate::config::{Config, TopicsCreate};
use crate::diagnosis::Diagnosis;
use crate::kafka::context::LastErrorContext;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::metadata::{ClusterIdentity, TopicHealthReport, TopicInfo, UnderMinIsr, topics_by_name};
use crate::kafka::refusal::{CreationObstacle, TopicProblem, is_missing};
use crate::kafka::rights::{self, TopicAccess};
use crate::kafka::{InvalidKafkaSettings, contact, creation, properties, worker};

/// The timeout of a request to the cluster. It is longer than a broker failover.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new topic may take to get its leaders before it counts as missing.
const CREATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for reading the settings of topics. It is short, because the settings are optional and not every
/// compatible broker reports them.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of topics in one DescribeConfigs request, whose response contains all settings of each.
const SETTINGS_BATCH: usize = 250;
const RETRY_EVERY: Duration = Duration::from_millis(50);
/// The maximum number of brokers whose advertised addresses are checked.
const BROKERS_MAX: usize = 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A probe reads the settings of this many topics, under-replicated ones first.
const PROBED_TOPICS_MAX: usize = 5;

/// What `doctor` and `setup` report about a cluster.
pub struct ClusterOverview {
    pub identity: ClusterIdentity,
    pub topics: Vec<Arc<str>>,
    /// Advertised addresses that accept no connection, each with the reason.
    pub unreachable: Vec<String>,
}

/// A librdkafka admin client whose methods block.
pub struct AdminClient {
    client: AuthenticatedClient<rdkafka::admin::AdminClient<LastErrorContext>>,
    config: Config,
    runtime: tokio::runtime::Runtime,
}

impl AdminClient {
    pub(super) fn open(config: &Config) -> KafkaResult<AdminClient> {
        let client = Credentials::of(config)?.open(properties::admin(config), LastErrorContext::create)?;
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let runtime = runtime.map_err(|error| KafkaError::ClientCreation(format!("no runtime: {error}")))?;
        Ok(AdminClient { client, config: config.clone(), runtime })
    }

    /// Creates a client for a command. This does not wait for a broker.
    pub fn alone(config: &Config) -> Result<AdminClient, InvalidKafkaSettings> {
        Ok(AdminClient::open(config)?)
    }

    /// Replaces the client after a request without a response. A client can hang forever once a broker has frozen.
    pub(super) fn reconnect(&mut self) {
        if let Ok(fresh) = AdminClient::open(&self.config) {
            std::mem::replace(self, fresh).close_in_background();
        }
    }

    /// Closes the client on another thread, because that takes up to half a minute while it waits for a token endpoint.
    pub fn close_in_background(self) {
        worker::close_in_background(move || drop(self));
    }

    pub(super) fn reconnect_if_outdated(&mut self) {
        if self.client.is_outdated() {
            self.reconnect();
        }
    }

    fn metadata(&self, topic: Option<&str>) -> KafkaResult<Metadata> {
        self.client.inner().fetch_metadata(topic, REQUEST_TIMEOUT)
    }

    pub fn cluster(&self) -> Result<ClusterIdentity, String> {
        Ok(ClusterIdentity::of(self.client.inner(), &self.metadata(None).map_err(|error| error.to_string())?))
    }

    /// Describes the cluster. Fails with the latest connection error, if there is one. The error has a remedy only if
    /// its cause is known.
    pub fn overview(config: &Config) -> Result<ClusterOverview, Diagnosis> {
        let (identity, metadata) = contact::cluster(config)?;
        Ok(ClusterOverview {
            identity,
            topics: metadata.topics().iter().map(|topic| topic.name().into()).collect(),
            unreachable: metadata.brokers().iter().take(BROKERS_MAX).filter_map(why_unreachable).collect(),
        })
    }

    /// With `topics.create = "broker"`, this makes the broker create a missing topic.
    pub fn describe(&self, name: &str) -> Result<TopicInfo, TopicProblem> {
        let metadata = self.metadata(Some(name))?;
        let info = TopicInfo::of(topics_by_name(&metadata).get(name).ok_or(Code::UnknownTopic)?)?;
        let mut topics = BTreeMap::from([(name.into(), info)]);
        self.add_settings(&mut topics);
        Ok(topics[name])
    }

    pub fn access(&self, topic: &str) -> TopicAccess {
        rights::describe(self.client.inner(), topic, REQUEST_TIMEOUT).unwrap_or(TopicAccess::Unknown)
    }

    /// Returns the topics that exist and have all their leaders. It sends one request, and does not read the settings.
    pub(super) fn available_topics(&self, names: &[Arc<str>]) -> Result<BTreeMap<Arc<str>, TopicInfo>, TopicProblem> {
        let metadata = self.metadata(None)?;
        let topics = topics_by_name(&metadata);
        Ok(names.iter().filter_map(|name| Some((name.clone(), TopicInfo::of(topics.get(&**name)?).ok()?))).collect())
    }

    pub(super) fn add_settings(&self, topics: &mut BTreeMap<Arc<str>, TopicInfo>) {
        for names in Vec::from_iter(topics.keys().cloned()).chunks(SETTINGS_BATCH) {
            for (name, settings) in self.settings(names.iter().map(|name| &**name)) {
                topics.entry(name.into()).and_modify(|it| (it.max_message_bytes, it.min_insync_replicas) = settings);
            }
        }
    }

    /// Returns `max.message.bytes` and `min.insync.replicas` of the topics that report them.
    fn settings<'a>(&self, topics: impl Iterator<Item = &'a str>) -> BTreeMap<String, (Option<usize>, Option<usize>)> {
        let resources = Vec::from_iter(topics.map(ResourceSpecifier::Topic));
        if resources.is_empty() {
            return BTreeMap::new();
        }
        let described = self.runtime.block_on(self.client.describe_configs(&resources, &options(SETTINGS_TIMEOUT)));
        let settings = described.unwrap_or_default().into_iter().flatten().filter_map(|resource| {
            let OwnedResourceSpecifier::Topic(name) = &resource.specifier else { return None };
            let number = |setting: &str| resource.get(setting)?.value.as_ref()?.parse().ok();
            Some((name.clone(), (number("max.message.bytes"), number("min.insync.replicas"))))
        });
        settings.collect()
    }

    /// Lets the brokers create several topics in parallel. [`AdminClient::ensure_topic`] then waits for each, or
    /// reports its error.
    pub(super) fn start_creation(&self, names: &[Arc<str>]) {
        match self.config.topics.create {
            TopicsCreate::Never => {}
            // librdkafka requests metadata for one topic or for all, and only the former creates it.
            TopicsCreate::Broker => _ = names.iter().try_for_each(|name| self.metadata(Some(name)).map(drop)),
            shape @ TopicsCreate::Create { .. } => _ = self.create(names, shape, false),
        }
    }

    /// Describes a topic, after creating it if it is missing and `topics.create` says so.
    pub(super) fn ensure_topic(&self, name: &str) -> Result<TopicInfo, TopicProblem> {
        let create = self.config.topics.create;
        let may_appear = |code| code == Code::LeaderNotAvailable || is_missing(code) && create != TopicsCreate::Never;
        let mut info = self.describe(name);
        if matches!(create, TopicsCreate::Create { .. })
            && info.as_ref().is_err_and(|problem| may_appear(problem.code))
            && let Err(TopicProblem { code, text, .. }) = self.create(&[name.into()], create, false)
        {
            let text = format!("it is missing and could not be created as topics.create specifies: {text}");
            return Err(self.explain(name, TopicProblem::new(code, text)));
        }
        // The time is counted from the first response, because the broker had no reason to create the topic before.
        let until = Instant::now() + CREATION_TIMEOUT;
        while info.as_ref().is_err_and(|problem| may_appear(problem.code)) && Instant::now() < until {
            thread::sleep(RETRY_EVERY);
            info = self.describe(name);
        }
        info.map_err(|problem| self.explain(name, problem))
    }

    /// Adds the [`CreationObstacle`], if there is one.
    fn explain(&self, name: &str, mut problem: TopicProblem) -> TopicProblem {
        let collides = |other: &&str| *other != name && other.replace('.', "_") == name.replace('.', "_");
        if problem.code == Code::TopicAuthorizationFailed && self.access(name) == TopicAccess::Missing {
            problem.text = format!("it does not exist, and walpost's principal may not create it ({})", problem.code);
            problem.obstacle = Some(CreationObstacle::NotAuthorized);
        } else if (problem.code == Code::InvalidTopic || is_missing(problem.code))
            && let Ok(metadata) = self.metadata(None)
            && let Some(other) = metadata.topics().iter().map(MetadataTopic::name).find(collides)
        {
            problem.text = format!("it collides with the topic {other:?}, because Kafka treats '.' and '_' as equal");
            problem.obstacle = Some(CreationObstacle::NameCollision(other.to_owned()));
        }
        problem
    }

    /// Checks whether the brokers would create such a topic.
    pub fn validate_creation(&self, name: &str, shape: TopicsCreate) -> Result<(), TopicProblem> {
        self.create(&[name.into()], shape, true)
    }

    fn create(&self, names: &[Arc<str>], shape: TopicsCreate, validate_only: bool) -> Result<(), TopicProblem> {
        let (partitions, replication) = match shape {
            TopicsCreate::Create { partitions, replication } => (partitions.into(), replication.into()),
            TopicsCreate::Broker | TopicsCreate::Never => (1, 1),
        };
        let client = self.client.inner();
        let shape = (partitions, replication);
        let results =
            creation::create_topics(client, names, shape, &self.config.topics.config, validate_only, REQUEST_TIMEOUT)?;
        for (topic, _) in results.iter().filter(|(_, result)| result.is_ok() && !validate_only) {
            tracing::info!(topic, partitions, replication, "created the topic {topic:?}");
        }
        let mut problems = results.into_iter().filter_map(|(_, result)| result.err());
        problems.find(|problem| problem.code != Code::TopicAlreadyExists).map_or(Ok(()), Err)
    }

    /// Succeeds if the topic does not exist.
    pub fn delete(&self, name: &str) -> Result<(), String> {
        let deleted = self.client.delete_topics(&[name], &options(REQUEST_TIMEOUT));
        match self.runtime.block_on(deleted).map_err(|error| error.to_string())?.pop() {
            Some(Err((_, code))) if !is_missing(code) => Err(code.to_string()),
            _ => Ok(()),
        }
    }

    /// Checks the health of these topics. The check uses a new client, because this one may hang like the producer.
    pub(super) fn probe(&self, names: &[Arc<str>]) -> TopicHealthReport {
        let Ok(fresh) = AdminClient::open(&self.config) else { return TopicHealthReport::default() };
        let metadata = fresh.metadata(None).ok().filter(|metadata| !metadata.brokers().is_empty());
        let Some(topics) = metadata.as_ref().map(topics_by_name) else { return TopicHealthReport::default() };
        let mut found = Vec::from_iter(names.iter().filter_map(|name| topics.get(&**name)));
        found.sort_by_key(|topic| topic.partitions().iter().all(|it| it.isr().len() >= it.replicas().len()));
        let settings = fresh.settings(found.iter().take(PROBED_TOPICS_MAX).map(|topic| topic.name()));
        let under_min_isr = found.iter().filter_map(|topic| UnderMinIsr::find(topic, settings.get(topic.name())?.1?));
        TopicHealthReport {
            healthy: found.len() == names.len() && found.iter().all(|topic| TopicInfo::of(topic).is_ok()),
            missing: names.iter().find(|name| !topics.contains_key(&***name)).cloned(),
            under_min_isr: under_min_isr.max_by_key(UnderMinIsr::is_certain),
        }
    }
}

fn options(timeout: Duration) -> AdminOptions {
    AdminOptions::new().request_timeout(Some(timeout)).operation_timeout(Some(timeout))
}

/// Returns why the broker's advertised address accepts no connection, or `None` if it does. Clients connect to the
/// advertised addresses, whichever bootstrap address they started with.
fn why_unreachable(broker: &MetadataBroker) -> Option<String> {
    let host = broker.host();
    let port = u16::try_from(broker.port()).ok()?;
    let mut why = "the name has no address".to_owned();
    for address in (host, port).to_socket_addrs().map_err(|error| why = error.to_string()).into_iter().flatten() {
        why = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).err()?.to_string();
    }
    Some(format!("broker {} at {host}:{port}: {why}", broker.id()))
}
