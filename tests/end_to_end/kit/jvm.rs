//! Java programs from Kafka's jars.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;

use super::programs::{kafka_classpath, repository};

/// The options with which a Java process is started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Jvm {
    /// To start quickly rather than to run fast for long.
    Quick,
    /// As Kafka's own start script sets it, and with its whole heap from the start.
    Lasting,
}

impl Jvm {
    fn flags(self) -> &'static [&'static str] {
        match self {
            Jvm::Quick => {
                &["-XX:TieredStopAtLevel=1", "-Xshare:auto", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-Xmn96m"]
            }
            Jvm::Lasting => &[
                "-server",
                "-XX:+UseG1GC",
                "-XX:MaxGCPauseMillis=20",
                "-XX:InitiatingHeapOccupancyPercent=35",
                "-XX:+ExplicitGCInvokesConcurrent",
            ],
        }
    }
}

/// A Java program out of Kafka's jars, set to start quickly.
pub fn java(heap: &str) -> Command {
    java_as(Jvm::Quick, heap, kafka_classpath())
}

/// A Java program out of Kafka's jars.
pub fn java_as(jvm: Jvm, heap: &str, classpath: &str) -> Command {
    let mut command = Command::new("java");
    command.args(jvm.flags()).arg(format!("-Xmx{heap}"));
    if jvm == Jvm::Lasting {
        command.arg(format!("-Xms{heap}"));
    }
    command
        .arg(format!("-Dlog4j2.configurationFile={}", repository().join("scripts/kafka/log4j2.properties").display()))
        .args(["-cp", classpath]);
    command
}

/// Changes with the jars and with the installed Java, whose archives of classes no other build can use.
pub fn installation_id(classpath: &str) -> u64 {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let java = std::env::split_paths(&path).find_map(|folder| folder.join("java").metadata().ok());
    let mut hasher = DefaultHasher::new();
    (classpath, java.and_then(|file| file.modified().ok())).hash(&mut hasher);
    hasher.finish()
}
