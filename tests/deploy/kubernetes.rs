//! The chart and the plain manifests: one source, valid objects, and arguments that the binary accepts.

use crate::assert_taken;
use holdfast_tests::chart::{can_render, objects, render};
use holdfast_tests::command::repository;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ResourceQuota, Secret, Service, ServiceAccount};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use k8s_openapi::api::storage::v1::{CSIDriver, StorageClass};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use std::collections::BTreeSet;

const MANIFESTS: &str = "deploy/kubernetes/holdfast.yaml";
const HEAD: &str = "# Holdfast in Kubernetes: deploy/kubernetes/chart with its own values, for amd64 and the namespace `holdfast`. docs/guide/kubernetes.md says how it is used.\n\
    # Made, and compared, by tests/deploy: change the chart, then HOLDFAST_WRITE_DOCS=1 cargo test --release -p holdfast-tests --test deploy\n";
const SNAPSHOT_MANIFESTS: &str = "deploy/kubernetes/snapshots.yaml";
const SNAPSHOT_HEAD: &str = "# Apply this after holdfast.yaml if the cluster has the snapshot CRDs. It adds the snapshotter sidecar and a class.\n\
    # Generated in the same way as holdfast.yaml.\n";
/// The plain manifests name an architecture, because one node that cannot run the image would stall every upgrade.
const ARCHITECTURE: &str = "--set=image.architecture=amd64";
/// Renders for a cluster with the snapshot CRDs.
const SNAPSHOT_API: &str = "--api-versions=snapshot.storage.k8s.io/v1";

#[test]
fn plain_manifests_match_the_default_chart() {
    if !can_render("kubernetes::plain_manifests_match_the_default_chart") {
        return;
    }
    let plain = render(&["--no-hooks", ARCHITECTURE]);
    assert!(!plain.contains("kind: Job"), "kubectl would run a hook at once");
    let with_snapshots = render(&["--no-hooks", ARCHITECTURE, SNAPSHOT_API]);
    let changed: Vec<&str> = with_snapshots.split("---\n").filter(|object| !plain.contains(object)).collect();
    let snapshots = format!("{SNAPSHOT_HEAD}---\n{}", changed.join("---\n"));
    for (name, made) in [(MANIFESTS, format!("{HEAD}{plain}")), (SNAPSHOT_MANIFESTS, snapshots)] {
        let path = repository().join(name);
        if std::env::var_os("HOLDFAST_WRITE_DOCS").is_some() {
            std::fs::write(&path, &made).expect("written");
        }
        let kept = std::fs::read_to_string(&path).unwrap_or_default();
        assert!(kept == made, "{name} differs from the rendered chart; see its second line");
    }
}

#[test]
fn snapshots_are_installed_only_where_their_resources_exist() {
    if !can_render("kubernetes::snapshots_are_installed_only_where_their_resources_exist") {
        return;
    }
    let parts = |words: &[&str]| {
        let objects = objects(words);
        let has_sidecar = |object: &&Value| object.to_string().contains("csi-snapshotter:");
        let sidecars = objects.iter().filter(has_sidecar).inspect(|pods| assert_known::<Deployment>(pods)).count();
        (sidecars, objects.iter().filter(|object| object["kind"] == "VolumeSnapshotClass").count())
    };
    assert_eq!(parts(&[]), (0, 0), "the install would fail without the CRDs");
    assert_eq!(parts(&["--set=csi.snapshots=true"]), (1, 1));
    assert_eq!(parts(&[SNAPSHOT_API, "--set=csi.snapshots=false"]), (0, 0));
    assert_eq!(parts(&[SNAPSHOT_API, "--set-json=volumeSnapshotClasses=[]"]), (1, 0));
    let lacking =
        ["--set=csi.snapshots=null", "--set=csi.sidecars.snapshotter=null", "--set=volumeSnapshotClasses=null"];
    let reused = objects(&[&[SNAPSHOT_API][..], &lacking[..]].concat());
    assert!(reused == objects(&[SNAPSHOT_API]), "`helm upgrade --reuse-values` would give other objects");
}

