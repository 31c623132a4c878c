//! Builds the commands that run Java programs from Kafka's jars.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;

use super::programs::{kafka_classpath, repository};

/// A set of JVM options, tuned either for a fast start or for sustained throughput.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JvmProfile {
    /// Favors a fast start over sustained throughput.
    Quick,
    /// Uses the options of Kafka's own start script, and allocates the whole heap at the start.
    Lasting,
}

impl JvmProfile {
    fn flags(self) -> &'static [&'static str] {
        match self {
            JvmProfile::Quick => &[
                "-XX:TieredStopAtLevel=1",
                "-Xshare:auto",
                "-XX:+UseSerialGC",
                "-XX:-UsePerfData",
                "-Xmn96m",
                "-XX:+UnlockDiagnosticVMOptions",
                "-XX:-BytecodeVerificationRemote",
            ],
            JvmProfile::Lasting => &[
                "-server",
                "-XX:+UseG1GC",
                "-XX:MaxGCPauseMillis=20",
                "-XX:InitiatingHeapOccupancyPercent=35",
                "-XX:+ExplicitGCInvokesConcurrent",
            ],
        }
    }
}

/// Builds a `java` command with Kafka's jars and the options for a fast start.
pub fn java(heap: &str) -> Command {
    java_as(JvmProfile::Quick, heap, kafka_classpath())
}

/// Builds a `java` command with the given options, heap size and class path.
pub fn java_as(jvm: JvmProfile, heap: &str, classpath: &str) -> Command {
    let mut command = Command::new("java");
    command.args(jvm.flags()).arg(format!("-Xmx{heap}"));
    if jvm == JvmProfile::Lasting {
        command.arg(format!("-Xms{heap}"));
    }
    command
        .arg(format!("-Dlog4j2.configurationFile={}", repository().join("scripts/kafka/log4j2.properties").display()))
        .args(["-cp", classpath]);
    command
}

/// Identifies the jars and the installed Java. A class data archive works only with the build that wrote it.
pub fn installation_id(classpath: &str) -> u64 {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let java = std::env::split_paths(&path).find_map(|folder| folder.join("java").metadata().ok());
    let mut hasher = DefaultHasher::new();
    (classpath, java.and_then(|file| file.modified().ok())).hash(&mut hasher);
    hasher.finish()
}
