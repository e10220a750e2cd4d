//! A cluster that the chart's setup hook has created: the rotation of its authority, the admin commands that leave
//! their work to Helm, and its uninstall. `tests/csi/api_server.py` stands in for Kubernetes.

use crate::assert_taken;
use crate::kubelets::{Kubelets, LIMIT, Pod};
use anyhow::Result;
use holdfast_tests::can_mount;
use holdfast_tests::chart::{can_render, objects, template};
use holdfast_tests::command::{holdfast, quote, repository};
use holdfast_tests::process::{Process, field};
use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const SIZES: &str = "--set=storage.replicas=1";

/// The arguments of the setup hook, with one more value.
fn hook_arguments(value: &str) -> Vec<String> {
    let is_setup = |object: &Value| object["kind"] == "Job" && object["metadata"]["name"] == "holdfast-setup";
    let job = objects(&[SIZES, "--set", value]).into_iter().find(is_setup).expect("in the chart");
    serde_json::from_value(job["spec"]["template"]["spec"]["containers"][0]["args"].clone()).expect("words")
}

struct Release {
    // The processes end before their hosts do.
    api: Process,
    controller: Option<Process>,
    kubelets: Kubelets,
}

impl Release {
    /// Starts the API server, and runs the hook of `helm install`.
    fn install(chart: &[Value]) -> Result<Self> {
        let mut release = Self::without_hook(chart)?;
        release.upgrade("ca.rotate=0")?;
        Ok(release)
    }

    /// Starts the API server with these objects.
    fn without_hook(chart: &[Value]) -> Result<Self> {
        let kubelets = Kubelets::new(&Pod::all(chart));
        let at = |name: &str| kubelets.folder.join(name);
        std::fs::write(at("chart.json"), json!(chart).to_string())?;
        let words = [repository().join("tests/csi/api_server.py"), at("chart.json"), at("api.json")].map(quote);
        let line = format!("exec python3 {}", words.join(" "));
        let mut api = Process::new("api", kubelets.words(&line), &at("api.log"), &kubelets.janitor);
        api.start()?;
        let server = format!("http://127.0.0.1:{}", field(&api.wait_ready(LIMIT)?, "port").expect("a port"));
        let config = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u", "namespace": "holdfast"}}],
            "clusters": [{"name": "c", "cluster": {"server": server}}],
            "users": [{"name": "u", "user": {"token": "holdfast-setup"}}],
        });
        std::fs::write(at("kubeconfig"), config.to_string())?;
        Ok(Self { api, controller: None, kubelets })
    }

    /// Runs the hook, and hands the changed Secrets to the pods.
    fn upgrade(&mut self, value: &str) -> Result<String> {
        self.run_hook(&hook_arguments(value))
    }

    fn state(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&std::fs::read(self.kubelets.folder.join("api.json"))?)?)
    }

    fn run_hook(&mut self, arguments: &[String]) -> Result<String> {
        let scratch = tempfile::tempdir_in(&self.kubelets.folder)?;
        let arguments = arguments.join(" ").replace("/scratch/cluster", &quote(scratch.path()));
        let config = quote(self.kubelets.folder.join("kubeconfig"));
        let said =
            self.kubelets.run(&format!("KUBECONFIG={config} NO_PROXY='*' {} {arguments}", quote(holdfast()?)))?;
        self.read_secrets()?;
        Ok(said)
    }

    /// Runs another hook with its service account.
    fn run_as(&self, account: &str, arguments: &str) -> Result<String> {
        let config = self.kubelets.folder.join("kubeconfig");
        std::fs::write(&config, std::fs::read_to_string(&config)?.replace("holdfast-setup", account))?;
        let program = quote(holdfast()?);
        self.kubelets.run(&format!("KUBECONFIG={} NO_PROXY='*' {program} helm-hook {arguments}", quote(config)))
    }

    fn read_secrets(&mut self) -> Result<()> {
        let state = self.state()?;
        for (name, secret) in serde_json::from_value::<BTreeMap<String, Secret>>(state["secrets"].clone())? {
            let files = secret.data.into_iter().flatten();
            let texts = files.map(|(key, bytes)| (key, String::from_utf8_lossy(&bytes.0).into_owned()));
            self.kubelets.secrets.insert(name, texts.collect());
        }
        self.project("cluster")
    }

    /// Writes the controllers' Secret into a folder, as their pods see it.
    fn project(&self, folder: &str) -> Result<()> {
        for (key, text) in self.kubelets.secrets["holdfast-csi"].as_object().expect("files") {
            let name = if key == "cluster.toml" { key.clone() } else { key.replacen('.', "/", 1) };
            let path = self.kubelets.folder.join(folder).join(name);
            std::fs::create_dir_all(path.parent().expect("a folder"))?;
            std::fs::write(path.with_extension("new"), text.as_str().expect("text"))?;
            std::fs::rename(path.with_extension("new"), path)?;
        }
        Ok(())
    }

    /// A line that runs a command with the cluster file in a folder, which is read-only as in a pod.
    fn in_pod(&self, folder: &str, command: &str, arguments: &str) -> Result<String> {
        let folder = quote(self.kubelets.folder.join(folder));
        let program = quote(holdfast()?);
        Ok(format!(
            "mount --bind -o ro {folder} {folder} && exec {program} {command} --cluster {folder}/cluster.toml {arguments}"
        ))
    }

    fn admin(&self, folder: &str, arguments: &str) -> Result<String> {
        self.kubelets.run(&self.in_pod(folder, "admin", arguments)?)
    }

    fn authority(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.admin("cluster", "ca status --json")?)?)
    }

    fn start_controller(&mut self) -> Result<()> {
        let at = |name: &str| self.kubelets.folder.join(name);
        let arguments = format!("--role=controller --endpoint={}", quote(at("csi.sock")));
        let words = self.kubelets.words(&self.in_pod("cluster", "csi", &arguments)?);
        let mut controller = Process::new("controller", words, &at("controller.log"), &self.kubelets.janitor);
        controller.start()?;
        controller.wait_ready(LIMIT)?;
        self.controller = Some(controller);
        Ok(())
    }

    /// The value in the Helm command that a refused admin command names.
    fn helm_value_for(&self, arguments: &str) -> String {
        let refusal = format!("{:#}", self.admin("cluster", arguments).expect_err("refused"));
        let command = "helm upgrade holdfast deploy/kubernetes/chart -n holdfast --reuse-values --set '";
        let value = refusal.split_once(command).and_then(|(_, rest)| rest.split_once('\''));
        value.unwrap_or_else(|| panic!("no Helm command in: {refusal}")).0.to_owned()
    }
}

