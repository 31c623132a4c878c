//! Installs the chart with Helm on a real API server with the real controllers. `make packaging` runs these tests.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use yaml_rust2::YamlLoader;

use super::chart::{ALL_OF_IT, chart};
use super::cluster::{Namespace, free_ports, wait_some};
use super::{output, said, walpost};

const IMAGE: &str = "--set image.repository=registry.example/walpost";

/// Writes a chart `shop` that depends on `walpost` under each alias.
fn parent_chart(folder: &Path, walpost: &Path, aliases: &[&str]) {
    let _ = fs::remove_dir_all(folder.join("charts"));
    fs::create_dir_all(folder.join("charts")).expect("a folder");
    said(Command::new("cp").arg("-R").arg(walpost).arg(folder.join("charts")));
    let dependency =
        |alias| json!({ "name": "walpost", "version": "*", "alias": alias, "condition": format!("{alias}.enabled") });
    let dependencies: Vec<Value> = aliases.iter().map(dependency).collect();
    let metadata = json!({ "apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": dependencies });
    fs::write(folder.join("Chart.yaml"), metadata.to_string()).expect("a file");
}

/// Returns the pods that a Deployment's selector matches.
fn selected(namespace: &Namespace, deployment: &str) -> Vec<String> {
    let deployment = namespace.get(&format!("deployment {deployment}"));
    let labels = deployment["spec"]["selector"]["matchLabels"].as_object().expect("labels");
    let labels = labels.iter().map(|(name, value)| format!("{name}={}", value.as_str().expect("a string")));
    namespace.names(&format!("pods --selector {}", labels.collect::<Vec<_>>().join(",")))
}

/// Checks that after an upgrade, the Deployment's only ready pod remains until its successor is ready.
#[track_caller]
fn assert_rolls_without_a_gap(namespace: &Namespace, deployment: &str, old: &str) {
    let new = wait_some("a new pod", || namespace.names("pods").into_iter().find(|pod| pod != old));
    wait_some("the controller to keep the old pod beside the new one", || {
        let deployment = namespace.get(&format!("deployment {deployment}"));
        assert!(namespace.names("pods").iter().any(|pod| pod == old), "the only ready pod was removed");
        let status = &deployment["status"];
        (status["replicas"] == 2 && status["updatedReplicas"] == 1 && status["availableReplicas"] == 1).then_some(())
    });
    namespace.mark_ready(&new);
    assert_eq!(namespace.wait_pods(1), [new]);
}

fn only_pod_ready(namespace: &Namespace, deployment: &str) -> String {
    let pod = namespace.wait_pods(1).remove(0);
    namespace.mark_ready(&pod);
    said(&mut namespace.kubectl(&format!("rollout status deployment/{deployment} --timeout 5m")));
    pod
}

#[test]
#[ignore = "starts a Kubernetes control plane; run with `make packaging`"]
fn a_rolling_update_keeps_the_old_pod_until_the_new_one_is_ready() {
    let namespace = Namespace::create("rolling");
    let refused = output(namespace.helm("install orders").arg(chart()));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("image.repository is required"), "{refused:?}");

    let notes = said(namespace.helm(&format!("install orders {IMAGE} --set replicas=1")).arg(chart()));
    assert!(notes.contains("exec deploy/orders-walpost -- walpost status"), "{notes}");
    let old = only_pod_ready(&namespace, "orders-walpost");
    said(namespace.helm("upgrade orders --reuse-values --set image.tag=20261225").arg(chart()));
    assert_rolls_without_a_gap(&namespace, "orders-walpost", &old);
    assert_eq!(
        namespace.get("pods")["items"][0]["spec"]["containers"][0]["image"],
        "registry.example/walpost:20261225"
    );
}

