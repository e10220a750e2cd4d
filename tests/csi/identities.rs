//! The chart's controller and node plugins on a cluster of release 0.1.0, through the end of its upgrade: each node gets
//! its own credential while its pods keep their files open. `api_server.py` stands in for Kubernetes.

use crate::orchestrator::{OnNode, code, gone, made, unpublish};
use crate::snapshots::{deletion, restore, taken};
use crate::world::{Driver, LIMIT};
use anyhow::{Result, ensure};
use holdfast_csi_driver::proto::volume_capability::access_mode::Mode;
use holdfast_csi_driver::proto::{NodeGetInfoRequest, NodePublishVolumeRequest};
use holdfast_tests::chart::{can_render, objects};
use holdfast_tests::command::{holdfast, must, quote, repository};
use holdfast_tests::process::field;
use holdfast_tests::site::{SERVERS, Site};
use holdfast_tests::{can_mount, until};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use tonic::Code;

const PLUGINS: &str = "holdfast-csi-node";
const CLUSTER_LABEL: &str = "topology.holdfast.io/cluster";
const REGISTRY: &str = ".nodes-1";

struct Release {
    site: Site,
    chart: Vec<Value>,
    api_port: String,
}

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

impl Release {
    fn start() -> Result<Self> {
        let (mut site, mut chart) = (Site::new()?, objects(&[]));
        chart.push(json!({"kind": "Node", "metadata": {"name": "b", "labels": {CLUSTER_LABEL: "an-earlier-cluster"}}}));
        let (folder, archive) =
            (site.folder().to_owned(), repository().join("tests/compat/fixtures/0.1.0/clean.tar.xz"));
        must(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&folder), LIMIT)?;
        site.launch(&SERVERS, &holdfast()?)?;
        until("a cluster that serves", LIMIT, || site.admin(&["upgrade", "finalize", "--yes"]))?;
        site.wait_healthy()?;
        // The registry of nodes as the releases up to 0.2.0 made it, with no room.
        until("a volume", LIMIT, || site.admin(&["volume", "create", REGISTRY, "--bytes=4KiB", "--inodes=1"]))?;
        let mounted = format!("findmnt -rno TARGET | grep -F {} | tac", quote(&folder));
        site.janitor()
            .promise(&format!("({mounted} | while read -r at; do umount -f \"$at\"; umount -l \"$at\"; done)"))?;
        site.janitor().promise(&format!("rm -rf /run/holdfast/identity/holdfast.{PLUGINS}"))?;
        std::fs::write(folder.join("chart.json"), json!(chart).to_string())?;
        let words = [repository().join("tests/csi/api_server.py"), folder.join("chart.json"), folder.join("api.json")];
        site.spawn("api", Path::new("python3"), &words.map(text).each_ref().map(String::as_str))?;
        let api_port = field(&site.process("api")?.wait_ready(LIMIT)?, "port").expect("a port").to_owned();
        Ok(Self { site, chart, api_port })
    }

    fn at(&self, name: &str) -> PathBuf {
        self.site.folder().join(name)
    }

    /// Starts a pod of the chart's `workload` on a node, with its service account and its arguments about identities.
    fn start_pod(&mut self, name: &str, workload: &str, node: &str, more: &[&str]) -> Result<()> {
        let is_it = |object: &&Value| object["metadata"]["name"] == workload && object["spec"]["template"].is_object();
        let pod = &self.chart.iter().find(is_it).expect("in the chart")["spec"]["template"]["spec"];
        let token = format!("{}/{node}", pod["serviceAccountName"].as_str().expect("an account"));
        let config = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": "holdfast"}}],
            "clusters": [{"name": "c", "cluster": {"server": format!("http://127.0.0.1:{}", self.api_port)}}],
            "users": [{"name": "u", "user": {"token": token}}],
        });
        let [kubeconfig, socket, state] =
            ["kubeconfig", "sock", "state"].map(|end| text(self.at(&format!("{name}.{end}"))));
        std::fs::write(&kubeconfig, config.to_string())?;
        let given: Vec<String> = serde_json::from_value(pod["containers"][0]["args"].clone())?;
        let given = given.iter().filter(|word| word.starts_with("--role") || word.starts_with("--node-identities"));
        let (variable, program) = (format!("KUBECONFIG={kubeconfig}"), text(holdfast()?));
        let mut words = vec![&*variable, "NO_PROXY=*", &program, "csi", "--endpoint", &socket, "--state-dir", &state];
        words.extend(["--node-id", name].into_iter().chain(given.map(String::as_str)).chain(more.iter().copied()));
        self.site.spawn(name, Path::new("env"), &words)
    }

    fn start_controller(&mut self, cluster_file: &str) -> Result<()> {
        self.start_pod("controller", "holdfast-csi-controller", "c", &["--cluster", &text(self.at(cluster_file))])?;
        self.site.process("controller")?.wait_ready(LIMIT).map(drop)
    }

    /// Waits until a node plugin has started to serve so many times.
    fn wait_started(&mut self, node: &str, times: usize) -> Result<()> {
        let process = self.site.process(node)?;
        until("the plugin to serve", LIMIT, || {
            ensure!(process.log().matches("ready role=csi").count() == times, "{}", process.log_tail());
            Ok(())
        })
    }

    fn driver(&self, node: &str) -> Driver {
        Driver { node: Driver::at(&self.at(&format!("{node}.sock"))).node, ..Driver::at(&self.at("controller.sock")) }
    }

    fn volume(&self, name: &str, node: &str) -> OnNode {
        let [staging, target] = ["staging", "target"].map(|end| self.at(&format!("{name}-{node}.{end}")));
        OnNode {
            volume: name.into(),
            node: node.into(),
            mode: Mode::SingleNodeWriter,
            context: [].into(),
            staging,
            target,
        }
    }

    /// Whether the node plugins' Secret has a key.
    fn shares_keys(&self) -> bool {
        let state = std::fs::read_to_string(self.at("api.json")).expect("written");
        serde_json::from_str::<Value>(&state).expect("JSON")["secrets"].to_string().contains("key.pem")
    }

    /// The refusal of a command that root on a node runs with its credential.
    fn refusal(&mut self, node: &str, command: &str, words: &[&str]) -> String {
        let file = text(self.at(&format!("{node}.state/identity/holdfast.{PLUGINS}/cluster.toml")));
        let name = format!("{command}-{}", words.join("-").replace('/', "_"));
        let program = holdfast().expect("built");
        self.site.spawn(&name, &program, &[&[command, "--cluster", &file], words].concat()).expect("started");
        let process = self.site.process(&name).expect("there");
        assert!(!process.wait_ended(LIMIT).expect("at once").success(), "{name}");
        process.log()
    }
}

