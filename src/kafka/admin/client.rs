//! Sends blocking requests to the cluster, to read its identity and to describe and delete topics. The metadata
//! worker and the commands use it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::admin::{AdminOptions, ConfigResource, OwnedResourceSpecifier, ResourceSpecifier};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::metadata::{Metadata, MetadataBroker, MetadataTopic};

use crate::config::{Settings, TopicsCreate};
use crate::diagnosis::Diagnosis;
use crate::kafka::admin::description::{self, TopicAccess};
use crate::kafka::cluster::{self, KnownCluster};
use crate::kafka::context::LastErrorContext;
use crate::kafka::credentials::{AuthenticatedClient, Credentials};
use crate::kafka::metadata::{
    ClusterIdentity, LeaderReport, ProbeRequest, TopicHealthReport, TopicInfo, UNCLEAN_ELECTION, UnderMinIsr,
    replication, topics_by_name, without_leader,
};
use crate::kafka::refusal::{CreationObstacle, OTHER_CLUSTER, TopicProblem, code_of, is_missing};
use crate::kafka::{InvalidKafkaSettings, contact, properties, worker};

/// The timeout of a request to the cluster. It is longer than a broker failover.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The relay's timeout for reading the settings of topics. It is short, because rows wait for it, and not every
/// compatible broker reports the settings.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of topics in one DescribeConfigs request, whose response contains all settings of each.
const SETTINGS_BATCH: usize = 250;
pub(super) const MIN_INSYNC_REPLICAS: &str = "min.insync.replicas";
/// The maximum number of brokers whose advertised addresses are checked.
const BROKERS_MAX: usize = 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A probe reads the settings of this many topics, under-replicated ones first.
const PROBED_TOPICS_MAX: usize = 5;
/// How long a probe waits for a partition's leader. The metadata of new topics waits meanwhile.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// What `doctor` and `setup` report about a cluster.
pub(crate) struct ClusterOverview {
    pub identity: ClusterIdentity,
    pub topics: Vec<Arc<str>>,
    /// Those of the topics that have a partition with a single replica.
    pub unreplicated: Vec<Arc<str>>,
    /// The number of partitions of each topic.
    pub partitions: BTreeMap<Arc<str>, u32>,
    /// Advertised addresses that accept no connection, each with the reason.
    pub unreachable: Vec<String>,
}

/// A librdkafka admin client whose methods block.
pub(crate) struct AdminClient {
    pub(super) client: AuthenticatedClient<rdkafka::admin::AdminClient<LastErrorContext>>,
    pub(super) settings: Settings,
    /// Once this is known, a request to another cluster fails.
    pub(super) cluster: Arc<KnownCluster>,
    runtime: tokio::runtime::Runtime,
    settings_timeout: Cell<Duration>,
}

impl AdminClient {
    pub(super) fn open(settings: &Settings, cluster: Arc<KnownCluster>) -> KafkaResult<AdminClient> {
        AdminClient::open_with(settings, properties::admin(settings), cluster)
    }

    pub(super) fn open_with(
        settings: &Settings,
        config: ClientConfig,
        cluster: Arc<KnownCluster>,
    ) -> KafkaResult<AdminClient> {
        let client = Credentials::of(settings)?.open(config, LastErrorContext::create)?;
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let runtime = runtime.map_err(|error| KafkaError::ClientCreation(format!("no runtime: {error}")))?;
        Ok(AdminClient {
            client,
            settings: settings.clone(),
            cluster,
            runtime,
            settings_timeout: SETTINGS_TIMEOUT.into(),
        })
    }

    /// Creates a client for a command. This does not wait for a broker.
    pub(crate) fn alone(settings: &Settings) -> Result<AdminClient, InvalidKafkaSettings> {
        // A slow broker must not hide an unsafe setting from `doctor`.
        Ok(AdminClient { settings_timeout: REQUEST_TIMEOUT.into(), ..AdminClient::open(settings, Arc::default())? })
    }

    /// Replaces the client and its connections. A client can hang forever once a broker has frozen.
    pub(super) fn reconnect(&mut self) {
        if let Ok(fresh) = AdminClient::open(&self.settings, self.cluster.clone()) {
            std::mem::replace(self, fresh).close_in_background();
        }
    }

    /// Closes the client on another thread, because that takes up to half a minute while it waits for a token endpoint.
    pub(crate) fn close_in_background(self) {
        worker::close_in_background(move || drop(self));
    }

    pub(super) fn reconnect_if_outdated(&mut self) {
        if self.client.is_outdated() {
            self.reconnect();
        }
    }

