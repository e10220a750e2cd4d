//! The servers' pods find each other by name, and continue when a pod returns at another address.

use crate::kubelets::{Kubelets, LIMIT, Pod};
use holdfast_tests::chart::{can_render, objects};
use holdfast_tests::command::{holdfast, must};
use holdfast_tests::{can_mount, note, until};
use serde_json::Value;
use std::process::Command;
use std::time::Instant;

#[test]
fn server_pods_find_each_other_after_moving() {
    let name = "pods::server_pods_find_each_other_after_moving";
    if !can_mount(name, &["unshare", "setpriv", "ip"]) || !can_render(name) {
        return;
    }
    let chart = objects(&[]);
    let pods = Pod::all(&chart);
    let mut kubelets = Kubelets::new(&pods);
    // As docs/guide/kubernetes.md describes.
    let (program, cluster) = (holdfast().expect("built"), kubelets.folder.join("cluster"));
    must(Command::new(&program).arg("init").arg(&cluster).args(["--kubernetes", "holdfast"]), LIMIT).expect("made");
    let secrets = must(Command::new(&program).arg("secrets").arg(&cluster), LIMIT).expect("printed");
    let secrets: Value = serde_json::from_str(&secrets).expect("JSON");
    for secret in secrets["items"].as_array().expect("a list") {
        let name = secret["metadata"]["name"].as_str().expect("a name");
        kubelets.secrets.insert(name.to_owned(), secret["stringData"].clone());
    }

    let begun = Instant::now();
    for pod in &pods {
        kubelets.start(pod, &pod.name);
    }
    kubelets.wait_healthy();
    let formed = begun.elapsed();
    for pod in &pods {
        let ports = pod.spec()["containers"][0]["ports"].as_array().expect("ports").iter();
        let port = ports.filter(|port| port["name"] == "telemetry").find_map(|port| port["containerPort"].as_u64());
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
            let path = pod.spec()["containers"][0][probe]["httpGet"]["path"].as_str().expect("a path");
            let url = format!("http://{}:{}{path}", pod.host(), port.expect("a port"));
            let ask = format!("python3 -c \"import urllib.request; urllib.request.urlopen('{url}', timeout=5)\"");
            until(&url, LIMIT, || kubelets.run(&ask)).expect("the probe is answered");
        }
    }

    // One pod of each kind loses its node, and returns on another node with its disk.
    let begun = Instant::now();
    for (pod, host) in [(&pods[0], "spare-1"), (pods.last().expect("pods"), "spare-2")] {
        kubelets.pods.get_mut(&pod.name).expect("it runs").kill().expect("killed");
        kubelets.network.plug(&pod.name, false).expect("unplugged");
        kubelets.start(pod, host);
        kubelets.pods.get_mut(&pod.name).expect("it runs").wait_ready(LIMIT).expect("ready at its new address");
    }
    kubelets.wait_healthy();
    note(&format!("pods found each other after {formed:.1?}, and two that moved after {:.1?}", begun.elapsed()));
}
