//! The node plugin in a real container (runc), with the chart's arguments and volumes. The container is destroyed under
//! an active writer, and a newer one takes over.

use crate::orchestrator::{OnNode, gone, made};
use crate::world::{Driver, LIMIT};
use holdfast_csi_driver::proto::GetPluginCapabilitiesRequest;
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_tests::chart::{can_render, objects};
use holdfast_tests::command::{holdfast, quote, repository};
use holdfast_tests::host::Host;
use holdfast_tests::namespaces::Network;
use holdfast_tests::process::Process;
use holdfast_tests::{Cluster, Options, Told, can_mount, note, until};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The cluster's DNS, unknown to the host: it resolves `metadata.holdfast.svc`.
const NAMES: &str = r"
import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind((sys.argv[1], 53))
print('ready now', flush=True)
while True:
    query, who = s.recvfrom(512)
    asked = query[12:query.index(0, 12) + 5]
    known = asked == b'\x08metadata\x08holdfast\x03svc\0\0\1\0\1'
    answer = b'\xc0\x0c\0\1\0\1\0\0\0\0\0\4' + socket.inet_aton(sys.argv[2])
    s.sendto(query[:2] + bytes([0x85, 0x80, 0, 1, 0, known, 0, 0, 0, 0]) + asked + answer * known, who)
";

/// Continuously writes and syncs numbers through one open file. On request it writes one more, then prints the count
/// and the longest wait in ms.
const WRITER: &str = r"
import os, select, sys, time
file, count, longest = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY), 0, 0
while True:
    asked = select.select([sys.stdin], [], [], 0.01)[0] and sys.stdin.readline()
    begun, count = time.monotonic(), count + 1
    os.write(file, b'%d\n' % count)
    os.fsync(file)
    longest = max(longest, time.monotonic() - begun)
    if asked == 'end\n': os.close(file)
    if asked: print(count, round(longest * 1000), flush=True)
    if asked == 'end\n': break
";

const CACHE: &str = "/var/lib/cache";

/// A node and its kubelet's state.
struct Node {
    host: Host,
    folder: PathBuf,
    /// The plugin's pod, as the chart defines it.
    pod: Value,
    cluster: Cluster,
}

fn list(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}

impl Node {
    fn start() -> Self {
        let options =
            Options { metadata: 1, storage: 2, replicas: 2, namespaces: true, more_hosts: 1, ..Options::default() };
        let cluster = Cluster::start(&options).expect("a healthy cluster");
        let folder = cluster.folder().join("node");
        let host = Host::start(&cluster, "client", &folder).expect("a host");
        host.shell("mount --make-shared /var/lib; mount -o remount,bind,noexec /var/lib").expect("as hosts have it");
        let image = quote(folder.join("cache.img"));
        host.shell(&format!("truncate -s 32M {image}; mkfs.ext4 -q {image}; mount --mkdir -o loop {image} {CACHE}"))
            .expect("a disk for the cache");
        let cache = format!("csi.node.diskCache.directory={CACHE}");
        let set = objects(&["--set", &cache]).into_iter().find(|object| object["kind"] == "DaemonSet").expect("there");
        Self { host, folder, pod: set["spec"]["template"]["spec"].clone(), cluster }
    }

    fn network(&self) -> &Network {
        self.cluster.network().expect("hosts")
    }

    fn address(&self, host: &str) -> String {
        self.network().address(host).expect("a host")
    }