fn can_run(name: &str) -> bool {
    can_mount(name, &["unshare", "setpriv", "ip", "python3"]) && can_render(name)
}

#[test]
fn helm_rotates_the_authority_of_a_cluster_that_it_created() -> Result<()> {
    if !can_run("hooks::helm_rotates_the_authority_of_a_cluster_that_it_created") {
        return Ok(());
    }
    let chart = objects(&[SIZES]);
    let pods = Pod::all(&chart);
    let mut release = Release::install(&chart)?;
    for pod in &pods {
        release.kubelets.start(pod, &pod.name);
    }
    release.kubelets.wait_healthy();
    for pod in &pods {
        release.kubelets.outdate_secret(pod);
    }
    release.start_controller()?;
    release.project("retired")?;
    let first_key = release.kubelets.secrets["holdfast-authority"]["ca.key"].clone();

    release.upgrade(&release.helm_value_for("ca rotate"))?;
    let begun = release.authority()?;
    let next_key = release.kubelets.secrets["holdfast-authority"]["next.key"].clone();
    assert!(begun["phase"] == "issuing" && next_key.is_string() && next_key != first_key, "{begun}");
    release.admin("retired", "volume list")?;

    release.upgrade(&release.helm_value_for("ca finish"))?;
    let finished = release.authority()?;
    assert!(finished["phase"] == "settled" && finished["authority"] == begun["next_authority"], "{finished}");
    let secrets = release.kubelets.secrets.clone();
    assert!(secrets["holdfast-authority"]["ca.key"] == next_key && secrets["holdfast-authority"]["next.key"].is_null());
    let retired = release.admin("retired", "status");
    assert!(retired.is_err(), "the old certificates still work: {retired:?}");

    // The values stay in the release. Every pod can start again from the Secrets.
    for pod in &pods {
        release.kubelets.pods.get_mut(&pod.name).expect("it runs").kill()?;
    }
    for pod in &pods {
        release.kubelets.start(pod, &pod.name);
    }
    release.kubelets.wait_healthy();
    release.upgrade("ca.rotate=1,ca.finish=1")?;
    assert!(release.kubelets.secrets == secrets, "the rotation was repeated");
    assert_eq!(release.helm_value_for("ca rotate"), "ca.rotate=2");
    assert!(!release.api.log().contains("refused 403"), "the chart's rules suffice");
    Ok(())
}

