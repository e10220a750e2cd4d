//! The servers' pods, run as a kubelet would: with their own network and file system, the manifest's user, its Secret
//! and disk mounts, and nothing else writable. They find each other by name, and continue when a pod returns at another
//! address.

use holdfast_tests::chart::{can_render, objects};
use holdfast_tests::command::{holdfast, must, quote, shell};
use holdfast_tests::namespaces::Network;
use holdfast_tests::process::Process;
use holdfast_tests::{Janitor, can_mount, note, until};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
/// Hosts in addition to one per pod, for moved pods and for the administrator.
const SPARE: [&str; 3] = ["spare-1", "spare-2", "admin"];

/// A small simulated Kubernetes cluster.
struct Kubelets {
    folder: PathBuf,
    network: Network,
    secrets: BTreeMap<String, Value>,
    /// The address of each pod's name.
    names: BTreeMap<String, String>,
    pods: BTreeMap<String, Process>,
    janitor: Janitor,
}

/// A pod of a StatefulSet, with its per-pod values filled in.
struct Pod<'a> {
    set: &'a Value,
    name: String,
}

impl Pod<'_> {
    fn of(set: &Value) -> Vec<Pod<'_>> {
        let (start, count) =
            (set["spec"]["ordinals"]["start"].as_u64().expect("a number"), set["spec"]["replicas"].as_u64());
        let name = set["metadata"]["name"].as_str().expect("a name");
        (start..start + count.expect("a number")).map(|n| Pod { set, name: format!("{name}-{n}") }).collect()
    }

    fn spec(&self) -> &Value {
        &self.set["spec"]["template"]["spec"]
    }

    /// The pod's DNS name, as the service defines it.
    fn host(&self) -> String {
        let service = self.set["spec"]["serviceName"].as_str().expect("a service");
        format!("{}.{service}.{}.svc", self.name, self.set["metadata"]["namespace"].as_str().expect("a namespace"))
    }
}

impl Kubelets {
    /// Writes the files of a pod's Secret, and returns the pod's mounts.
    fn volumes(&self, pod: &Pod<'_>) -> Vec<(PathBuf, String)> {
        let container = &pod.spec()["containers"][0];
        let mounts = container["volumeMounts"].as_array().expect("mounts").iter();
        // The host's own `/var/tmp` stands in for that empty directory.
        mounts
            .filter(|mount| mount["mountPath"] != "/var/tmp")
            .map(|mount| {
                let at = self.folder.join(&pod.name).join(mount["name"].as_str().expect("a name"));
                std::fs::create_dir_all(&at).expect("made");
                let volumes = pod.spec()["volumes"].as_array().expect("volumes");
                let secret =
                    volumes.iter().find(|volume| volume["name"] == mount["name"]).map(|volume| &volume["secret"]);
                if let Some(secret) = secret {
                    let data = &self.secrets[secret["secretName"].as_str().expect("a name")]["stringData"];
                    for item in secret["items"].as_array().expect("items") {
                        let (key, path) =
                            (item["key"].as_str().expect("a key"), item["path"].as_str().expect("a path"));
                        let Some(text) = data[key].as_str() else {
                            assert!(!key.starts_with(&format!("{}.", pod.name)), "the Secret has no {key}");
                            continue;
                        };
                        let path = at.join(path);
                        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
                        std::fs::write(path, text).expect("written");
                    }
                }
                let below = mount["subPathExpr"].as_str().unwrap_or_default().replace("$(POD_NAME)", &pod.name);
                (at.join(below), mount["mountPath"].as_str().expect("a path").to_owned())
            })
            .collect()
    }