#[test]
fn group_snapshots_get_the_sidecar_class_and_rights_for_the_served_api() {
    const ENABLED: &str = "--set=csi.groupSnapshots=true";
    if !can_render("kubernetes::group_snapshots_get_the_sidecar_class_and_rights_for_the_served_api") {
        return;
    }
    let served = |version: &str| format!("--api-versions=groupsnapshot.storage.k8s.io/{version}");
    let usual = render(&[SNAPSHOT_API, &served("v1")]).to_lowercase();
    assert_eq!(usual.matches("groupsnapshot").count(), 1, "it is off by default");
    assert!(usual.contains("--feature-gates=csivolumegroupsnapshot=false"));
    for (version, tag) in [("v1beta1", "v8.2.0"), ("v1beta2", "v8.5.0"), ("v1", "v8.6.0")] {
        let words = [ENABLED, &served("v1beta1"), &served(version)];
        let text = render(&words);
        assert!(text.contains(&format!("csi-snapshotter:{tag}")), "{version}");
        assert_eq!(text.matches("--feature-gates=CSIVolumeGroupSnapshot=true").count(), 1);
        assert!(text.contains("resources: [volumegroupsnapshotcontents/status]"));
        let class = objects(&words).into_iter().find(|object| object["kind"] == "VolumeGroupSnapshotClass");
        let class = class.expect("a class");
        assert_eq!(class["apiVersion"], format!("groupsnapshot.storage.k8s.io/{version}"));
        assert_eq!(class["metadata"]["annotations"]["groupsnapshot.storage.kubernetes.io/is-default-class"], "true");
    }
}

#[test]
fn both_kinds_of_server_get_the_operators_disk_key_or_declaration() {
    if !can_render("kubernetes::both_kinds_of_server_get_the_operators_disk_key_or_declaration") {
        return;
    }
    assert!(!render(&[]).contains("--disk-key-file"), "it is off by default");
    let keyed = render(&["--set=encryption.secretName=my-disk-key"]);
    for part in ["--disk-key-file=/disk-key/key", "mountPath: /disk-key,", r#"secretName: "my-disk-key""#] {
        assert_eq!(keyed.matches(part).count(), 2, "{part}");
    }
    assert_eq!(keyed.matches("my-disk-key").count(), 2, "no hook or object manages the Secret");
    assert_eq!(render(&["--set=encryption.declared=true"]).matches("--disk-encrypted").count(), 2);
}

/// Asserts that an object round-trips through its declared type. A field unknown to Kubernetes would be lost.
pub fn assert_known<T: Serialize + DeserializeOwned>(object: &Value) {
    let read: T = serde_json::from_value(object.clone()).unwrap_or_else(|error| panic!("{error}: {object:#}"));
    let again = serde_json::to_value(&read).expect("it was read");
    assert_eq!(&again, object, "fields that are unknown or malformed");
}

#[test]
fn every_object_is_valid_for_kubernetes() {
    if !can_render("kubernetes::every_object_is_valid_for_kubernetes") {
        return;
    }
    let ways: [&[&str]; 3] = [
        &[],
        &["--set", "servers=false", "--set", "csi.node.hostNetwork=true,csi.node.diskCache.directory=/cache"],
        &["--set", "storage.replicas=12", "--set", "storage.zones=true"],
    ];
    for way in ways {
        for object in objects(way) {
            match object["kind"].as_str().expect("a kind") {
                "ClusterRole" => assert_known::<ClusterRole>(&object),
                "ClusterRoleBinding" => assert_known::<ClusterRoleBinding>(&object),
                "CSIDriver" => assert_known::<CSIDriver>(&object),
                "DaemonSet" => assert_known::<DaemonSet>(&object),
                "Deployment" => assert_known::<Deployment>(&object),
                "Job" => assert_known::<Job>(&object),
                "PodDisruptionBudget" => assert_known::<PodDisruptionBudget>(&object),
                "ResourceQuota" => assert_known::<ResourceQuota>(&object),
                "Role" => assert_known::<Role>(&object),
                "RoleBinding" => assert_known::<RoleBinding>(&object),
                "Secret" => assert_known::<Secret>(&object),
                "Service" => assert_known::<Service>(&object),
                "ServiceAccount" => assert_known::<ServiceAccount>(&object),
                "StatefulSet" => assert_known::<StatefulSet>(&object),
                "StorageClass" => assert_known::<StorageClass>(&object),
                other => panic!("unknown kind {other}"),
            }
        }
    }
}

#[test]
fn node_plugins_can_read_no_secret_with_a_key() {
    if !can_render("kubernetes::node_plugins_can_read_no_secret_with_a_key") {
        return;
    }
    let objects = objects(&[]);
    let own = || objects.iter().filter(|object| object["metadata"]["name"] == "holdfast-csi-node");
    let of = |kind: &str| own().find(|object| object["kind"] == kind).expect(kind);
    let pod = &of("DaemonSet")["spec"]["template"]["spec"];
    assert!(!pod.to_string().contains("secret") && pod["serviceAccountName"] == "holdfast-csi-node", "{pod}");
    let rules = own().filter_map(|object| object["rules"].as_array()).flatten();
    let secrets: Vec<&Value> = rules.filter(|rule| rule["resources"].to_string().contains("secrets")).collect();
    assert!(matches!(secrets[..], [rule] if rule["resourceNames"] == serde_json::json!(["holdfast-csi-node"])));
    assert!(of("Secret")["data"].is_null(), "an upgrade would overwrite what the controller has written");
}

