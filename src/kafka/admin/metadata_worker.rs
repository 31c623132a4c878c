//! The worker that serves `MetadataRequest`s, and watches the partitions and replicas of known topics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};

use crate::config::{Settings, TopicsCreate};
use crate::kafka::admin::client::AdminClient;
use crate::kafka::cluster::KnownCluster;
use crate::kafka::mailbox::Mailbox;
use crate::kafka::metadata::{MetadataRequest as Request, MetadataWorkerReply as Response, TopicInfo};
use crate::kafka::refusal::{TopicProblem, is_denied, is_missing, is_unreachable};
use crate::kafka::worker::{RequestReceiver, WorkerHandle};

const REFRESH_EVERY: Duration = Duration::from_secs(60);
/// The worker looks this often whether other placements were loaded, as at the start of a session or after an acceptance.
const PLACEMENTS_EVERY: Duration = Duration::from_millis(500);
/// The topics of a group count as missing once none of them has got its leaders for this long.
const CREATION_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which such a topic is described again.
const RETRY_EVERY: Duration = Duration::from_millis(50);
/// The number of topics that are created and awaited together. It is small enough that a busy broker creates all of them
/// before the first one counts as missing.
const CREATED_AT_ONCE: usize = 20;
/// This many missing topics of a batch are requested individually, which reveals the exact reason.
const EXPLAINED_MAX: usize = 50;

/// The state of the thread that responds to metadata requests.
struct MetadataWorker {
    admin: AdminClient,
    requests: RequestReceiver<Request>,
    /// The topics that were requested while the worker awaited another one, and that were not available.
    postponed: Vec<Arc<str>>,
    /// Whether the client was replaced for the current batch of requests.
    is_reconnected: bool,
    mailbox: Arc<Mailbox>,
    known: BTreeMap<Arc<str>, TopicInfo>,
    /// The known topics whose ids have not been read yet. No record waits for that.
    unidentified: Vec<Arc<str>>,
    creates_topics: bool,
}

pub(crate) fn start(
    settings: &Settings,
    cluster: Arc<KnownCluster>,
    mailbox: Arc<Mailbox>,
) -> KafkaResult<WorkerHandle<Request>> {
    let creates_topics = settings.topics.create != TopicsCreate::Never;
    let admin = AdminClient::open(settings, cluster)?;
    WorkerHandle::spawn("kafka-metadata", move |requests| {
        let (postponed, known, unidentified) = (Vec::new(), BTreeMap::new(), Vec::new());
        MetadataWorker {
            admin,
            requests,
            postponed,
            is_reconnected: false,
            mailbox,
            known,
            unidentified,
            creates_topics,
        }
        .serve();
    })
}

fn is_refused(info: &Result<TopicInfo, TopicProblem>) -> bool {
    info.as_ref().is_err_and(|problem| is_denied(problem.code))
}

impl MetadataWorker {
    fn serve(mut self) {
        let mut refresh_at = Instant::now() + REFRESH_EVERY;
        let placements = self.admin.cluster.placements.clone();
        loop {
            let timeout = if self.postponed.is_empty() { PLACEMENTS_EVERY } else { Duration::ZERO };
            let Some(batch) = self.next_batch(timeout) else { return };
            self.admin.reconnect_if_outdated();
            self.is_reconnected = false;
            let is_refresh_due = batch.is_empty() && Instant::now() >= refresh_at;
            if placements.take_change() || is_refresh_due {
                refresh_at = Instant::now() + REFRESH_EVERY;
                self.decide_partitions();
                self.refresh_known_topics();
            }
            let mut topics = std::mem::take(&mut self.postponed);
            topics.extend(self.answer_all_but_topics(batch));
            self.load_topics(topics);
            self.admin.identify(&std::mem::take(&mut self.unidentified));
        }
    }

    fn next_batch(&mut self, timeout: Duration) -> Option<Vec<Request>> {
        let fits =
            |batch: &[Request], next: &Request| matches!((&batch[0], next), (Request::Topic(_), Request::Topic(_)));
        self.requests.next_batch(timeout, fits)
    }

    /// Returns the names of the requested topics.
    fn answer_all_but_topics(&mut self, batch: Vec<Request>) -> Vec<Arc<str>> {
        let mut topics = Vec::new();
        for request in batch {
            match request {
                Request::Topic(name) => topics.push(name),
                Request::Probe(probe) => self.respond(Response::Probe(self.admin.probe(&probe))),
                Request::Cluster => {
                    let identity = self.admin.cluster().inspect_err(|_| self.admin.reconnect());
                    self.respond(Response::Cluster(identity));
                }
            }
        }
        topics
    }

    /// Responds for the topics that are available, and removes them from `names`. Returns whether the cluster answered.
    fn answer_available(&mut self, names: &mut Vec<Arc<str>>) -> bool {
        let Ok(mut found) = self.available_topics(names, EXPLAINED_MAX) else { return false };
        self.admin.add_settings(&mut found);
        names.retain(|name| !found.contains_key(name));
        found.into_iter().for_each(|(name, info)| self.respond_topic(name, Ok(info)));
        true
    }

    fn load_topics(&mut self, mut names: Vec<Arc<str>>) {
        let reachable = names.len() > 1 && self.answer_available(&mut names);
        // Asking why each one is missing would delay the metadata of healthy topics for minutes.
        if reachable && names.len() > EXPLAINED_MAX && !self.creates_topics {
            let missing = || Err(TopicProblem::from(Code::UnknownTopicOrPartition));
            names.drain(EXPLAINED_MAX..).for_each(|name| self.respond_topic(name, missing()));
        }
        for group in names.chunks(CREATED_AT_ONCE) {
            self.open_group(group);
        }
    }

