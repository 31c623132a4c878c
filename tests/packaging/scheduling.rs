//! Checks where a real scheduler puts the chart's pods. `make packaging` runs this test.

use std::fs;
use std::process::Child;

use serde_json::{Value, json};

use super::chart::chart;
use super::cluster::{Namespace, wait_some};
use super::said;

/// A scheduler that stops with the test.
struct Scheduler(Child);

impl Drop for Scheduler {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
#[ignore = "starts a Kubernetes control plane; run with `make packaging`"]
fn the_standby_runs_on_another_node_and_in_another_zone_if_there_is_one() {
    let (namespace, folder) = (Namespace::create("scheduling"), tempfile::tempdir().expect("a folder"));
    let _scheduler = Scheduler(namespace.scheduler().spawn().expect("kube-scheduler"));
    let saved = |value: Value| {
        let path = folder.path().join("input.json");
        fs::write(&path, value.to_string()).expect("a file");
        path
    };
    for (pool, zones) in [("plain", &["", ""][..]), ("mixed", &["a", ""]), ("zoned", &["a", "a", "b"])] {
        for (index, zone) in zones.iter().enumerate() {
            let name = format!("{pool}-{index}");
            let mut labels = json!({ "kubernetes.io/hostname": name, "pool": pool });
            if !zone.is_empty() {
                labels["topology.kubernetes.io/zone"] = json!(zone);
            }
            // The last node is the smallest, so only spreading puts a pod there.
            let size = if index + 1 == zones.len() { 1 } else { 64 };
            let capacity = json!({ "cpu": size, "memory": format!("{size}Gi"), "pods": 10 });
            // A new node has the taint `not-ready`, which keeps the pods of the other tests away.
            said(namespace.kubectl("create --filename").arg(saved(json!({
                "apiVersion": "v1", "kind": "Node", "metadata": { "name": name, "labels": labels },
                "status": { "capacity": capacity, "allocatable": capacity }
            }))));
        }
        // The pool is chosen with `affinity`, which must survive the chart's additions.
        let terms = json!([{ "matchExpressions": [{ "key": "pool", "operator": "In", "values": [pool] }] }]);
        let in_pool = json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": terms } });
        said(namespace.helm(&format!("install {pool}")).arg(chart()).arg("--values").arg(saved(json!({
            "image": { "repository": "registry.example/walpost" },
            "affinity": { "nodeAffinity": in_pool }, "tolerations": [{ "operator": "Exists" }]
        }))));
        let nodes = wait_some("two scheduled pods", || {
            let pods = namespace.get(&format!("pods --selector app.kubernetes.io/instance={pool}"));
            let nodes = pods["items"].as_array()?.iter().filter_map(|pod| pod["spec"]["nodeName"].as_str());
            Some(Vec::from_iter(nodes.map(str::to_owned))).filter(|nodes| nodes.len() == 2)
        });
        assert!(nodes.iter().all(|node| node.starts_with(pool)), "{nodes:?}");
        assert!(nodes[0] != nodes[1] && nodes.contains(&format!("{pool}-{}", zones.len() - 1)), "{nodes:?}");
    }
}
