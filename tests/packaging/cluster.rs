//! Runs a real Kubernetes control plane, which the tests of one process share. It has no kubelet, so a test sets a
//! pod's readiness itself.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::{repository, said};

/// A real Kubernetes control plane without nodes, in which the tests install the Helm chart.
struct KubernetesControlPlane {
    programs: PathBuf,
    kubeconfig: PathBuf,
    /// It stops the servers when its input closes, which happens when this process ends.
    _script: Child,
}

static CLUSTER: LazyLock<KubernetesControlPlane> = LazyLock::new(|| {
    let programs = PathBuf::from(said(Command::new(repository().join("scripts/tools")).arg("kubernetes")).trim());
    let mut script = Command::new(repository().join("tests/packaging/cluster.sh"));
    script.arg(&programs).args(free_ports::<3>().map(|port| port.to_string()));
    let mut script = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("cluster.sh");
    let mut kubeconfig = String::new();
    BufReader::new(script.stdout.take().expect("its output")).read_line(&mut kubeconfig).expect("text");
    assert!(!kubeconfig.is_empty(), "the control plane did not start; its logs are above");
    KubernetesControlPlane { programs, kubeconfig: kubeconfig.trim().into(), _script: script }
});

pub fn free_ports<const N: usize>() -> [u16; N] {
    let listeners = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    listeners.map(|listener| listener.local_addr().expect("an address").port())
}

#[track_caller]
pub fn wait_some<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(began.elapsed() < Duration::from_secs(300), "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(250)); // between two looks
    }
}

/// A Kubernetes namespace for one test. It admits only pods that meet the Pod Security Standard `restricted`.
pub struct Namespace(&'static str);

impl Namespace {
    pub fn create(name: &'static str) -> Namespace {
        let namespace = Namespace(name);
        said(&mut namespace.kubectl(&format!("create namespace {name}")));
        said(&mut namespace.kubectl(&format!("label namespace {name} pod-security.kubernetes.io/enforce=restricted")));
        namespace
    }

    fn program(&self, name: &str, arguments: &str) -> Command {
        let mut command = Command::new(CLUSTER.programs.join(name));
        command.env("KUBECONFIG", &CLUSTER.kubeconfig).env("KUBECACHEDIR", CLUSTER.kubeconfig.with_file_name("cache"));
        command.args(["--namespace", self.0]).args(arguments.split_whitespace());
        command
    }

    pub fn kubectl(&self, arguments: &str) -> Command {
        self.program("kubectl", arguments)
    }

    pub fn helm(&self, arguments: &str) -> Command {
        self.program("helm", arguments)
    }

    /// Returns the command that runs a scheduler for the whole cluster.
    pub fn scheduler(&self) -> Command {
        let mut command = Command::new(CLUSTER.programs.join("kube-scheduler"));
        command.args(["--secure-port=0", "--leader-elect=false", "--kubeconfig"]).arg(&CLUSTER.kubeconfig);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// `what` is a kind, optionally followed by a name or by options.
    #[track_caller]
    pub fn get(&self, what: &str) -> Value {
        serde_json::from_str(&said(&mut self.kubectl(&format!("get {what} --output json")))).expect("JSON")
    }

    /// Returns the names of the matching objects in alphabetical order.
    pub fn names(&self, what: &str) -> Vec<String> {
        let name = |item: &Value| item["metadata"]["name"].as_str().expect("a name").to_owned();
        self.get(what)["items"].as_array().expect("a list").iter().map(name).collect()
    }

    /// Waits until `count` pods are admitted, and returns their names.
    #[track_caller]
    pub fn wait_pods(&self, count: usize) -> Vec<String> {
        wait_some(&format!("{count} pods"), || Some(self.names("pods")).filter(|pods| pods.len() == count))
    }

    /// Does what a kubelet does when the readiness probe succeeds.
    pub fn mark_ready(&self, pod: &str) {
        let status = r#"{"status":{"phase":"Running","conditions":[{"type":"Ready","status":"True"}]}}"#;
        said(&mut self.kubectl(&format!("patch pod {pod} --subresource status --patch {status}")));
    }
}