    /// Responds for each topic of a group, after one shared wait for those that may be being created.
    fn open_group(&mut self, group: &[Arc<str>]) {
        let (mut awaited, mut missing) = (Vec::new(), Vec::new());
        for name in group {
            let info = self.ask(|admin| admin.describe_topic(name), is_refused);
            if !self.admin.may_appear(&info) {
                self.conclude(name, info);
                continue;
            }
            awaited.push(name);
            if info.is_err_and(|problem| is_missing(problem.code)) {
                missing.push(name.clone());
            }
        }
        for (name, problem) in self.admin.create_missing(&missing) {
            awaited.retain(|other| **other != name);
            self.conclude(&name, Err(problem));
        }
        // The time is counted from here, because the broker had no reason to create the topics before.
        let mut until = Instant::now() + CREATION_TIMEOUT;
        for name in awaited {
            let info = self.await_topic(name, until);
            if info.is_ok() {
                until = Instant::now() + CREATION_TIMEOUT;
            }
            self.conclude(name, info);
        }
    }

    /// Describes a topic until it appears. A mistyped topic never does, so the worker answers other requests meanwhile.
    fn await_topic(&mut self, name: &str, until: Instant) -> Result<TopicInfo, TopicProblem> {
        loop {
            let info = self.ask(|admin| admin.describe_topic(name), is_refused);
            if !self.admin.may_appear(&info) || Instant::now() >= until {
                return info;
            }
            let Some(batch) = self.next_batch(RETRY_EVERY) else { return info };
            let mut others = self.answer_all_but_topics(batch);
            if !others.is_empty() {
                self.answer_available(&mut others);
                self.postponed.append(&mut others);
            }
        }
    }

    /// Responds with the final result for a topic.
    fn conclude(&mut self, name: &Arc<str>, info: Result<TopicInfo, TopicProblem>) {
        let info = info.map_err(|problem| self.admin.explain(name, problem));
        let reachable = !info.as_ref().is_err_and(|problem| is_unreachable(problem.code));
        self.respond_topic(name.clone(), info);
        if !reachable {
            self.admin.reconnect();
        }
    }

    /// Takes the real number of partitions for each topic in use that has none, even if no record comes for it now.
    fn decide_partitions(&mut self) {
        let placements = self.admin.cluster.placements.clone();
        let undecided = placements.undecided();
        if undecided.is_empty() {
            return;
        }
        let Ok(found) = self.available_topics(&undecided, undecided.len()) else { return };
        for name in &undecided {
            match found.get(name) {
                Some(info) => placements.set_partitions(name, info.partitions),
                None => placements.forget(name),
            }
        }
        self.unidentified.extend(undecided);
    }

    fn refresh_known_topics(&mut self) {
        if self.known.is_empty() {
            return;
        }
        let names = Vec::from_iter(self.known.keys().cloned());
        let found = self.available_topics(&names, 0);
        if found.is_ok() {
            self.admin.identify(&names);
        }
        if found.as_ref().is_err_and(|problem| is_unreachable(problem.code)) {
            self.admin.reconnect();
        }
        // An unavailable topic keeps its metadata: the producer will report what is wrong with it.
        for (name, TopicInfo { partitions, replication, .. }) in found.unwrap_or_default() {
            let Some(&known) = self.known.get(&name) else { continue };
            let current = self.admin.place(&name, TopicInfo { partitions, replication, ..known });
            if !current.as_ref().is_ok_and(|current| *current == known) {
                self.respond_placed(name, current);
            }
        }
    }

    /// The list of all topics omits those that are denied, so it is doubted if more than `missing_max` are missing.
    fn available_topics(
        &mut self,
        names: &[Arc<str>],
        missing_max: usize,
    ) -> Result<BTreeMap<Arc<str>, TopicInfo>, TopicProblem> {
        let is_short = |found: &BTreeMap<_, _>| found.len() + missing_max < names.len();
        self.ask(|admin| admin.available_topics(names), |found| found.as_ref().is_ok_and(is_short))
    }

    /// Sends a request, and repeats it on a new connection if it seems to be denied. A broker may keep a connection open
    /// after its token has expired, and deny all its requests.
    fn ask<T>(&mut self, request: impl Fn(&AdminClient) -> T, seems_denied: impl Fn(&T) -> bool) -> T {
        let response = request(&self.admin);
        if !seems_denied(&response) || std::mem::replace(&mut self.is_reconnected, true) {
            return response;
        }
        self.admin.reconnect();
        request(&self.admin)
    }

    fn respond_topic(&mut self, name: Arc<str>, info: Result<TopicInfo, TopicProblem>) {
        let info = info.and_then(|info| self.admin.place(&name, info));
        self.respond_placed(name, info);
    }

    fn respond_placed(&mut self, name: Arc<str>, info: Result<TopicInfo, TopicProblem>) {
        if let Ok(info) = info {
            self.known.insert(name.clone(), info);
            self.unidentified.push(name.clone());
        } else {
            self.known.remove(&name);
            self.admin.cluster.placements.set_problems(&name, None, false);
        }
        self.respond(Response::Topic { name, info });
    }

    fn respond(&self, response: Response) {
        self.mailbox.put(|inbox| inbox.metadata.push(response));
    }
}
