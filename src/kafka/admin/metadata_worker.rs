//! The worker that serves `MetadataRequest`s, and watches known topics for new partitions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaResult, RDKafkaErrorCode as Code};

use crate::config::{Settings, TopicsCreate};
use crate::kafka::admin::client::AdminClient;
use crate::kafka::cluster::KnownCluster;
use crate::kafka::mailbox::Mailbox;
use crate::kafka::metadata::{MetadataRequest as Request, MetadataWorkerReply as Response, TopicInfo};
use crate::kafka::refusal::{TopicProblem, is_denied, is_unreachable};
use crate::kafka::worker::{RequestReceiver, WorkerHandle};

const REFRESH_EVERY: Duration = Duration::from_secs(60);
/// The number of topics that are created together. It is small enough that a busy broker creates all of them before the
/// first one counts as missing.
const CREATED_AT_ONCE: usize = 20;
/// This many missing topics of a batch are requested individually, which reveals the exact reason.
const EXPLAINED_MAX: usize = 50;

/// The state of the thread that responds to metadata requests.
struct MetadataWorker {
    admin: AdminClient,
    /// Whether the client was replaced for the current batch of requests.
    is_reconnected: bool,
    mailbox: Arc<Mailbox>,
    known: BTreeMap<Arc<str>, TopicInfo>,
    creates_topics: bool,
}

pub(crate) fn start(
    settings: &Settings,
    cluster: Arc<KnownCluster>,
    mailbox: Arc<Mailbox>,
) -> KafkaResult<WorkerHandle<Request>> {
    let creates_topics = settings.topics.create != TopicsCreate::Never;
    let admin = AdminClient::open(settings, cluster)?;
    let worker = MetadataWorker { admin, is_reconnected: false, mailbox, known: BTreeMap::new(), creates_topics };
    WorkerHandle::spawn("kafka-metadata", move |requests| worker.serve(requests))
}

impl MetadataWorker {
    fn serve(mut self, mut requests: RequestReceiver<Request>) {
        let mut refresh_at = Instant::now() + REFRESH_EVERY;
        let fits =
            |batch: &[Request], next: &Request| matches!((&batch[0], next), (Request::Topic(_), Request::Topic(_)));
        while let Some(batch) = requests.next_batch(refresh_at - Instant::now(), fits) {
            self.admin.reconnect_if_outdated();
            self.is_reconnected = false;
            if batch.is_empty() {
                refresh_at = Instant::now() + REFRESH_EVERY;
                self.refresh_partition_counts();
            }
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
            self.load_topics(topics);
        }
    }

    fn load_topics(&mut self, mut names: Vec<Arc<str>>) {
        let mut reachable = false;
        if names.len() > 1
            && let Ok(mut found) = self.available_topics(&names, EXPLAINED_MAX)
        {
            self.admin.add_settings(&mut found);
            names.retain(|name| !found.contains_key(name));
            found.into_iter().for_each(|(name, info)| self.respond_topic(name, Ok(info)));
            reachable = true;
            // Asking why each one is missing would delay the metadata of healthy topics for minutes.
            if names.len() > EXPLAINED_MAX && !self.creates_topics {
                let missing = || Err(TopicProblem::from(Code::UnknownTopicOrPartition));
                names.drain(EXPLAINED_MAX..).for_each(|name| self.respond_topic(name, missing()));
            }
        }
        for group in names.chunks(CREATED_AT_ONCE) {
            if reachable && group.len() > 1 {
                self.admin.start_creation(group);
            }
            for name in group {
                let is_refused = |problem: &TopicProblem| is_denied(problem.code);
                let info = self.ask(|admin| admin.ensure_topic(name), |info| info.as_ref().is_err_and(is_refused));
                reachable = !info.as_ref().is_err_and(|problem| is_unreachable(problem.code));
                self.respond_topic(name.clone(), info);
                if !reachable {
                    self.admin.reconnect();
                }
            }
        }
    }

    fn refresh_partition_counts(&mut self) {
        if self.known.is_empty() {
            return;
        }
        let found = self.available_topics(&Vec::from_iter(self.known.keys().cloned()), 0);
        if found.as_ref().is_err_and(|problem| is_unreachable(problem.code)) {
            self.admin.reconnect();
        }
        // An unavailable topic keeps its metadata: the producer will report what is wrong with it.
        for (name, TopicInfo { partitions, .. }) in found.unwrap_or_default() {
            if let Some(&known) = self.known.get(&name).filter(|known| known.partitions != partitions) {
                self.respond_topic(name, Ok(TopicInfo { partitions, ..known }));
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
        match info {
            Ok(info) => self.known.insert(name.clone(), info),
            Err(_) => self.known.remove(&name),
        };
        self.respond(Response::Topic { name, info });
    }

    fn respond(&self, response: Response) {
        self.mailbox.put(|inbox| inbox.metadata.push(response));
    }
}