fn inline(pod: &OnNode) -> NodePublishVolumeRequest {
    let volume_context = [("csi.storage.k8s.io/ephemeral".to_owned(), "true".to_owned())].into();
    NodePublishVolumeRequest { volume_context, staging_target_path: String::new(), ..pod.publish(false) }
}

fn write(file: &mut File) -> std::io::Result<()> {
    file.write_all(b"line\n").and_then(|()| file.sync_all())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_get_their_own_credentials_while_their_pods_run() -> Result<()> {
    let name = "identities::nodes_get_their_own_credentials_while_their_pods_run";
    if !can_mount(name, &["python3", "openssl", "xz", "ip", "nsenter"]) || !can_render(name) {
        return Ok(());
    }
    let mut release = Release::start()?;
    release.start_pod("a", PLUGINS, "a", &[])?;
    release.start_controller("cluster/cluster.toml")?;
    release.wait_started("a", 1)?;
    until("the registry's warning to end", LIMIT, || {
        let status = release.site.admin(&["status"])?;
        ensure!(!status.contains(REGISTRY), "{status}");
        Ok(())
    })?;
    let (mut a, mut claim, scratch) = (release.driver("a"), release.volume("old", "a"), release.volume("csi-old", "a"));
    made(&mut a, "old").await;
    claim.up(&mut a).await;
    a.node.node_publish_volume(inline(&scratch)).await?;
    a_node_and_its_mounts_know_their_zone(&mut release, &claim).await?;
    let mut files = [File::create(claim.target.join("file"))?, File::create(scratch.target.join("file"))?];
    assert!(release.shares_keys(), "nothing else works before the servers have the signing key");

    until("finalizing", LIMIT, || release.site.admin(&["upgrade", "finalize", "--yes"]))?;
    until("the signing key", LIMIT, || release.site.admin(&["ca", "import"]))?;
    release.wait_started("a", 2)?;
    assert!(!release.shares_keys() && !Path::new(&format!("/run/holdfast/identity/holdfast.{PLUGINS}/admin")).exists());
    let mut a = release.driver("a");
    // The kubelet repeats its calls for running pods.
    a.node.node_stage_volume(claim.stage()).await?;
    a.node.node_publish_volume(claim.publish(false)).await?;
    a.node.node_publish_volume(inline(&scratch)).await?;
    files.iter_mut().try_for_each(write)?;
    drop(files);
    a.node.node_unpublish_volume(scratch.unpublish()).await?;
    claim.down(&mut a).await;
    assert!(!release.site.admin(&["volume", "list"])?.contains("csi-old"));

    // From here on, the controller has only a provisioner's credential, and the release's client key is void.
    let out = text(release.at("keys/provisioner"));
    release.site.admin(&["credential", "create", "csi", "--role", "provisioner", "--out", &out])?;
    release.site.admin(&["credential", "revoke", "client-1"])?;
    release.site.stop("controller")?;
    release.start_controller("keys/provisioner/cluster.toml")?;
    release.start_pod("b", PLUGINS, "b", &[])?;
    release.start_pod("unbound", PLUGINS, "", &[])?;
    release.wait_started("b", 1)?;
    a_node_leaves_the_label_of_another_cluster_alone(&release).await?;
    a_node_reaches_only_its_own_volumes(&mut release).await?;
    assert!(release.site.process("unbound")?.log().contains("the token names no node"));
    assert!(!release.site.process("api")?.log().contains("refused 403"), "the chart's rules suffice");
    a_node_keeps_its_credential_until_that_is_revoked(&mut release).await
}

/// The kubelet would refuse a plugin that contradicts a label.
async fn a_node_leaves_the_label_of_another_cluster_alone(release: &Release) -> Result<()> {
    let mut reported = Vec::new();
    for node in ["a", "b"] {
        let info = release.driver(node).node.node_get_info(NodeGetInfoRequest {}).await?.into_inner();
        reported.push(info.accessible_topology.expect("a topology").segments);
    }
    let own_key = format!("topology.holdfast.io/{}", reported[0][CLUSTER_LABEL]);
    assert_eq!(json!(reported[1]), json!({own_key: "true"}));
    Ok(())
}

async fn a_node_and_its_mounts_know_their_zone(release: &mut Release, claim: &OnNode) -> Result<()> {
    let info = release.driver("a").node.node_get_info(NodeGetInfoRequest {}).await?.into_inner();
    assert_eq!(info.accessible_topology.expect("a topology").segments["topology.kubernetes.io/zone"], "zone-a");
    let has = |process: &Path, file: &str, word: &str| {
        std::fs::read_to_string(process.join(file)).is_ok_and(|words| words.split('\0').any(|other| other == word))
    };
    let mut processes = std::fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    let worker =
        processes.find(|process| has(process, "cmdline", &text(&claim.staging)) && has(process, "cmdline", "--worker"));
    assert!(has(&worker.expect("the mount's worker"), "environ", "HOLDFAST_ZONE=zone-a"));
    Ok(())
}

async fn a_node_reaches_only_its_own_volumes(release: &mut Release) -> Result<()> {
    let (mut a, mut b) = (release.driver("a"), release.driver("b"));
    let (mut on_a, mut on_b, scratch) =
        (release.volume("old", "a"), release.volume("old", "b"), release.volume("csi-a", "a"));
    on_a.up(&mut a).await;
    a.node.node_publish_volume(inline(&scratch)).await?;
    assert_eq!(code(b.node.node_stage_volume(on_b.stage()).await), Code::FailedPrecondition);
    let kept = taken(&mut a, "old", "s").await.snapshot_id;
    a.controller.create_volume(restore("new", &kept)).await?;
    let point = text(release.at("keys"));
    for (node, command, words) in [
        ("b", "mount", &["old", &point][..]),
        ("b", "mount", &["csi-a", &point]),
        ("a", "mount", &["main", &point]),
        ("b", "admin", &["volume", "delete", "csi-a"]),
        ("a", "admin", &["volume", "delete", "old"]),
        ("a", "admin", &["volume", "create", "squatted"]),
        // Not even the node that has the volume: a snapshot holds what was deleted since.
        ("a", "mount", &["old@s", &point]),
        ("b", "mount", &["old@s", &point]),
        ("a", "mount", &["new", &point]),
        ("a", "admin", &["volume", "create", "stolen", "--from", "old@s"]),
        ("a", "admin", &["snapshot", "create", "csi-a", "s"]),
        ("a", "admin", &["snapshot", "delete", "old", "s"]),
    ] {
        let said = release.refusal(node, command, words);
        assert!(said.contains("permission denied"), "{node}: {words:?}: {said}");
    }
    a.node.node_unpublish_volume(scratch.unpublish()).await?;
    a.controller.delete_snapshot(deletion(&kept)).await?;
    let mut clone = release.volume("new", "b");
    clone.up(&mut b).await;
    assert_eq!(std::fs::read_to_string(clone.target.join("file"))?, "line\n");
    clone.down(&mut b).await;

    // A failover takes the volume from a node that then cleans up without it.
    let mut zombie = File::create(on_a.target.join("zombie"))?;
    write(&mut zombie)?;
    a.controller.controller_unpublish_volume(unpublish("old", "a")).await?;
    on_b.up(&mut b).await;
    assert!(write(&mut zombie).is_err());
    drop(zombie);
    on_a.down(&mut a).await;
    assert_eq!(std::fs::read_to_string(on_b.target.join("file"))?, "line\n");
    on_b.down(&mut b).await;
    gone(&mut b, "old").await;
    let deleted = release.site.admin_json(&["volume", "list", "--deleted"])?;
    assert!(deleted[0]["name"] == "old" && deleted[1].is_null(), "inline volumes are not kept: {deleted}");
    Ok(())
}

async fn a_node_keeps_its_credential_until_that_is_revoked(release: &mut Release) -> Result<()> {
    let listed = release.site.admin(&["credential", "list"])?;
    let name = listed.split_whitespace().find(|word| word.starts_with("node/b@")).expect("listed");
    release.site.admin(&["credential", "revoke", name])?;
    release.wait_started("b", 2)?;
    for name in ["api", "controller", "b"] {
        release.site.process(name)?.kill()?;
    }
    release.start_pod("b", PLUGINS, "b", &[])?;
    release.site.process("b")?.wait_ready(LIMIT)?;
    let (mut b, scratch) = (release.driver("b"), release.volume("csi-b", "b"));
    b.node.node_publish_volume(inline(&scratch)).await.expect("it needs neither Kubernetes nor the controller");
    b.node.node_unpublish_volume(scratch.unpublish()).await?;
    Ok(())
}