#[test]
fn extra_variables_reach_the_servers_and_the_mounts() {
    if !can_render("kubernetes::extra_variables_reach_the_servers_and_the_mounts") {
        return;
    }
    let objects = objects(&[r#"--set-json=extraEnv=[{"name":"OTEL_SERVICE_NAME","value":"a"}]"#]);
    let has_it = |object: &&serde_json::Value| {
        let variables = object["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
        variables.is_some_and(|variables| variables.iter().any(|variable| variable["name"] == "OTEL_SERVICE_NAME"))
    };
    let kinds: Vec<_> = objects.iter().filter(has_it).filter_map(|object| object["kind"].as_str()).collect();
    assert_eq!((kinds.len(), kinds.iter().filter(|kind| **kind == "DaemonSet").count()), (3, 1), "{kinds:?}");
}

#[test]
fn the_secrets_for_backups_reach_only_the_metadata_servers() {
    if !can_render("kubernetes::the_secrets_for_backups_reach_only_the_metadata_servers") {
        return;
    }
    let objects = objects(&[
        r#"--set-json=metadata.extraEnv=[{"name":"AWS_ACCESS_KEY_ID","value":"for-backups"}]"#,
        r#"--set-json=metadata.extraVolumes=[{"name":"for-backups","secret":{"secretName":"key"}}]"#,
        r#"--set-json=metadata.extraVolumeMounts=[{"name":"for-backups","mountPath":"/key"}]"#,
    ]);
    let uses = |object: &serde_json::Value| object.to_string().matches("for-backups").count();
    let users: Vec<_> = objects.iter().filter(|object| uses(object) > 0).collect();
    let is_metadata = |name: &str| name.ends_with("-metadata");
    assert!(matches!(users[..], [one] if uses(one) == 3 && one["metadata"]["name"].as_str().is_some_and(is_metadata)));
}

#[test]
fn the_console_reads_backups_as_the_metadata_servers_do() {
    if !can_render("kubernetes::the_console_reads_backups_as_the_metadata_servers_do") {
        return;
    }
    let pod = |part: &str, values: &str| {
        let all = objects(&[
            values,
            r#"--set-json=metadata.extraEnv=[{"name":"AWS_ACCESS_KEY_ID","value":"for-backups"}]"#,
            r#"--set-json=metadata.extraVolumes=[{"name":"for-backups","secret":{"secretName":"key"}}]"#,
            r#"--set-json=metadata.extraVolumeMounts=[{"name":"for-backups","mountPath":"/key"}]"#,
        ]);
        let is_wanted =
            |object: &Value| object["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/component"] == part;
        all.into_iter().find(is_wanted).map(|object| object["spec"]["template"]["spec"].clone())
    };
    assert_eq!(pod("console", "--set=console=null"), None);
    let user = pod("metadata", "--set=console=null").expect("rendered")["securityContext"].take();
    for allows in [false, true] {
        let console =
            pod("console", &format!("--set=console.enabled=true,console.allowChanges={allows}")).expect("rendered");
        assert_eq!((console.to_string().matches("for-backups").count(), &console["securityContext"]), (3, &user));
        let args: Vec<String> = serde_json::from_value(console["containers"][0]["args"].clone()).expect("words");
        assert_eq!(args.contains(&"--allow-changes".into()), allows);
        assert_taken(&args);
    }
}

#[test]
fn values_that_the_release_lacks_have_defaults_in_the_templates() {
    if !can_render("kubernetes::values_that_the_release_lacks_have_defaults_in_the_templates") {
        return;
    }
    let lacking = [
        "--set=ca=null",
        "--set=commonLabels=null,hooks=null,image.pullSecrets=null,image.architecture=null",
        "--set=csi.clusterLabel=null,csi.sidecarResources=null,csi.node.tolerations=null,csi.node.maxUnavailable=null",
        "--set=storage.affinity=null,storage.nodeSelector=null,storage.podLabels=null",
        "--set=priority=null",
        "--set=storage.volume.reserve=null,storage.volume.limitExisting=null",
        "--set=csi.inline=null,openShift=null,storage.podSecurityContext=null",
        "--set=monitoring=null",
        "--set=failover=null",
        "--set=csi.snapshots=null",
        "--set=finalizeUpgrade=null",
        "--set=metadata.replace=null",
        "--set=storage.replace=null",
        "--set=storage.zones=null",
    ];
    assert!(objects(&lacking) == objects(&[]), "`helm upgrade --reuse-values` would give other objects");
    let disabled = objects(&["--set=failover.enabled=false"]);
    assert!(disabled.iter().all(|object| object["metadata"]["name"] != "holdfast-failover"));
}

#[test]
fn every_priority_class_has_the_quota_that_gke_demands() {
    if !can_render("kubernetes::every_priority_class_has_the_quota_that_gke_demands") {
        return;
    }
    // The classes of all pods, and those of all quotas.
    let classes = |words: &[&str]| -> [BTreeSet<String>; 2] {
        let objects = objects(words);
        let of_pods = objects.iter().map(|object| &object["spec"]["template"]["spec"]["priorityClassName"]);
        let scopes = objects.iter().map(|object| &object["spec"]["scopeSelector"]["matchExpressions"][0]["values"]);
        let name = |class: &Value| class.as_str().filter(|name| !name.is_empty()).map(str::to_owned);
        [of_pods.filter_map(name).collect(), scopes.filter_map(Value::as_array).flatten().filter_map(name).collect()]
    };
    let set = |names: &[&str]| -> BTreeSet<String> { names.iter().map(ToString::to_string).collect() };
    let critical = set(&["system-cluster-critical", "system-node-critical"]);
    assert_eq!(classes(&[]), [critical.clone(), critical.clone()]);
    assert_eq!(classes(&["--set=priority.quota=false"]), [critical, set(&[])]);
    assert_eq!(classes(&["--set=priority.nodes=high,priority.controllers="]), [set(&["high"]), set(&["high"])]);
    let servers = "--set=priority.nodes=,priority.controllers=,priority.servers=high";
    assert_eq!(classes(&[servers]), [set(&["high"]), set(&["high"])]);
    assert!(!render(&["--set=priority.nodes=,priority.controllers="]).contains("ResourceQuota"));
}

/// The arguments of every container that runs the binary.
fn commands(objects: &[Value]) -> Vec<Vec<String>> {
    let pods = objects.iter().filter_map(|object| object["spec"]["template"]["spec"]["containers"].as_array());
    let ours = pods.flatten().filter(|container| container["name"] == "holdfast");
    ours.map(|container| serde_json::from_value(container["args"].clone()).expect("words")).collect()
}

#[test]
fn container_arguments_are_valid() {
    if !can_render("kubernetes::container_arguments_are_valid") {
        return;
    }
    let commands =
        commands(&objects(&["--set-json=metadata.replace=[2],storage.replace=[1,103],csi.clusterLabel=false"]));
    assert!(commands.concat().contains(&"--no-cluster-label".to_owned()), "{commands:?}");
    assert_eq!(commands.len(), 8, "two kinds of servers, the driver's two parts, failover, three hooks: {commands:?}");
    assert!(commands.concat().contains(&"--replace-storage=103".to_owned()), "{commands:?}");
    for words in &commands {
        assert_taken(words);
    }
}

#[test]
fn storage_nodes_can_take_the_zones_of_their_kubernetes_nodes() {
    if !can_render("kubernetes::storage_nodes_can_take_the_zones_of_their_kubernetes_nodes") {
        return;
    }
    let objects = objects(&["--set=storage.zones=true"]);
    let pods = objects.iter().map(|object| &object["spec"]["template"]["spec"]);
    let pods: Vec<&Value> = pods.filter(|pod| pod["initContainers"].is_array()).collect();
    let [pod] = pods[..] else { panic!("expected only the storage nodes: {pods:?}") };
    assert_eq!(pod["serviceAccountName"], "holdfast-storage");
    for (containers, flag) in [("initContainers", "--out=/zone/name"), ("containers", "--zone-file=/zone/name")] {
        let words: Vec<String> = serde_json::from_value(pod[containers][0]["args"].clone()).expect("words");
        assert!(words.iter().any(|word| word == flag), "{words:?}");
        assert_taken(&words);
    }
}

#[test]
fn an_upgrade_is_finalized_only_when_its_version_is_named() {
    if !can_render("kubernetes::an_upgrade_is_finalized_only_when_its_version_is_named") {
        return;
    }
    let jobs = |words: &[&str]| -> Vec<Value> {
        objects(words).into_iter().filter(|object| object.to_string().contains("finalize\"")).collect()
    };
    assert!(jobs(&[]).is_empty());
    for release in holdfast_tests::releases::all() {
        let stale = format!("finalizeUpgrade={}", release.version);
        assert!(jobs(&["--set", stale.as_str()]).is_empty(), "{stale}");
    }
    let named = concat!("finalizeUpgrade=", env!("CARGO_PKG_VERSION"));
    assert!(jobs(&["--set", named, "--set", "image.tag=99.0.0"]).is_empty(), "this chart with a later image");
    let jobs = jobs(&["--set", named]);
    let [job] = &jobs[..] else { panic!("expected exactly one Job: {jobs:?}") };
    assert_known::<Job>(job);
    assert_eq!(job["metadata"]["annotations"]["helm.sh/hook"], "post-upgrade", "a rollback must not run it");
    assert_taken(&commands(&jobs)[0]);
}

#[test]
fn sidecars_match_the_driver_capabilities() {
    if !can_render("kubernetes::sidecars_match_the_driver_capabilities") {
        return;
    }
    let with_classes = |words: &[&str]| -> Vec<String> {
        let pods = objects(words).into_iter().filter(|object| object["kind"] == "Deployment");
        let containers = pods.flat_map(|pod| pod["spec"]["template"]["spec"]["containers"].as_array().cloned());
        let knows = |container: &Value| container["args"].to_string().contains("VolumeAttributesClass=true");
        let name = |container: Value| container["name"].as_str().expect("a name").to_owned();
        containers.flatten().filter(knows).map(name).collect()
    };
    let served = "--api-versions=storage.k8s.io/v1beta1/VolumeAttributesClass";
    assert_eq!(
        with_classes(&[served, SNAPSHOT_API]),
        ["provisioner", "resizer"],
        "MODIFY_VOLUME would never be asked for"
    );
    assert!(with_classes(&[]).is_empty(), "the resizer would log errors for ever");
    assert!(with_classes(&[served, "--set", "csi.volumeAttributesClasses=false"]).is_empty());
}

#[test]
fn adding_a_storage_node_restarts_no_pod() {
    if !can_render("kubernetes::adding_a_storage_node_restarts_no_pod") {
        return;
    }
    let templates = |words: &[&str]| -> Vec<Value> {
        let lasting = objects(words).into_iter().filter(|object| object["kind"] != "Job");
        lasting.map(|object| object["spec"]["template"].clone()).collect()
    };
    assert!(templates(&[]) == templates(&["--set", "storage.replicas=4"]));
}

#[test]
fn driver_sockets_and_directories_match() {
    if !can_render("kubernetes::driver_sockets_and_directories_match") {
        return;
    }
    let objects =
        objects(&["--set", "csi.kubeletDirectory=/data/kubelet", "--set", "csi.driverName=files.example.org"]);
    let of = |kind: &str| objects.iter().find(|object| object["kind"] == kind).expect("there");
    assert_eq!(of("CSIDriver")["metadata"]["name"], "files.example.org");
    assert_eq!(of("StorageClass")["provisioner"], "files.example.org");
    assert_eq!(of("CSIDriver")["spec"]["podInfoOnMount"], true, "inline volumes are not recognized without it");
    assert_eq!(of("CSIDriver")["spec"]["seLinuxMount"], true, "the kubelet passes no context= without it");
    let pod = &of("DaemonSet")["spec"]["template"]["spec"];
    let text = pod.to_string();
    assert!(text.contains("--kubelet-registration-path=/data/kubelet/plugins/files.example.org/csi.sock"), "{text}");
    assert!(!text.contains("/var/lib/kubelet"), "{text}");
    // The kubelet's directory has the same path in the container as on the host, and mounts there propagate to the
    // host.
    let mounts = pod["containers"][0]["volumeMounts"].as_array().expect("mounts");
    let kubelet = mounts.iter().find(|mount| mount["name"] == "kubelet").expect("mounted");
    assert_eq!(
        (&kubelet["mountPath"], &kubelet["mountPropagation"]),
        (&"/data/kubelet".into(), &"Bidirectional".into())
    );
    for (at, pod) in objects.iter().map(|object| &object["spec"]["template"]["spec"]).enumerate() {
        let volumes: Vec<&Value> =
            pod["volumes"].as_array().into_iter().flatten().map(|volume| &volume["name"]).collect();
        for mount in
            pod["containers"].as_array().into_iter().flatten().flat_map(|one| one["volumeMounts"].as_array()).flatten()
        {
            let known = volumes.contains(&&mount["name"]) || mount["name"] == "data";
            assert!(known, "{}: {mount}", objects[at]["metadata"]["name"]);
        }
    }
}