    pub(super) fn metadata(&self, topic: Option<&str>) -> Result<Metadata, TopicProblem> {
        let client = self.client.inner();
        let until = Instant::now() + REQUEST_TIMEOUT;
        let check = |timeout| {
            self.cluster.check(client, timeout).map_err(|other| TopicProblem::new(OTHER_CLUSTER, other.reason))
        };
        // The request may create the topic, so the cluster is checked before it, too.
        check(REQUEST_TIMEOUT / 2)?;
        let metadata = client.fetch_metadata(topic, until.saturating_duration_since(Instant::now()))?;
        check(Duration::ZERO)?;
        self.cluster.size.learn(&metadata);
        Ok(metadata)
    }

    /// Returns the cluster's identity. After the first response, this client accepts no other cluster.
    pub(crate) fn cluster(&self) -> Result<ClusterIdentity, String> {
        let metadata = self.metadata(None).map_err(|problem| problem.text)?;
        let identity = ClusterIdentity::of(self.client.inner(), &metadata);
        self.cluster.learn(&identity.id, &metadata);
        Ok(identity)
    }

    /// Describes the cluster. Fails with the latest connection error, if there is one. The error has a remedy only if
    /// its cause is known.
    pub(crate) fn overview(settings: &Settings) -> Result<ClusterOverview, Diagnosis> {
        let (identity, metadata) = contact::cluster(settings)?;
        let unreplicated = metadata.topics().iter().filter(|topic| replication(topic) == 1);
        Ok(ClusterOverview {
            identity,
            topics: metadata.topics().iter().map(|topic| topic.name().into()).collect(),
            unreplicated: unreplicated.map(|topic| topic.name().into()).collect(),
            partitions: metadata.topics().iter().map(|it| (it.name().into(), it.partitions().len() as u32)).collect(),
            unreachable: metadata.brokers().iter().take(BROKERS_MAX).filter_map(why_unreachable).collect(),
        })
    }

    /// Describes a topic all of whose partitions have a leader.
    pub(crate) fn describe(&self, name: &str) -> Result<TopicInfo, TopicProblem> {
        let metadata = self.metadata(Some(name))?;
        match metadata.topics().iter().flat_map(without_leader).next() {
            Some(number) => {
                Err(TopicProblem::new(Code::LeaderNotAvailable, format!("partition {number} has no leader")))
            }
            None => Ok(self.with_settings(name, TopicInfo::named(name, &metadata)?)),
        }
    }

    fn with_settings(&self, name: &str, info: TopicInfo) -> TopicInfo {
        let mut topics = BTreeMap::from([(name.into(), info)]);
        self.add_settings(&mut topics);
        topics[name]
    }

    pub(crate) fn access(&self, topic: &str) -> TopicAccess {
        description::access(self.client.inner(), topic, REQUEST_TIMEOUT).unwrap_or(TopicAccess::Unknown)
    }

    /// Returns the topics that exist and have a leader. It sends one request, and does not read the settings.
    pub(super) fn available_topics(&self, names: &[Arc<str>]) -> Result<BTreeMap<Arc<str>, TopicInfo>, TopicProblem> {
        let metadata = self.metadata(None)?;
        let topics = topics_by_name(&metadata);
        Ok(names.iter().filter_map(|name| Some((name.clone(), TopicInfo::of(topics.get(&**name)?).ok()?))).collect())
    }

    pub(super) fn add_settings(&self, topics: &mut BTreeMap<Arc<str>, TopicInfo>) {
        for names in Vec::from_iter(topics.keys().cloned()).chunks(SETTINGS_BATCH) {
            for (name, settings) in self.settings(names.iter().map(|name| &**name)) {
                topics.entry(name.into()).and_modify(|info| {
                    info.max_message_bytes = setting(&settings, "max.message.bytes");
                    info.min_insync_replicas = setting(&settings, MIN_INSYNC_REPLICAS);
                    info.unclean_election = setting(&settings, UNCLEAN_ELECTION) == Some(true);
                });
            }
        }
    }

