//! Watches the files of the Kafka credentials, and puts changed ones into use once a broker has accepted them.

use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use rdkafka::error::KafkaResult;

use super::Credentials;
use super::files::{CredentialFiles, paths};
use crate::config::Settings;
use crate::kafka::{contact, worker};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The interval at which rejected files are tried again. The brokers may learn a new password, or trust a new CA, only
/// after the files have changed.
const RETRY_EVERY: Duration = Duration::from_secs(3);

/// The inode, the length and the change time of each file. Symbolic links are followed, as Kubernetes requires.
type FileStamps = Vec<Option<(u64, u64, i64, i64)>>;

/// Detects changes of the credential files, and reloads them.
struct FileWatcher {
    settings: Settings,
    stamps: FileStamps,
    /// When the files are read next, or `None` if they have not changed.
    read_at: Option<Instant>,
    warned: bool,
}

/// Starts watching, unless the settings name no file.
pub(crate) fn start(settings: &Settings, credentials: &Arc<Credentials>) -> KafkaResult<()> {
    if paths(&settings.kafka).next().is_none() {
        return Ok(());
    }
    // A file may have changed since it was read.
    let watcher = FileWatcher {
        settings: settings.clone(),
        stamps: stamps(settings),
        read_at: Some(Instant::now()),
        warned: false,
    };
    let credentials = Arc::downgrade(credentials);
    worker::spawn("kafka-files", move || watcher.watch(&credentials)).map(drop)
}

fn stamps(settings: &Settings) -> FileStamps {
    let metadata = paths(&settings.kafka).map(|(_, path)| path.metadata().ok());
    metadata.map(|file| file.map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()))).collect()
}

impl FileWatcher {
    fn watch(mut self, credentials: &Weak<Credentials>) {
        loop {
            thread::sleep(CHECK_EVERY);
            let Some(credentials) = credentials.upgrade() else { return };
            let stamps = stamps(&self.settings);
            let is_urgent = credentials.was_refused.swap(false, Relaxed);
            if stamps != self.stamps {
                // Several files are not replaced atomically, so they are read only if the next check finds no change.
                (self.stamps, self.read_at, self.warned) = (stamps, Some(Instant::now()), false);
            } else if self.read_at.take_if(|at| is_urgent || Instant::now() >= *at).is_some()
                && let Err(why) = self.adopt(&credentials)
            {
                self.read_at = Some(Instant::now() + RETRY_EVERY);
                if !std::mem::replace(&mut self.warned, true) {
                    tracing::warn!(
                        "the files of the Kafka credentials have changed, but cannot be used yet: {why}; walpost keeps \
                         the previous credentials, and retries automatically"
                    );
                }
            }
        }
    }

    fn adopt(&self, credentials: &Arc<Credentials>) -> Result<(), String> {
        let files = Arc::new(CredentialFiles::read(&self.settings.kafka)?);
        let changed = files.changed_since(&credentials.files()).join(", ");
        if !changed.is_empty() {
            contact::try_login(&self.settings, credentials, &files).map_err(|problem| problem.reason)?;
            tracing::info!(
                changed,
                "Kafka has accepted the renewed credentials ({changed}), and they are used from now on"
            );
            credentials.replace_files(files);
        }
        Ok(())
    }
}
