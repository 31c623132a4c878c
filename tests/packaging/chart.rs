//! Renders the chart with Helm, decodes each manifest strictly into its Kubernetes type, and checks that the binary
//! accepts the resulting configuration. Building Helm takes minutes, so only `make packaging` runs these tests.
//! `tests/tidy/chart.rs` has the checks that do not need Helm.

use std::collections::HashMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use serde_json::Value;

use super::{output, repository, said, walpost};

/// Values that enable every optional feature.
pub const ALL_OF_IT: &str = r#"
fullnameOverride: relay
image:
  repository: registry.example/walpost
  tag: 20261225
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  pullPolicy: Always
imagePullSecrets: [{name: registry}]
replicas: 3
args: [run, --setup]
config: |
  on_poison = "stop"

  [kafka]
  brokers = ["kafka-1:9093", "kafka-2:9093"]

  [kafka.properties]
  "security.protocol" = "sasl_ssl"
  "sasl.mechanism" = "SCRAM-SHA-512"
secret:
  name: relay-secrets
  files: {WALPOST_DATABASE_URL: url, WALPOST_KAFKA_SASL_PASSWORD: password}
env: [{name: WALPOST_KAFKA_SASL_USERNAME, value: relay}]
volumes: [{name: authority, configMap: {name: kafka-ca}}]
volumeMounts: [{name: authority, mountPath: /etc/kafka-ca}]
http: {address: "[::]", port: 9000}
shutdownTimeoutSeconds: 100
serviceAccountName: relay
serviceAccount: {create: true, annotations: {example.org/role: relay}}
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
envFrom: [{configMapRef: {name: more}}]
initContainers:
  - name: proxy
    image: registry.example/proxy:1
    restartPolicy: Always
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
topologySpreadConstraints: [{topologyKey: rack, maxSkew: 2, whenUnsatisfiable: DoNotSchedule}]
strategy: {type: Recreate}
prometheusRule: {enabled: true, runbookUrl: "https://wiki.example/walpost"}
dashboard: {enabled: true}
podAnnotations: {example.org/a: "b"}
podLabels: {team: orders}
priorityClassName: high
nodeSelector: {disk: fast}
tolerations: [{key: dedicated, operator: Exists}]
affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: []}}
podMonitor: {enabled: true, interval: 30s, labels: {release: prometheus}, podTargetLabels: [team]}
networkPolicy:
  enabled: true
  from: [{namespaceSelector: {matchLabels: {name: monitoring}}}]
  egress: [{ports: [{port: 5432}, {port: 9093}, {port: 53, protocol: UDP}]}]
"#;

const NEXT_TO_NOTHING: &str = r#"
replicas: 1
secret: {name: ""}
env: [{name: PGHOST, value: db}]
podDisruptionBudget: {enabled: false}
networkPolicy: {enabled: true}
"#;

fn tool(name: &str) -> Command {
    static FOLDER: LazyLock<PathBuf> = LazyLock::new(|| {
        let mut stack = Command::new(repository().join("scripts/stack"));
        PathBuf::from(said(stack.arg("chart-tools").stderr(Stdio::inherit())).trim())
    });
    Command::new(FOLDER.join(name))
}

pub fn chart() -> PathBuf {
    repository().join("deploy/helm/walpost")
}

/// Returns the command that renders the chart for the oldest supported Kubernetes version.
fn template() -> Command {
    let mut helm = tool("helm");
    helm.args(["template", "orders", "--kube-version", "1.27.0"]).arg(chart());
    helm.args(["--set", "image.repository=registry.example/walpost"]);
    helm
}