#[test]
fn replacing_a_server_in_a_pod_names_the_helm_command() -> Result<()> {
    if !can_run("hooks::replacing_a_server_in_a_pod_names_the_helm_command") {
        return Ok(());
    }
    let release = Release::install(&objects(&[SIZES]))?;
    for kind in ["metadata", "storage"] {
        let arguments = hook_arguments(&release.helm_value_for(&format!("{kind} replace 3 4 server:4100")));
        assert!(arguments.contains(&format!("--replace-{kind}=3")), "{arguments:?}");
    }
    Ok(())
}

#[test]
fn the_chart_takes_only_numbers_for_rotations() {
    if !can_render("hooks::the_chart_takes_only_numbers_for_rotations") {
        return;
    }
    let arguments = hook_arguments("ca.rotate=2,ca.finish=1,ca.force=1");
    assert_eq!(arguments.iter().filter(|word| word.starts_with("--ca-")).count(), 3, "{arguments:?}");
    assert_taken(&arguments);
    for value in ["ca.rotate=true", "ca.rotate=-1", "ca.finish=now", "ca.rotated=1"] {
        let refusal = template("deploy/kubernetes/chart", &["--set", value]).expect_err("refused");
        assert!(format!("{refusal:#}").contains("--set ca.rotate=1"), "{refusal:#}");
    }
}

#[test]
fn helm_adds_a_metadata_shard() -> Result<()> {
    if !can_run("hooks::helm_adds_a_metadata_shard") {
        return Ok(());
    }
    let chart = objects(&[SIZES, "--set=metadata.shards=2"]);
    let is_new = |pod: &Pod<'_>| (4..=6).any(|ordinal| pod.name == format!("holdfast-metadata-{ordinal}"));
    let (new, first): (Vec<_>, Vec<_>) = Pod::all(&chart).into_iter().partition(is_new);
    assert_eq!(new.len(), 3);
    let mut release = Release::install(&chart)?;
    first.iter().for_each(|pod| release.kubelets.start(pod, &pod.name));
    release.kubelets.wait_healthy();
    // The second run finds nothing left to do.
    (0..2).try_for_each(|_| release.upgrade("metadata.shards=2").map(drop))?;
    new.iter().for_each(|pod| release.kubelets.start(pod, &pod.name));
    release.kubelets.wait_healthy();
    let status: Value = serde_json::from_str(&release.admin("cluster", "status --json")?)?;
    assert_eq!(status["shards"][1]["servers"], json!([4, 5, 6]), "{status}");
    assert_eq!(status["shards"][1]["takes_volumes"], true, "{status}");
    let refusal = format!("{:#}", release.upgrade("metadata.shards=1").expect_err("refused"));
    assert!(refusal.contains("set metadata.shards back to 2"), "{refusal}");
    Ok(())
}

#[test]
fn an_uninstall_removes_only_the_labels_of_its_own_driver() -> Result<()> {
    const CLUSTER: &str = "topology.holdfast.io/cluster";
    const ZONE: &str = "topology.kubernetes.io/zone";
    if !can_run("hooks::an_uninstall_removes_only_the_labels_of_its_own_driver") {
        return Ok(());
    }
    let mut chart = objects(&[SIZES]);
    let labels = json!({CLUSTER: "7", ZONE: "z"});
    for (node, driver) in
        [("deleted", "csi.holdfast.io"), ("ours", "csi.holdfast.io"), ("theirs", "second.holdfast.io")]
    {
        let drivers = json!([{"name": driver, "nodeID": node, "topologyKeys": [CLUSTER, ZONE]}]);
        chart.push(json!({"kind": "CSINode", "metadata": {"name": node}, "spec": {"drivers": drivers}}));
    }
    chart.push(json!({"kind": "CSINode", "metadata": {"name": "unused"}, "spec": {"drivers": null}}));
    chart.extend(["ours", "theirs"].map(|node| json!({"kind": "Node", "metadata": {"name": node, "labels": labels}})));
    let release = Release::install(&chart)?;

    release.run_as("holdfast-uninstall", "uninstall --driver-name=csi.holdfast.io")?;
    let state = release.state()?;
    assert_eq!(state["nodes"]["ours"]["metadata"]["labels"], json!({ZONE: "z"}), "{}", release.api.log());
    assert_eq!(state["nodes"]["theirs"]["metadata"]["labels"], labels);
    Ok(())
}