#[test]
#[ignore = "starts a Kubernetes control plane; run with `make packaging`"]
fn two_aliases_in_one_release_are_two_relays_beside_the_parent() {
    let (namespace, folder) = (Namespace::create("subcharts"), tempfile::tempdir().expect("a folder"));
    parent_chart(folder.path(), &chart(), &["orders", "billing", "unused"]);
    let own =
        said(&mut namespace.kubectl("create deployment orders --image shop --replicas 0 --dry-run=client -o yaml"));
    fs::create_dir(folder.path().join("templates")).expect("a folder");
    fs::write(folder.path().join("templates/own.yaml"), own).expect("a file");
    let values = "--set orders.image.repository=a,billing.image.repository=b,billing.enabled=true,unused.enabled=false";
    // The release has the name of an alias, and the parent's own Deployment has that name too.
    said(namespace.helm(&format!("install orders {values}")).arg(folder.path()));
    assert_eq!(namespace.names("deployments"), ["orders", "orders-billing", "orders-orders"]);
    let pods = namespace.wait_pods(4);
    assert_eq!([selected(&namespace, "orders-billing"), selected(&namespace, "orders-orders")].concat(), pods);
}

#[test]
#[ignore = "starts a Kubernetes control plane; run with `make packaging`"]
fn each_shard_gets_its_own_pods_and_every_value_is_admitted() {
    let (namespace, folder) = (Namespace::create("shards"), tempfile::tempdir().expect("a folder"));
    let file = folder.path().join("values.yaml");
    fs::write(&file, ALL_OF_IT).expect("the values");
    said(&mut namespace.kubectl("create priorityclass high --value 1000"));
    // The Prometheus operator's kinds are not installed; `chart` checks them against the operator's types.
    let values = "--set shards=2,replicas=2,podMonitor.enabled=false,prometheusRule.enabled=false";
    said(namespace.helm(&format!("install orders {values} --values")).arg(file).arg(chart()));
    namespace.wait_pods(4);
    for shard in ["0", "1"] {
        let pods = selected(&namespace, &format!("relay-shard-{shard}"));
        assert_eq!(pods.len(), 2, "{pods:?}");
        let pod = namespace.get(&format!("pod {}", pods[0]))["spec"].take();
        let variables = pod["containers"][0]["env"].as_array().expect("variables");
        assert!(variables.contains(&json!({ "name": "WALPOST_SHARD", "value": shard })), "{variables:?}");
        assert_eq!(pod["securityContext"].get("runAsUser"), None, "OpenShift assigns it");
        assert_eq!(pod["serviceAccountName"], "relay");
    }
}

/// A walpost process with the variables and volumes of a pod. It is killed when this is dropped.
struct LocalPodProcess(Child);

impl LocalPodProcess {
    fn start(namespace: &Namespace, pod: &Value, root: &Path) -> LocalPodProcess {
        let list = |value: &Value| value.as_array().expect("a list").clone();
        let text = |value: &Value| value.as_str().expect("a string").to_owned();
        let inside = |path: &str| root.join(path.trim_start_matches('/'));
        let container = &pod["containers"][0];
        for mount in list(&container["volumeMounts"]) {
            let volume =
                list(&pod["volumes"]).into_iter().find(|volume| volume["name"] == mount["name"]).expect("a volume");
            let source = match volume.get("secret") {
                Some(secret) => format!("secret/{}", text(&secret["secretName"])),
                None => format!("configmap/{}", text(&volume["configMap"]["name"])),
            };
            let folder = inside(&text(&mount["mountPath"]));
            fs::create_dir_all(&folder).expect("a folder");
            for key in namespace.get(&source)["data"].as_object().expect("data").keys() {
                fs::write(folder.join(key), content(namespace, &source, key)).expect("a file");
            }
        }
        let mut relay = walpost();
        relay.args(list(&container["args"]).iter().map(text)).env_clear().stderr(Stdio::null());
        for variable in list(&container["env"]) {
            let value = text(&variable["value"]);
            relay.env(text(&variable["name"]), if value.starts_with('/') { inside(&value) } else { value.into() });
        }
        LocalPodProcess(relay.spawn().expect("the built binary"))
    }
}

impl Drop for LocalPodProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn content(namespace: &Namespace, source: &str, key: &str) -> String {
    let stored = namespace.get(source)["data"][key].as_str().expect("the key").to_owned();
    if !source.starts_with("secret/") {
        return stored;
    }
    String::from_utf8(openssl::base64::decode_block(&stored).expect("base64")).expect("text")
}

