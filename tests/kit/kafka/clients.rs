//! Keeps the kit's clients of the shared brokers, because opening and closing a client costs more than most requests.
//! A test may stop or freeze its own brokers, after which a client can hang, so those always get a new one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Once};

use rdkafka::admin::AdminClient;
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};

use super::Kafka;

/// The clients of each shared broker, by its port.
static KEPT: Mutex<BTreeMap<u16, KeptClients>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct KeptClients {
    admin: Option<Arc<AdminClient<DefaultClientContext>>>,
    idle_consumers: Vec<BaseConsumer>,
}

fn kept() -> MutexGuard<'static, BTreeMap<u16, KeptClients>> {
    KEPT.lock().expect("no panic under this lock")
}

/// The exit handlers of OpenSSL and other libraries free memory that librdkafka's threads use. Handlers run in reverse
/// order, so this must be called after the first client was created.
fn close_at_exit() {
    extern "C" fn close() {
        let clients = std::mem::take(&mut *kept());
        drop(clients);
    }
    static REGISTERED: Once = Once::new();
    // SAFETY: the function has no preconditions.
    REGISTERED.call_once(|| assert_eq!(unsafe { libc::atexit(close) }, 0));
}

impl Kafka {
    /// Keeps the clients of this broker from now on.
    pub(super) fn keeping_clients(self) -> Kafka {
        kept().entry(self.brokers[0].port).or_default();
        self
    }

    fn kept_clients<T>(&self, access: impl FnOnce(&mut KeptClients) -> T) -> Option<T> {
        let result = kept().get_mut(&self.brokers[0].port).map(access);
        if kept().values().any(|kept| kept.admin.is_some() || !kept.idle_consumers.is_empty()) {
            close_at_exit();
        }
        result
    }

    pub(super) fn admin(&self) -> Arc<AdminClient<DefaultClientContext>> {
        self.kept_clients(|kept| kept.admin.clone()).flatten().unwrap_or_else(|| {
            let admin = Arc::new(self.client_config().create().expect("an admin client"));
            self.kept_clients(|kept| kept.admin = Some(Arc::clone(&admin)));
            admin
        })
    }

    /// Lends a consumer that has no assignment.
    pub(crate) fn with_consumer<T>(&self, read: impl FnOnce(&BaseConsumer) -> T) -> T {
        let idle = self.kept_clients(|kept| kept.idle_consumers.pop());
        let is_shared = idle.is_some();
        let consumer = idle.flatten().unwrap_or_else(|| {
            let mut config = self.client_config();
            config.set("group.id", "walpost-tests").set("enable.auto.commit", "false");
            config.set("allow.auto.create.topics", "false").set("fetch.wait.max.ms", "50");
            if !is_shared {
                // A broker that was frozen is fenced for a moment, and its partitions have no leader until it is back.
                config.set("topic.metadata.refresh.interval.ms", "1000");
            }
            config.create().expect("a consumer")
        });
        let result = read(&consumer);
        consumer.unassign().expect("an empty assignment");
        self.kept_clients(|kept| kept.idle_consumers.push(consumer));
        result
    }
}