/// Renders and validates the chart, and returns the manifests by kind. The dashboard's ConfigMap has the key
/// `Dashboard`.
#[track_caller]
fn render(values: &str) -> HashMap<String, Value> {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("values.yaml");
    fs::write(&file, values).expect("the values");
    said(tool("helm").args(["lint", "--strict", "--values"]).arg(&file).arg(chart()));
    let manifests = said(template().args(["--namespace", "shop", "--values"]).arg(&file));
    let mut check = tool("check").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the check");
    check.stdin.take().expect("its input").write_all(manifests.as_bytes()).expect("a reader");
    let checked = check.wait_with_output().expect("its end");
    assert!(checked.status.success(), "Kubernetes would reject a manifest");
    let lines = String::from_utf8(checked.stdout).expect("JSON");
    let manifest = |line: &str| serde_json::from_str::<Value>(line).expect("JSON");
    let kind = |one: &Value| match one["data"].get("walpost.json") {
        Some(_) => "Dashboard".to_owned(),
        None => one["kind"].as_str().expect("a kind").to_owned(),
    };
    lines.lines().map(manifest).map(|one| (kind(&one), one)).collect()
}

/// Checks that the binary accepts the pod's configuration file and environment variables, without starting a relay.
#[track_caller]
fn assert_accepted(manifests: &HashMap<String, Value>) {
    let folder = tempfile::tempdir().expect("a folder");
    let place = |path: &str| folder.path().join(path.trim_start_matches('/'));
    let write = |path: &Path, text: &str| {
        fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        fs::write(path, text).expect("a file");
    };
    let config = manifests["ConfigMap"]["data"]["walpost.toml"].as_str().expect("the settings");
    write(&place("/etc/walpost/walpost.toml"), config);
    let mut check = walpost();
    check.args(["config", "check"]).env_clear();
    for variable in container(manifests)["env"].as_array().expect("variables") {
        let (name, value) = (variable["name"].as_str().expect("a name"), variable["value"].as_str().expect("a value"));
        if name.ends_with("_FILE") {
            write(&place(value), "postgres://relay@db/shop");
        }
        let is_path = name.ends_with("_FILE") || name == "WALPOST_CONFIG";
        check.env(name, if is_path { place(value).into_os_string() } else { value.into() });
    }
    assert_eq!(said(&mut check), "OK\n");
}

fn container(manifests: &HashMap<String, Value>) -> &Value {
    &manifests["Deployment"]["spec"]["template"]["spec"]["containers"][0]
}

#[test]
#[ignore = "builds helm; run with `make packaging`"]
fn the_default_values_run_a_relay_and_a_standby() {
    let manifests = render("");
    let mut kinds: Vec<&str> = manifests.keys().map(String::as_str).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, ["ConfigMap", "Deployment", "PodDisruptionBudget"]);
    assert_accepted(&manifests);

    let (deployment, container) = (&manifests["Deployment"]["spec"], container(&manifests));
    let pod = &deployment["template"]["spec"];
    assert_eq!(deployment["replicas"], 2);
    assert_eq!(pod["terminationGracePeriodSeconds"], 45);
    assert_eq!(pod["enableServiceLinks"], false, "variables of a Service called walpost would be refused");
    assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
    assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
    assert_eq!(container["securityContext"]["readOnlyRootFilesystem"], true);
    assert_eq!(container["securityContext"]["capabilities"]["drop"][0], "ALL");
    assert_eq!(container["livenessProbe"]["httpGet"]["path"], "/livez");
    assert_eq!(container["readinessProbe"]["httpGet"]["path"], "/readyz");
    let variables = container["env"].as_array().expect("variables");
    let listens = variables.iter().find(|variable| variable["name"] == "WALPOST_HTTP").expect("an address");
    assert_eq!(listens["value"], "0.0.0.0:9464", "on loopback no probe would reach it");
    let selector = &deployment["selector"]["matchLabels"];
    assert_eq!(&manifests["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"], selector);
}