    /// Returns the settings of the topics that report them.
    pub(super) fn settings<'a>(&self, topics: impl Iterator<Item = &'a str>) -> BTreeMap<String, ConfigResource> {
        let described = self.describe_settings(&Vec::from_iter(topics.map(ResourceSpecifier::Topic)));
        let settings = described.into_iter().filter_map(|resource| {
            let OwnedResourceSpecifier::Topic(name) = &resource.specifier else { return None };
            Some((name.clone(), resource))
        });
        settings.collect()
    }

    pub(super) fn describe_settings(&self, resources: &[ResourceSpecifier<'_>]) -> Vec<ConfigResource> {
        if resources.is_empty() {
            return Vec::new();
        }
        let request = self.client.describe_configs(resources, &options(self.settings_timeout.get()));
        let described = self.runtime.block_on(request);
        if described.is_err() {
            // A broker that never responds costs a longer timeout only once.
            self.settings_timeout.set(SETTINGS_TIMEOUT);
        }
        described.unwrap_or_default().into_iter().flatten().collect()
    }

    /// Returns the settings of one broker, which include the defaults for new topics. The ACLs may hide them.
    pub(super) fn broker_settings(&self) -> Option<ConfigResource> {
        let broker = self.metadata(None).ok()?.brokers().first()?.id();
        self.describe_settings(&[ResourceSpecifier::Broker(broker)]).pop()
    }

    /// Returns whether [`UNCLEAN_ELECTION`] is known to be on for topics that do not set it.
    pub(crate) fn defaults_to_unclean_election(&self) -> bool {
        self.broker_settings().is_some_and(|settings| setting(&settings, UNCLEAN_ELECTION) == Some(true))
    }

    /// Describes a topic without its settings.
    pub(super) fn look_up(&self, name: &str) -> Result<TopicInfo, TopicProblem> {
        TopicInfo::named(name, &self.metadata(Some(name))?)
    }

    pub(super) fn describe_topic(&self, name: &str) -> Result<TopicInfo, TopicProblem> {
        Ok(self.with_settings(name, self.look_up(name)?))
    }

    /// Returns whether the topic that gave this result may be about to be created, or to get its leaders.
    pub(super) fn may_appear(&self, info: &Result<TopicInfo, TopicProblem>) -> bool {
        let Err(problem) = info else { return false };
        let may_be_created = self.settings.topics.create != TopicsCreate::Never;
        problem.code == Code::LeaderNotAvailable || (may_be_created && is_missing(problem.code))
    }

    /// Adds the [`CreationObstacle`], if there is one.
    pub(super) fn explain(&self, name: &str, mut problem: TopicProblem) -> TopicProblem {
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

    /// Succeeds if the topic does not exist.
    pub(crate) fn delete(&self, name: &str) -> Result<(), String> {
        let deleted = self.client.delete_topics(&[name], &options(REQUEST_TIMEOUT));
        match self.runtime.block_on(deleted).map_err(|error| error.to_string())?.pop() {
            Some(Err((_, code))) if !is_missing(code) => Err(code.to_string()),
            _ => Ok(()),
        }
    }

    /// Checks the health of these topics. The check uses a new client, because this one may hang like the producer.
    pub(super) fn probe(&self, request: &ProbeRequest) -> TopicHealthReport {
        let names = &request.topics;
        let Ok(fresh) = AdminClient::open(&self.settings, self.cluster.clone()) else {
            return TopicHealthReport::default();
        };
        let metadata = fresh.metadata(None).ok().filter(|metadata| !metadata.brokers().is_empty());
        let Some(topics) = metadata.as_ref().map(topics_by_name) else { return TopicHealthReport::default() };
        let mut found = Vec::from_iter(names.iter().filter_map(|name| topics.get(&**name)));
        found.sort_by_key(|topic| topic.partitions().iter().all(|it| it.isr().len() >= it.replicas().len()));
        let settings = fresh.settings(found.iter().take(PROBED_TOPICS_MAX).map(|topic| topic.name()));
        let under_min_isr = found
            .iter()
            .filter_map(|topic| UnderMinIsr::find(topic, setting(settings.get(topic.name())?, MIN_INSYNC_REPLICAS)?));
        let without_leader = Vec::from_iter(
            found.iter().flat_map(|topic| without_leader(topic).map(|number| (Arc::from(topic.name()), number))),
        );
        let all_exist = found.len() == names.len() && found.iter().all(|topic| TopicInfo::of(topic).is_ok());
        TopicHealthReport {
            healthy: all_exist && without_leader.is_empty(),
            without_leader,
            missing: names.iter().find(|name| !topics.contains_key(&***name)).cloned(),
            under_min_isr: under_min_isr.max_by_key(UnderMinIsr::is_certain),
            leader: metadata.as_ref().and_then(|metadata| fresh.ask_leader(metadata, &request.oldest)),
        }
    }

    fn ask_leader(&self, metadata: &Metadata, partition: &(Arc<str>, u32)) -> Option<LeaderReport> {
        let (name, number) = (&*partition.0, partition.1.cast_signed());
        let topic = metadata.topics().iter().find(|topic| topic.name() == name)?;
        let leader = topic.partitions().iter().find(|listed| listed.id() == number)?.leader();
        let broker = metadata.brokers().iter().find(|broker| broker.id() == leader)?;
        let offsets = self.client.inner().fetch_watermarks(name, number, LEADER_TIMEOUT);
        let error = offsets.err().map(|error| code_of(&error));
        Some(LeaderReport { partition: partition.clone(), broker: leader, address: cluster::address(broker), error })
    }
}

pub(super) fn setting<T: FromStr>(settings: &ConfigResource, name: &str) -> Option<T> {
    settings.get(name)?.value.as_ref()?.to_lowercase().parse().ok()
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