fn claim(name: &str, size: &str) -> Value {
    let spec = json!({"resources": {"requests": {"storage": size}}});
    json!({"kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec})
}

/// A running cluster whose Secrets are as release 0.4.0 made them, with these further objects.
fn released(more: &[Value]) -> Result<Release> {
    let chart = objects(&[SIZES]);
    let made = Release::install(&chart)?.state()?;
    let secrets = made["secrets"].as_object().expect("Secrets").iter().filter(|(_, secret)| secret["data"].is_object());
    let secrets = secrets.map(|(name, secret)| {
        assert!(is_protected(secret), "the new Secret {name}");
        json!({"kind": "Secret", "metadata": {"name": name}, "data": secret["data"]})
    });
    let all: Vec<Value> = chart.iter().cloned().chain(secrets).chain(more.iter().cloned()).collect();
    let mut release = Release::without_hook(&all)?;
    release.read_secrets()?;
    Pod::all(&chart).iter().for_each(|pod| release.kubelets.start(pod, &pod.name));
    release.kubelets.wait_healthy();
    Ok(release)
}

fn is_protected(object: &Value) -> bool {
    object["metadata"]["annotations"]["argocd.argoproj.io/sync-options"] == "Prune=false,Delete=false"
}

#[test]
fn argo_cd_may_prune_no_key_and_no_disk() -> Result<()> {
    if !can_run("hooks::argo_cd_may_prune_no_key_and_no_disk") {
        return Ok(());
    }
    let claims = [claim("data-holdfast-storage-1", "1Gi"), claim("data-db-0", "1Gi")];
    let check_claims = |state: &Value| {
        let claims = &state["persistentvolumeclaims"];
        assert!(is_protected(&claims["data-holdfast-storage-1"]) && !is_protected(&claims["data-db-0"]), "{claims}");
    };
    let mut release = released(&claims)?;
    let before = release.kubelets.secrets.clone();
    release.upgrade("ca.rotate=0")?;
    let state = release.state()?;
    let secrets = state["secrets"].as_object().expect("Secrets");
    assert!(secrets.len() == 5 && secrets.values().all(is_protected) && release.kubelets.secrets == before);
    check_claims(&state);

    // The first claims appear only after the setup hook.
    let release = Release::without_hook(&[&objects(&[SIZES])[..], &claims].concat())?;
    release.run_as("holdfast-claims", "claims --release=holdfast")?;
    check_claims(&release.state()?);
    Ok(())
}

#[test]
fn an_upgrade_enlarges_claims_and_makes_none_in_holdfast() -> Result<()> {
    if !can_run("hooks::an_upgrade_enlarges_claims_and_makes_none_in_holdfast") {
        return Ok(());
    }
    let sizes = [("storage-1", "1Gi", "2048Mi"), ("metadata-1", "1Gi", "1500000000"), ("metadata-2", "1Ti", "1Ti")];
    let mut release = released(&sizes.map(|(pod, size, _)| claim(&format!("data-holdfast-{pod}"), size)))?;
    let mut run = |value: &str| {
        let more = ["--storage-size=2Gi", "--metadata-size=1.5G", "--no-new-storage=risky", "--no-new-metadata=risky"];
        release.run_hook(&[hook_arguments(value), more.map(str::to_owned).into()].concat())
    };
    run("ca.rotate=0")?;
    for value in ["storage.replicas=2", "metadata.shards=2"] {
        let refusal = format!("{:#}", run(value).expect_err("refused"));
        assert!(refusal.contains("risky. Change the servers in a later upgrade"), "{refusal}");
    }
    let state = release.state()?;
    for (pod, _, size) in sizes {
        let claim = &state["persistentvolumeclaims"][format!("data-holdfast-{pod}")];
        assert_eq!(claim["spec"]["resources"]["requests"]["storage"], size, "{pod}");
    }
    Ok(())
}
