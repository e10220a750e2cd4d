//! The servers' pods, run as a kubelet would: with their own network and file system, the manifest's user, its Secret
//! and disk mounts, and nothing else writable.

use holdfast_tests::command::{holdfast, must, quote, shell};
use holdfast_tests::namespaces::Network;
use holdfast_tests::process::Process;
use holdfast_tests::{Janitor, until};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub const LIMIT: Duration = Duration::from_secs(60);
/// Hosts in addition to one per pod, for moved pods and for the administrator.
const SPARE: [&str; 3] = ["spare-1", "spare-2", "admin"];

/// A small simulated Kubernetes cluster.
pub struct Kubelets {
    pub folder: PathBuf,
    pub network: Network,
    /// The text of each key of each Secret.
    pub secrets: BTreeMap<String, Value>,
    /// The address of each pod's name.
    names: BTreeMap<String, String>,
    pub pods: BTreeMap<String, Process>,
    pub janitor: Janitor,
}

/// A pod of a StatefulSet, with its per-pod values filled in.
pub struct Pod<'a> {
    set: &'a Value,
    pub name: String,
}

impl Pod<'_> {
    /// The pods of all StatefulSets among these objects.
    pub fn all(objects: &[Value]) -> Vec<Pod<'_>> {
        objects.iter().filter(|object| object["kind"] == "StatefulSet").flat_map(Pod::of).collect()
    }

    fn of(set: &Value) -> Vec<Pod<'_>> {
        let (start, count) =
            (set["spec"]["ordinals"]["start"].as_u64().expect("a number"), set["spec"]["replicas"].as_u64());
        let name = set["metadata"]["name"].as_str().expect("a name");
        (start..start + count.expect("a number")).map(|n| Pod { set, name: format!("{name}-{n}") }).collect()
    }

    pub fn spec(&self) -> &Value {
        &self.set["spec"]["template"]["spec"]
    }

    /// The pod's DNS name, as the service defines it.
    pub fn host(&self) -> String {
        let service = self.set["spec"]["serviceName"].as_str().expect("a service");
        format!("{}.{service}.{}.svc", self.name, self.set["metadata"]["namespace"].as_str().expect("a namespace"))
    }
}

impl Kubelets {
    /// Makes a host for each pod, and starts nothing.
    pub fn new(pods: &[Pod<'_>]) -> Self {
        let janitor = Janitor::start().expect("bash");
        let folder = holdfast_tests::cluster::temporary_folder("pods", None, &janitor).expect("made");
        let hosts: Vec<String> = pods.iter().map(|pod| pod.name.clone()).chain(SPARE.map(str::to_owned)).collect();
        let network = Network::create(&hosts, &janitor).expect("hosts");
        let kubelets =
            Self { folder, network, secrets: BTreeMap::new(), names: BTreeMap::new(), pods: BTreeMap::new(), janitor };
        kubelets.publish_names();
        kubelets
    }

    /// Removes the files that a pod has started with, as a kubelet does when any key of their Secret changes.
    pub fn outdate_secret(&self, pod: &Pod<'_>) {
        std::fs::remove_dir_all(self.folder.join(&pod.name).join("config")).expect("removed");
    }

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
                    let data = &self.secrets[secret["secretName"].as_str().expect("a name")];
                    for item in secret["items"].as_array().expect("items") {
                        let (key, path) =
                            (item["key"].as_str().expect("a key"), item["path"].as_str().expect("a path"));
                        // A server that was added has no signing key. A kubelet mounts a folder in its place.
                        if data[key].is_null()
                            && key.ends_with(".ca.key")
                            && data["holdfast-metadata-1.ca.key"].is_string()
                        {
                            std::fs::create_dir_all(at.join(path)).expect("made");
                            continue;
                        }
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
    pub fn start(&mut self, pod: &Pod<'_>, host: &str) {
        self.names.insert(pod.host(), self.network.address(host).expect("a host"));
        self.publish_names();
        let user = pod.spec()["securityContext"]["runAsUser"].as_u64().expect("a user");
        let volumes = self.volumes(pod);
        let image = self.folder.join(&pod.name).join("image");
        let mut script = String::new();
        // The parents of the mount points belong to the image, and are otherwise empty.
        for parent in ["/etc", "/var/lib"] {
            let own = image.join(parent.trim_start_matches('/'));
            std::fs::create_dir_all(&own).expect("made");
            script += &format!("mount --bind {} {} && ", quote(&own), quote(parent));
        }
        for (from, to) in &volumes {
            let point = image.join(to.trim_start_matches('/'));
            if from.is_file() {
                std::fs::create_dir_all(point.parent().expect("a folder")).expect("made");
                std::fs::write(point, "").expect("written");
            } else {
                std::fs::create_dir_all(point).expect("made");
            }
            shell(&format!("chown -R {user}:{user} {}", quote(from)), LIMIT).expect("given");
            let access = if to.starts_with("/etc") { "ro" } else { "rw" };
            script += &format!("mount --bind -o {access} {} {to} && ", quote(from));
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

    /// The words that run a shell's line on the administrator's host, which resolves the same names.
    pub fn words(&self, line: &str) -> Vec<String> {
        let mut words = self.network.on("admin").expect("a host");
        let script = format!("mount --bind {} /etc/hosts && {line}", quote(self.folder.join("hosts")));
        words.extend(["unshare", "--mount", "--propagation=private", "sh", "-c", &script].map(str::to_owned));
        words
    }

    /// Runs a line there.
    pub fn run(&self, line: &str) -> anyhow::Result<String> {
        let words = self.words(line);
        must(Command::new(&words[0]).args(&words[1..]), LIMIT)
    }

    /// Waits until `admin status` succeeds with the files in `cluster/`.
    pub fn wait_healthy(&self) {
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