    fn run(&self, line: &str) -> String {
        self.host.shell(line).unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Starts a server in the named network.
    fn serve(&self, name: &str, network: &str, words: &[&str]) -> Process {
        let words = self.host.inside_with(&self.network().on(network).expect("a host"), words).expect("it runs");
        let mut process = Process::new(name, words, &self.folder.join(format!("{name}.log")), self.cluster.janitor());
        process.start().expect("started");
        process.wait_ready(LIMIT).expect("ready");
        process
    }

    /// The container specification for runc.
    fn specification(&self, name: &str, secret: &Path) -> Value {
        let container = &self.pod["containers"][0];
        let kernel = [("proc", "/proc"), ("tmpfs", "/dev"), ("sysfs", "/sys")];
        let mut mounts = kernel.map(|(kind, at)| json!({"type": kind, "source": kind, "destination": at})).to_vec();
        // Without Kubernetes, the plugin gets its files as in release 0.1.0.
        mounts.push(json!({"type": "bind", "source": secret, "destination": "/etc/holdfast", "options": ["rbind"]}));
        for mount in list(&container["volumeMounts"]) {
            let volume = list(&self.pod["volumes"]).iter().find(|volume| volume["name"] == mount["name"]);
            let source = volume.expect("there")["hostPath"]["path"].as_str().expect("a host path");
            self.run(&format!("mkdir -p {}", quote(source)));
            let how = if mount["mountPropagation"] == "Bidirectional" { "rshared" } else { "rprivate" };
            mounts.push(
                json!({"type": "bind", "source": source, "destination": mount["mountPath"], "options": ["rbind", how]}),
            );
        }
        let own = ["mount", "uts", "ipc", "cgroup"].into_iter().chain((self.pod["hostPID"] != true).then_some("pid"));
        let rights = ["CAP_SYS_ADMIN", "CAP_SYS_PTRACE", "CAP_DAC_OVERRIDE"];
        let mut words = [&[json!("holdfast")], list(&container["args"])].concat();
        words.retain(|word| !word.to_string().contains("--node-identities"));
        words.push(json!("--cluster=/etc/holdfast/cluster.toml"));
        let variables =
            list(&container["env"]).iter().filter_map(|it| Some((it["name"].as_str()?, it["value"].as_str()?)));
        let of_cache =
            variables.filter(|(name, _)| name.contains("DISK_CACHE")).map(|(name, value)| format!("{name}={value}"));
        let environment: Vec<_> = of_cache.chain(["PATH=/usr/bin".into(), "NODE_ID=node".into()]).collect();
        json!({
            "ociVersion": "1.0.2",
            "root": {"path": "rootfs"},
            "mounts": mounts,
            "process": {
                "args": words, "cwd": "/", "env": environment,
                "capabilities": {"bounding": rights, "effective": rights, "permitted": rights},
            },
            "linux": {
                "namespaces": own.map(|kind| json!({"type": kind})).collect::<Vec<_>>(),
                "cgroupsPath": format!("/pod-{name}"),
                "resources": {"devices": [{"allow": true, "access": "rwm"}]},
                "rootfsPropagation": "rshared",
                "devices": [{"path": "/dev/fuse", "type": "c", "major": 10, "minor": 229}],
            },
        })
    }

    /// Starts the plugin in the named network. Its binary and certificate end with that name, so that each pod's
    /// differ.
    fn start_pod(&self, name: &str) -> Process {
        let bundle = self.folder.join(name);
        self.run(&format!(
            "{build} {program} {bundle}; cd {bundle}; mkdir secret; cp -r {cluster}/{{cluster.toml,client,admin}} secret
             echo {name} | tee -a rootfs/usr/bin/holdfast secret/client/cert.pem
             sed -i s/{metadata}:/metadata:/ secret/cluster.toml
             printf 'nameserver {names}\\nsearch holdfast.svc\\n' > rootfs/etc/resolv.conf",
            build = quote(repository().join("deploy/docker/plugin/build.sh")),
            program = quote(holdfast().expect("built")),
            bundle = quote(&bundle),
            cluster = quote(self.cluster.folder().join("cluster")),
            metadata = self.address("metadata-1"),
            names = self.address("admin"),
        ));
        let specification = self.specification(name, &bundle.join("secret"));
        std::fs::write(bundle.join("config.json"), specification.to_string()).expect("written");
        let pod = self.serve(name, name, &["runc", "run", "--bundle", &bundle.to_string_lossy(), name]);
        let container = &self.pod["containers"][0];
        let path = container["livenessProbe"]["httpGet"]["path"].as_str().expect("a probe");
        let (address, port) = (self.address(name), &container["ports"][0]["containerPort"]);
        let ask =
            format!("exec 3<>/dev/tcp/{address}/{port}; printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3; head -1 <&3");
        assert!(self.run(&ask).contains(" 200 "), "it would be killed");
        pod
    }

    /// Destroys the pod's processes, cgroups, network, image and Secret.
    fn destroy_pod(&self, mut pod: Process) {
        let name = pod.name().to_owned();
        self.run(&format!("runc kill --all {name} KILL"));
        pod.wait_ended(LIMIT).expect("killed");
        self.network().plug(&name, false).expect("unplugged");
        std::fs::remove_dir_all(self.folder.join(&name)).expect("removed");
        assert_eq!(self.run("find /sys/fs/cgroup -name 'pod-*'"), "");
    }

    /// Asserts that the worker uses no resource of a pod and no library of the host.
    fn assert_apart(&self, worker: u32) {
        let there = |line: &str| self.run(&format!("cd /proc/{worker}; {line}"));
        assert_eq!(there("cut -d: -f3 cgroup | sort -u"), "/holdfast-mounts");
        assert_eq!(there("readlink ns/{net,uts,ipc,cgroup}"), there("readlink ../1/ns/{net,uts,ipc,cgroup}"));
        assert_eq!(there("grep -E 'rootfs|secret' mountinfo || true"), "");
        assert_eq!(there("grep ' r-xp .* /' maps | grep -v ' /.holdfast/' || true"), "");
        // The disk cache and the directory of its key are the host's.
        for directory in [format!("{CACHE}/holdfast-chunks"), "/run/holdfast/cache".into()] {
            assert_eq!(there(&format!("stat -c %d:%i root{directory}")), there(&format!("stat -c %d:%i {directory}")));
        }
        assert_eq!(there("grep -lx cache-write task/*/comm 2>/dev/null | wc -l"), "1");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = format!("tail -n 20 {}/{{.,log/holdfast}}/*.log || true", quote(&self.folder));
            println!("{}", self.host.shell(&logs).unwrap_or_default());
        }
        self.host.end();
    }
}