    /// Starts a pod on a host, and points its name there.
    fn start(&mut self, pod: &Pod<'_>, host: &str) {
        self.names.insert(pod.host(), self.network.address(host).expect("a host"));
        self.publish_names();
        let user = pod.spec()["securityContext"]["runAsUser"].as_u64().expect("a user");
        let volumes = self.volumes(pod);
        let image = self.folder.join(&pod.name).join("image");
        let mut script = String::new();
        // The parents of the mount points belong to the image, and are otherwise empty.
        for parent in volumes.iter().map(|(_, to)| Path::new(to).parent().expect("a folder")).collect::<BTreeSet<_>>() {
            let own = image.join(parent.strip_prefix("/").expect("absolute"));
            std::fs::create_dir_all(&own).expect("made");
            script += &format!("mount --bind {} {} && ", quote(&own), quote(parent));
        }
        for (from, to) in &volumes {
            std::fs::create_dir_all(image.join(to.trim_start_matches('/'))).expect("made");
            shell(&format!("chown -R {user}:{user} {}", quote(from)), LIMIT).expect("given");
            script += &format!("mount --bind {} {to} && ", quote(from));
        }
        std::fs::write(image.join("etc/nsswitch.conf"), "hosts: files\n").expect("written");
        std::fs::write(image.join("etc/hosts"), "").expect("written");
        script += &format!("mount --bind {} /etc/hosts && ", quote(self.folder.join("hosts")));
        // Put the binary into the read-only image, over a program that the pod does not need.
        script += &format!(
            "mount --bind {} /usr/bin/true && mount -o remount,bind,ro / && \
             exec setpriv --reuid={user} --regid={user} --clear-groups --no-new-privs --bounding-set=-all /usr/bin/true \"$@\"",
            quote(holdfast().expect("built"))
        );
        let mut words = self.network.on(host).expect("a host");
        words.extend(["unshare", "--mount", "--propagation=private", "sh", "-c", &script, "sh"].map(str::to_owned));
        let container = &pod.spec()["containers"][0];
        words.extend(
            container["args"].as_array().expect("words").iter().map(|word| word.as_str().expect("a word").to_owned()),
        );
        let mut process = Process::new(&pod.name, words, &self.folder.join(format!("{}.log", pod.name)), &self.janitor);
        process.start().expect("started");
        self.pods.insert(pod.name.clone(), process);
    }

    fn publish_names(&self) {
        let lines: String = self.names.iter().map(|(name, address)| format!("{address} {name}\n")).collect();
        // Write in place, because the file is bind-mounted.
        std::fs::write(self.folder.join("hosts"), format!("127.0.0.1 localhost\n{lines}")).expect("written");
    }

    /// Runs a command on the administrator's host, which resolves the same names.
    fn run(&self, line: &str) -> anyhow::Result<String> {
        let mut words = self.network.on("admin").expect("a host");
        let script = format!("mount --bind {} /etc/hosts && {line}", quote(self.folder.join("hosts")));
        words.extend(["unshare", "--mount", "--propagation=private", "sh", "-c", &script].map(str::to_owned));
        must(Command::new(&words[0]).args(&words[1..]), LIMIT)
    }

    fn wait_healthy(&self) {
        let ask = format!(
            "{} admin --cluster {}/cluster/cluster.toml status",
            quote(holdfast().expect("built")),
            quote(&self.folder)
        );
        let healthy = until("a healthy cluster", LIMIT, || self.run(&ask));
        if let Err(error) = healthy {
            let logs: Vec<String> = self.pods.values().map(Process::log_tail).collect();
            panic!("{error:#}\n{}", logs.join("\n"));
        }
    }
}

#[test]
fn server_pods_find_each_other_after_moving() {
    let name = "pods::server_pods_find_each_other_after_moving";
    if !can_mount(name, &["unshare", "setpriv", "ip"]) || !can_render(name) {
        return;
    }
    let janitor = Janitor::start().expect("bash");
    let folder = holdfast_tests::cluster::temporary_folder("pods", None, &janitor).expect("made");
    // As docs/kubernetes.md describes.
    let (program, cluster) = (holdfast().expect("built"), folder.join("cluster"));
    must(Command::new(&program).arg("init").arg(&cluster).args(["--kubernetes", "holdfast"]), LIMIT).expect("made");
    let secrets = must(Command::new(&program).arg("secrets").arg(&cluster), LIMIT).expect("printed");
    let secrets: Value = serde_json::from_str(&secrets).expect("JSON");
    let by_name = |secret: &Value| (secret["metadata"]["name"].as_str().expect("a name").to_owned(), secret.clone());
    let secrets = secrets["items"].as_array().expect("a list").iter().map(by_name).collect();

    let sets: Vec<Value> = objects(&[]).into_iter().filter(|object| object["kind"] == "StatefulSet").collect();
    let pods: Vec<Pod<'_>> = sets.iter().flat_map(Pod::of).collect();
    let hosts: Vec<String> = pods.iter().map(|pod| pod.name.clone()).chain(SPARE.map(str::to_owned)).collect();
    let network = Network::create(&hosts, &janitor).expect("hosts");
    let (names, running) = (BTreeMap::new(), BTreeMap::new());
    let mut kubelets = Kubelets { folder, network, secrets, names, pods: running, janitor };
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