#[test]
#[ignore = "starts a Kubernetes control plane; run with `make packaging`"]
fn with_a_token_and_tls_the_probes_and_the_pod_monitor_reach_the_relay() {
    let (namespace, folder) = (Namespace::create("secured"), tempfile::tempdir().expect("a folder"));
    let issued = rcgen::generate_simple_self_signed(["relay.example".to_owned()]).expect("a certificate");
    let (certificate, key) = (issued.cert.pem(), issued.signing_key.serialize_pem());
    let files = [("tls.crt", &certificate), ("ca.crt", &certificate), ("tls.key", &key)];
    let literals = files.map(|(name, pem)| format!("--from-literal={name}={pem}"));
    said(namespace.kubectl("create secret generic admin-tls").args(literals));
    said(&mut namespace.kubectl("create secret generic admin --from-literal=bearer=a-long-enough-test-token"));
    said(
        &mut namespace.kubectl("create secret generic walpost --from-literal=database-url=postgres://127.0.0.1:1/app"),
    );
    let [port] = free_ports();
    let values = format!(
        "orders {} {IMAGE} --set replicas=1,http.address=127.0.0.1,http.port={port} \
         --set config=kafka.brokers='127.0.0.1:1' \
         --set http.token.secretName=admin,http.token.key=bearer,\
         http.tls.secretName=admin-tls,http.tls.serverName=relay.example",
        chart().display()
    );
    said(&mut namespace.helm(&format!("install {values}")));
    let pod = namespace.get(&format!("pod {}", namespace.wait_pods(1)[0]))["spec"].take();
    let mut running = LocalPodProcess::start(&namespace, &pod, folder.path());

    let code = |url: String, options: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--output", "/dev/null", "--write-out", "%{http_code}"]);
        String::from_utf8(output(curl.args(options).arg(url)).stdout).expect("text")
    };
    // A kubelet does not verify the certificate.
    let probe = |name: &str| {
        let text = |field: &str| pod["containers"][0][name]["httpGet"][field].as_str().expect("a string");
        code(format!("{}://127.0.0.1:{port}{}", text("scheme"), text("path")), &["--insecure"])
    };
    wait_some("the liveness probe to pass", || {
        assert!(running.0.try_wait().expect("a status").is_none(), "walpost refused the pod's settings");
        (probe("livenessProbe") == "200").then_some(())
    });
    assert_eq!(probe("readinessProbe"), "503", "no broker runs");

    let template = format!("template {values} --set podMonitor.enabled=true --show-only templates/podmonitor.yaml");
    let monitor = YamlLoader::load_from_str(&said(&mut namespace.helm(&template))).expect("YAML").remove(0);
    let endpoint = &monitor["spec"]["podMetricsEndpoints"][0];
    let text = |value: &yaml_rust2::Yaml| value.as_str().expect("a string").to_owned();
    let secret =
        |at: &yaml_rust2::Yaml| content(&namespace, &format!("secret/{}", text(&at["name"])), &text(&at["key"]));
    let (ca, name) = (folder.path().join("ca.crt"), text(&endpoint["tlsConfig"]["serverName"]));
    fs::write(&ca, secret(&endpoint["tlsConfig"]["ca"]["secret"])).expect("a file");
    let url = format!("{}://{name}:{port}{}", text(&endpoint["scheme"]), text(&endpoint["path"]));
    // Prometheus asks for the pod's address, and uses the name only to verify the certificate.
    let (address, host) = (format!("{name}:{port}:127.0.0.1"), format!("Host: 127.0.0.1:{port}"));
    let tls = ["--cacert", ca.to_str().expect("a plain path"), "--resolve", &address, "--header", &host];
    let token = secret(&endpoint["authorization"]["credentials"]);
    assert_eq!(code(url.clone(), &tls), "401");
    assert_eq!(code(url, &[&tls[..], &["--oauth2-bearer", &token]].concat()), "200");
}