/// The first mount only reads the cache's disk. The check of the second one hangs, because it must create a directory.
async fn mounts_beside_a_frozen_cache(node: &Node, volume: &mut OnNode, driver: &mut Driver) {
    for change in ["true", "mv holdfast-chunks former"] {
        node.run(&format!("cd {CACHE}; {change}"));
        let _frozen = Frozen::new(node);
        volume.up(driver).await;
        node.run(&format!("test -s {}/numbers", quote(&volume.target)));
        volume.down(driver).await;
    }
}

/// Keeps the cache's disk frozen.
struct Frozen<'a>(&'a Node);

impl<'a> Frozen<'a> {
    fn new(node: &'a Node) -> Self {
        node.run(&format!("fsfreeze --freeze {CACHE}"));
        Self(node)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        drop(self.0.host.shell(&format!("fsfreeze --unfreeze {CACHE}")));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_survives_and_upgrades_with_its_plugin_container() {
    let name = "container::a_mount_survives_and_upgrades_with_its_plugin_container";
    if !can_mount(name, &["runc", "nsenter", "unshare", "pgrep", "python3", "mkfs.ext4", "fsfreeze"])
        || !can_render(name)
    {
        return;
    }
    let node = Node::start();
    let _names =
        node.serve("names", "admin", &["python3", "-c", NAMES, &node.address("admin"), &node.address("metadata-1")]);
    let socket = node.folder.join("controller.sock");
    let [program, file, at] =
        [holdfast().expect("built"), node.cluster.file(), socket.clone()].map(|path| path.display().to_string());
    let _controller = node.serve(
        "controller",
        "admin",
        &[&program, "csi", "--role=controller", "--cluster", &file, "--endpoint", &at],
    );
    let plugin = node.folder.join("lib/kubelet/plugins/csi.holdfast.io/csi.sock");
    let connect = || Driver { node: Driver::at(&plugin).node, ..Driver::at(&socket) };
    let (first, mut driver) = (node.start_pod("client-2"), connect());
    let capabilities = async |socket: &Path| {
        let answer = Driver::at(socket).identity.get_plugin_capabilities(GetPluginCapabilitiesRequest {}).await;
        answer.expect("an answer").into_inner()
    };
    assert_eq!(capabilities(&plugin).await, capabilities(&socket).await, "CSI demands the same from both roles");
    let mut volume = OnNode {
        volume: made(&mut driver, "kept").await.volume_id,
        node: "node".into(),
        mode: Mode::SingleNodeWriter,
        context: [].into(),
        staging: "/var/lib/kubelet/plugins/kept/globalmount".into(),
        target: "/var/lib/kubelet/pods/writer/mount".into(),
    };
    // An unrelated volume, which a process that leaves the container must neither pin nor unmount.
    node.run("mount --mkdir -t tmpfs secret /var/lib/kubelet/pods/other");
    volume.up(&mut driver).await;
    let numbers = volume.target.join("numbers").display().to_string();
    let words = node.host.inside(&["python3", "-c", WRITER, &numbers]).expect("it runs");
    let mut writer = Told::start(Command::new(&words[0]).args(&words[1..]));
    writer.ask("begun");

    node.destroy_pod(first);
    writer.ask("without a plugin");
    node.run(&format!("kill -9 {}", node.host.worker().expect("one")));
    writer.ask("with a worker that has never seen one");
    node.assert_apart(node.host.worker().expect("another"));

    let (_second, mut driver) = (node.start_pod("client-3"), connect());
    until("the newer binary and certificate", LIMIT, || {
        let ends = format!("cd /proc/{}; tail -qc 9 exe root/etc/holdfast/cert.pem", node.host.worker()?);
        anyhow::ensure!(node.host.shell(&ends)? == "client-3\nclient-3", "still the old one");
        Ok(())
    })
    .expect("taken up");
    volume.up(&mut driver).await;
    let last = writer.ask("end");
    let (count, longest) = last.split_once(' ').expect("two numbers");
    note(&format!("plugin's container destroyed, worker killed and upgraded: longest of {count} fsyncs {longest} ms"));
    volume.down(&mut driver).await;
    volume.up(&mut driver).await;
    node.run(&format!("seq {count} | cmp - {numbers}; mountpoint /var/lib/kubelet/pods/other"));
    volume.down(&mut driver).await;
    mounts_beside_a_frozen_cache(&node, &mut volume, &mut driver).await;

    // A path that is not shared with the host is refused, because a mount there would be invisible.
    let attach = crate::orchestrator::publish("kept", "node", volume.mode);
    driver.controller.controller_publish_volume(attach).await.expect("attached");
    let unseen = OnNode { staging: "/var/lib/holdfast/unseen".into(), context: [].into(), ..volume.clone() };
    let refused = driver.node.node_stage_volume(unseen.stage()).await.expect_err("refused");
    assert!(refused.message().contains("Bidirectional"), "{refused}");
    volume.down(&mut driver).await;
    gone(&mut driver, "kept").await;
    let nothing = "! pgrep --full '^[^ ]*holdfast mount' && ! grep holdfast:kept /proc/mounts";
    until("no process and no mount", LIMIT, || node.host.shell(nothing)).expect("nothing is left");
}