#[test]
#[ignore = "builds helm; run with `make packaging`"]
fn optional_values_appear_in_the_manifests() {
    let manifests = render(ALL_OF_IT);
    assert_eq!(manifests.len(), 8, "{:?}", manifests.keys());
    assert_accepted(&manifests);
    let pod = &manifests["Deployment"]["spec"]["template"]["spec"];
    assert_eq!(pod["terminationGracePeriodSeconds"], 120);
    let image = format!("registry.example/walpost:20261225@sha256:{}", "0123456789abcdef".repeat(4));
    assert_eq!(pod["containers"][0]["image"], image);
    assert_eq!(pod["containers"][0]["envFrom"][0]["configMapRef"]["name"], "more");
    assert_eq!(pod["initContainers"][0]["name"], "proxy");
    assert_eq!(pod["topologySpreadConstraints"][0]["labelSelector"], manifests["Deployment"]["spec"]["selector"]);
    assert_eq!(manifests["ServiceAccount"]["metadata"]["name"], pod["serviceAccountName"]);
    let job = &manifests["PodMonitor"]["spec"]["podMetricsEndpoints"][0]["relabelings"][0];
    assert_eq!((&job["targetLabel"], &job["replacement"]), (&"job".into(), &"shop/relay-walpost".into()));
    assert_eq!(manifests["PodMonitor"]["spec"]["podTargetLabels"][0], "team");
    let groups = manifests["PrometheusRule"]["spec"]["groups"].as_array().expect("groups");
    let rules: Vec<_> = groups.iter().flat_map(|group| group["rules"].as_array().expect("rules")).collect();
    let rule = rules.iter().find(|rule| rule["alert"] == "WalpostSlotLost").expect("the first alert");
    assert_eq!(rule["annotations"]["runbook_url"], "https://wiki.example/walpost#walpostslotlost");
    let dashboard = fs::read_to_string(repository().join("deploy/grafana/walpost.json")).expect("the dashboard");
    assert_eq!(manifests["Dashboard"]["data"]["walpost.json"], dashboard);
    assert_eq!(pod["containers"][0]["ports"][0]["containerPort"], 9000);
    assert_eq!(manifests["PodMonitor"]["metadata"]["labels"]["release"], "prometheus");
    assert_eq!(manifests["NetworkPolicy"]["spec"]["policyTypes"], serde_json::json!(["Ingress", "Egress"]));

    let manifests = render(NEXT_TO_NOTHING);
    assert_accepted(&manifests);
    assert!(!manifests.contains_key("PodDisruptionBudget"));
    assert_eq!(manifests["NetworkPolicy"]["spec"]["policyTypes"], serde_json::json!(["Ingress"]));
}

#[test]
#[ignore = "builds helm; run with `make packaging`"]
fn tls_and_a_token_switch_the_probes_and_the_pod_monitor_however_they_are_set() {
    let by_values = "http: {token: {secretName: a}, tls: {secretName: b, serverName: c}}";
    let by_settings =
        "secret: {files: {WALPOST_HTTP_TOKEN: token}}\nconfig: |\n  [http]\n  tls_certificate = '/tls.crt'";
    let commented_out = "config: |\n  [http]\n  # tls_certificate = '/tls.crt'";
    for (values, is_secured) in [(by_values, true), (by_settings, true), (commented_out, false)] {
        let manifests = render(&format!("podMonitor: {{enabled: true}}\n{values}"));
        let endpoint = &manifests["PodMonitor"]["spec"]["podMetricsEndpoints"][0];
        for probe in ["livenessProbe", "readinessProbe"] {
            assert_eq!(container(&manifests)[probe]["httpGet"]["scheme"] == "HTTPS", is_secured, "{values}");
        }
        assert_eq!(endpoint["scheme"] == "https", is_secured, "{values}");
        assert_eq!(endpoint["authorization"]["credentials"]["key"] == "token", is_secured, "{values}");
    }
}

#[test]
#[ignore = "builds helm; run with `make packaging`"]
fn unknown_and_invalid_values_are_refused() {
    for wrong in [
        "replica=3",
        "http.prot=1",
        "replicas=-1",
        "shutdownTimeoutSeconds=25s",
        "secret.files.DATABASE_URL=url",
        "secret.files.WALPOST_DATABASE_URL_FILE=url",
    ] {
        let refused = output(template().args(["--set", wrong]));
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(
            !refused.status.success() && why.contains("don't meet the specifications of the schema"),
            "{wrong}: {why}"
        );
    }
}
